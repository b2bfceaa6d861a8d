"""`danube-raft role …` and `danube-raft auth …`: roles with their permissions, and whether the etcd port requires credentials.

These are the roles and the switch of `etcdctl role` and `etcdctl auth`, so either tool may change what the other has
created.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..exit_codes import NOT_FOUND
from ..options import KeyOrPrefix, PrefixOption, Settings, command_group, key_of, unicode_of, with_settings
from ..output import Format, fail, line, plain_key, printable, show, show_fields, shown_key

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.wire.byte_key import AnyKey

app = command_group("role", "Manage roles and their permissions.")
auth = command_group("auth", "Enable or disable authentication on the etcd port.")


class AccessKind(StrEnum):
    """What a permission allows."""

    READ = "read"
    WRITE = "write"
    READWRITE = "readwrite"


Role = Annotated[str, typer.Argument(metavar="ROLE", help="Name of the role.", parser=unicode_of)]
End = Annotated[
    str | None,
    typer.Argument(metavar="[END]", help="Match the keys from KEY up to END, excluding END.", parser=key_of),
]
FromKey = Annotated[bool, typer.Option("--from-key", help="Match KEY and every key after it.")]


@contextmanager
def administered(settings: Settings, user: str = "", role: str = "") -> Iterator[MetadataStore]:
    """Open the store for a change of this user or role. If either does not exist, the command exits with NOT_FOUND."""
    from danube_raft.errors import InvalidArgument
    from danube_raft.kv.accounts import NO_ROLE, NO_USER

    try:
        with settings.store() as store:
            yield store
    except InvalidArgument as error:
        if error.details == NO_USER:
            fail(f"user {printable(user)} does not exist", NOT_FOUND)
        if error.details == NO_ROLE:
            fail(f"role {printable(role)} does not exist", NOT_FOUND)
        raise


@app.command("list")
@with_settings()
def list_roles(settings: Settings) -> None:
    """List the roles with their permissions."""
    with settings.store() as store:
        _show(settings, store.roles())


@app.command("show")
@with_settings()
def show_role(settings: Settings, role: Role) -> None:
    """Show the permissions of a role.

    Users may always show their own roles.
    """
    with settings.store() as store:
        found = store.roles(role)
    if role not in found:
        fail(f"role {printable(role)} does not exist", NOT_FOUND)
    _show(settings, {role: found[role]})


def _show(settings: Settings, roles: Mapping[str, list[dict[str, Any]]]) -> None:
    plain = {
        role: [
            each | {"key": plain_key(each["key"]), "end": each["end"] and plain_key(each["end"])}
            for each in permissions
        ]
        for role, permissions in roles.items()
    }
    rows = [
        (printable(role), *cells)
        for role, permissions in roles.items()
        for cells in [(each["access"], _shown_keys(**each)) for each in permissions] or [("", "")]
    ]
    show(settings.format(Format.TABLE), plain, ("ROLE", "ACCESS", "KEYS"), rows, map("\t".join, rows))


def _shown_keys(key: AnyKey, end: AnyKey | None, **_: str) -> str:
    """The keys of a permission, as the arguments of `role grant`."""
    from danube_raft.wire.byte_key import prefix_end

    if end is None:
        return shown_key(key)
    if end == "\0":
        return "'' --prefix" if key == "\0" else f"{shown_key(key)} --from-key"
    return f"{shown_key(key)} {'--prefix' if end == prefix_end(key) else shown_key(end)}"


@app.command()
@with_settings()
def add(settings: Settings, role: Role) -> None:
    """Add a role without permissions."""
    with settings.store() as store:
        store.add_role(role)
    line(f"added role {printable(role)}")


@app.command()
@with_settings()
def remove(settings: Settings, role: Role) -> None:
    """Remove a role. Its users lose its permissions."""
    with administered(settings, role=role) as store:
        store.remove_role(role)
    line(f"removed role {printable(role)}")


@app.command()
@with_settings()
def grant(
    settings: Settings,
    role: Role,
    access: Annotated[
        AccessKind,
        typer.Argument(metavar="ACCESS", help="read, write or readwrite. write does not include reading."),
    ],
    key: KeyOrPrefix,
    end: End = None,
    prefix: PrefixOption = False,
    from_key: FromKey = False,
) -> None:
    """Grant a role access to a key, a prefix or a range.

    \b
      danube-raft role grant patroni readwrite /service/ --prefix
      danube-raft role grant viewer read /a /m

    Replaces the role's permission for exactly the same keys.
    """
    end = _end(end, prefix, from_key)
    with administered(settings, role=role) as store:
        store.grant_permission(role, access.value, key, end, prefix=prefix)
    line(f"granted {access.value} access to role {printable(role)}")


@app.command()
@with_settings()
def revoke(
    settings: Settings,
    role: Role,
    key: KeyOrPrefix,
    end: End = None,
    prefix: PrefixOption = False,
    from_key: FromKey = False,
) -> None:
    """Revoke a permission of a role. Specify the keys as they were granted."""
    end = _end(end, prefix, from_key)
    with administered(settings, role=role) as store:
        store.revoke_permission(role, key, end, prefix=prefix)
    line(f"revoked the permission from role {printable(role)}")


def _end(end: str | None, prefix: bool, from_key: bool) -> str | None:
    if (end is not None) + prefix + from_key > 1:
        raise typer.BadParameter("END, --prefix and --from-key are mutually exclusive")
    return "\0" if from_key else end


@auth.command()
@with_settings()
def enable(settings: Settings) -> None:
    """Enable authentication on the etcd port.

    Clients must then present a password or a certificate. The user root must exist and have the role root.
    The command waits until every member has confirmed the feature level, and names the missing members if it times out.
    """
    with settings.store() as store:
        store.enable_auth()
    line("authentication is enabled")


@auth.command()
@with_settings()
def disable(settings: Settings) -> None:
    """Disable authentication on the etcd port.

    A cluster with a cluster key still requires credentials from other hosts.
    """
    with settings.store() as store:
        store.disable_auth()
    line("authentication is disabled")


@auth.command()
@with_settings()
def status(settings: Settings) -> None:
    """Show whether authentication is enabled.

    Also shows the auth revision, which counts changes to users and roles.
    """
    with settings.store() as store:
        show_fields(store.auth_status(), settings.format())
