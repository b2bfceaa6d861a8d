"""`danube-raft role …` and `danube-raft auth …`: roles, their permissions, and authentication on the etcd port.

These commands manage the same state as `etcdctl role` and `etcdctl auth`, so the two tools are interchangeable.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated, Any

import typer

from danube_raft.errors import InvalidArgument

from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..exit_codes import NOT_FOUND
from ..options import (
    KeyOrPrefix,
    PrefixOption,
    Settings,
    command_group,
    parse_key_argument,
    parse_text_argument,
    with_settings,
)
from ..output import (
    Format,
    escape_controls,
    fail,
    format_key,
    key_to_json,
    print_line,
    show,
    show_fields,
    suggest_prefix,
    warn,
)

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.wire.byte_key import AnyKey

app = command_group("role", "Manage roles and their permissions.")
auth_app = command_group("auth", "Enable or disable authentication on the etcd port.")


class AccessKind(StrEnum):
    """What a permission allows."""

    READ = "read"
    WRITE = "write"
    READWRITE = "readwrite"


RoleArgument = Annotated[str, typer.Argument(metavar="ROLE", help="Name of the role.", parser=parse_text_argument)]
RangeEndArgument = Annotated[
    str | None,
    typer.Argument(
        metavar="[END]", help="Match the keys from KEY up to END, excluding END.", parser=parse_key_argument
    ),
]
FromKeyOption = Annotated[bool, typer.Option("--from-key", help="Match KEY and every key after it.")]


@contextmanager
def open_admin_store(settings: Settings, user: str = "", role: str = "") -> Iterator[MetadataStore]:
    """Open the store for a change of this user or role. If either does not exist, the command exits with NOT_FOUND."""
    from danube_raft.kv.accounts import NO_SUCH_ROLE, NO_SUCH_USER

    try:
        with settings.store() as store:
            yield store
    except InvalidArgument as error:
        if error.details == NO_SUCH_USER:
            fail(f"user {escape_controls(user)} does not exist", NOT_FOUND)
        if error.details == NO_SUCH_ROLE:
            fail(f"role {escape_controls(role)} does not exist", NOT_FOUND)
        raise


@app.command("list")
@with_settings()
def list_roles(settings: Settings, consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE) -> None:
    """List the roles with their permissions."""
    with explain_consistency(consistency, "list"), settings.store(consistency=consistency.value) as store:
        _print_roles(settings, store.roles())


@app.command("show")
@with_settings()
def show_role(
    settings: Settings, role: RoleArgument, consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE
) -> None:
    """Show the permissions of a role.

    Users may always show their own roles.
    """
    with explain_consistency(consistency, "result"), settings.store(consistency=consistency.value) as store:
        roles = store.roles(role)
    if role not in roles:
        fail(f"role {escape_controls(role)} does not exist", NOT_FOUND)
    _print_roles(settings, {role: roles[role]})


def _print_roles(settings: Settings, roles: Mapping[str, list[dict[str, Any]]]) -> None:
    json_output = {
        role: [
            permission
            | {"key": key_to_json(permission["key"]), "end": permission["end"] and key_to_json(permission["end"])}
            for permission in permissions
        ]
        for role, permissions in roles.items()
    }

    rows: list[tuple[str, str, str]] = []
    for role, permissions in roles.items():
        name = escape_controls(role)
        rows += [(name, permission["access"], _format_key_range(**permission)) for permission in permissions]
        if not permissions:
            rows.append((name, "", ""))
    show(settings.format(Format.TABLE), json_output, ("ROLE", "ACCESS", "KEYS"), rows, map("\t".join, rows))


def _format_key_range(key: AnyKey, end: AnyKey | None, **_: str) -> str:
    """The keys of a permission, as the arguments of `role grant`."""
    from danube_raft.wire.byte_key import prefix_end

    if end is None:
        return format_key(key)
    if end == "\0":
        return "'' --prefix" if key == "\0" else f"{format_key(key)} --from-key"
    return f"{format_key(key)} {'--prefix' if end == prefix_end(key) else format_key(end)}"


@app.command()
@with_settings()
def add(settings: Settings, role: RoleArgument) -> None:
    """Add a role without permissions."""
    with settings.store() as store:
        store.add_role(role)
    print_line(f"added role {escape_controls(role)}")


@app.command()
@with_settings()
def remove(settings: Settings, role: RoleArgument) -> None:
    """Remove a role. Its users lose its permissions."""
    with open_admin_store(settings, role=role) as store:
        store.remove_role(role)
    print_line(f"removed role {escape_controls(role)}")


@app.command()
@with_settings()
def grant(
    settings: Settings,
    role: RoleArgument,
    access: Annotated[
        AccessKind,
        typer.Argument(metavar="ACCESS", help="read, write or readwrite. write does not include reading."),
    ],
    key: KeyOrPrefix,
    end: RangeEndArgument = None,
    prefix: PrefixOption = False,
    from_key: FromKeyOption = False,
) -> None:
    """Grant a role access to a key, a prefix or a range.

    \b
      danube-raft role grant patroni readwrite /service/ --prefix
      danube-raft role grant viewer read /a /m

    Replaces the role's permission for exactly the same keys.
    """
    end = _resolve_range_end(end, prefix, from_key)
    with open_admin_store(settings, role=role) as store:
        store.grant_permission(role, access.value, key, end, prefix=prefix)
    print_line(f"granted {access.value} access to role {escape_controls(role)}")
    if end is None and (hint := suggest_prefix(key, is_prefix=prefix)):
        warn(f"the permission covers only the {'prefix' if prefix else 'key'} {format_key(key)}{hint}")


@app.command()
@with_settings()
def revoke(
    settings: Settings,
    role: RoleArgument,
    key: KeyOrPrefix,
    end: RangeEndArgument = None,
    prefix: PrefixOption = False,
    from_key: FromKeyOption = False,
) -> None:
    """Revoke a permission of a role. Specify the keys as they were granted."""
    end = _resolve_range_end(end, prefix, from_key)
    with open_admin_store(settings, role=role) as store:
        store.revoke_permission(role, key, end, prefix=prefix)
    print_line(f"revoked the permission from role {escape_controls(role)}")


def _resolve_range_end(end: str | None, prefix: bool, from_key: bool) -> str | None:
    if [end is not None, prefix, from_key].count(True) > 1:
        raise typer.BadParameter("END, --prefix and --from-key are mutually exclusive")
    return "\0" if from_key else end


@auth_app.command()
@with_settings()
def enable(settings: Settings) -> None:
    """Enable authentication on the etcd port.

    Clients must then present a password or a certificate. The user root must exist and have the role root.
    A node without a cluster key then rejects every request on its client port.
    The command waits until every member has confirmed the feature level, and names the missing members if it times out.
    """
    with settings.store() as store:
        store.enable_auth()
    print_line("authentication is enabled")


@auth_app.command()
@with_settings()
def disable(settings: Settings) -> None:
    """Disable authentication on the etcd port.

    A cluster with a cluster key still requires credentials.
    """
    with settings.store() as store:
        store.disable_auth()
    print_line("authentication is disabled")


@auth_app.command()
@with_settings()
def status(settings: Settings) -> None:
    """Show whether authentication is enabled.

    Also shows the auth revision, which counts changes to users and roles.
    """
    with settings.store() as store:
        show_fields(store.auth_status(), settings.format())
