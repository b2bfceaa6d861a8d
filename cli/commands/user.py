"""`danube-raft user …`: who may read and write which keys.

A user is a name with paths and roles. It may have a password, and an access key for each key owner: a person, a broker, a host. A command
that generates an access key writes it to a file that only its owner can read. The nodes get the public half only, so the file is the one copy.

A password is read from a prompt or from standard input. It is never an argument, because all users of a host can read command lines.
"""

from __future__ import annotations

import secrets
import sys
from collections.abc import Callable
from getpass import getpass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from ..exit_codes import NOT_FOUND
from ..options import Settings, command_group, unicode_of, with_settings
from ..output import Format, fail, line, printable, show, show_fields
from .key import write_new
from .kv import read_stdin
from .role import Role, administered

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

app = command_group("user", "Manage users, their access keys, passwords and roles.")
keys = command_group("key", "Add and remove the keys of a user.")
app.add_typer(keys)
passwords = command_group(
    "password", "Set and remove the password with which a user logs in on the etcd port."
)
app.add_typer(passwords)

Name = Annotated[str, typer.Argument(metavar="USER", help="Name of the user.", parser=unicode_of)]
Holder = Annotated[str, typer.Argument(metavar="HOLDER", help="Who has the key: a person, a broker, a host.")]
Read = Annotated[
    list[str] | None,
    typer.Option(
        "--read",
        metavar="PATH",
        help="May read this key and all below: /topics. '/topics*': every key that begins with /topics; '*': every key. Repeat it for more.",
    ),
]
Write = Annotated[
    list[str] | None,
    typer.Option("--write", metavar="PATH", help="The same for writing, which includes reading."),
]
Admin = Annotated[bool, typer.Option("--admin", help="May do everything, also with users and members.")]


@app.command("list")
@with_settings()
def list_users(settings: Settings) -> None:
    """List the users with their paths, the owners of their access keys, their roles, and whether they have a password."""
    with settings.store() as store:
        _show(settings, store.users())


@app.command("show")
@with_settings()
def show_user(settings: Settings, name: Name) -> None:
    """Show one user, as `list` does. Any user may show itself."""
    with settings.store() as store:
        found = store.users(name)
    if name not in found:
        fail(f"there is no user {printable(name)}", NOT_FOUND)
    _show(settings, {name: found[name]})


def _show(settings: Settings, users: dict[str, dict[str, Any]]) -> None:
    header = ["USER", "ADMIN", "READ", "WRITE", "HOLDERS"]
    rows = [
        [name, "yes" if each["admin"] else "", *(",".join(each[part]) for part in ("read", "write", "keys"))]
        for name, each in users.items()
    ]
    # Scripts that know only the first five columns keep working on a cluster without roles and passwords.
    if any("roles" in each or "has_password" in each for each in users.values()):
        header += ("ROLES", "PASSWORD")
        for row, each in zip(rows, users.values(), strict=True):
            row.extend((",".join(each.get("roles", ())), "yes" if each.get("has_password") else ""))
    lines = ("\t".join(map(printable, row)) for row in rows)
    show(settings.format(Format.TABLE), users, header, rows, lines)


@app.command()
@with_settings()
def whoami(settings: Settings) -> None:
    """Show who you are to the cluster, and what you may do."""
    with settings.store() as store:
        found = store.whoami()
    if "roles" in found:
        found["roles"] = list(found["roles"])
    show_fields(
        {name: list(value) if isinstance(value, tuple) else value for name, value in found.items()},
        settings.format(),
    )


@app.command()
@with_settings()
def add(
    settings: Settings,
    name: Name,
    read: Read = None,
    write: Write = None,
    admin: Admin = False,
    password: Annotated[
        bool,
        typer.Option(
            "--password",
            allow_from_autoenv=False,
            help="Set a password instead of generating an access key. It is read from a prompt or from standard input.",
        ),
    ] = False,
    no_key: Annotated[
        bool, typer.Option("--no-key", help="Generate no access key, for a user who has only a certificate.")
    ] = False,
) -> None:
    """Add a user, and write its first access key to USER.key.

    \b
      danube-raft user add broker --write /topics
      danube-raft user add patroni --password
    """
    from danube_raft.errors import InvalidArgument

    if password or no_key:
        _add_without_key(settings, name, password, read or [], write or [], admin)
        return

    def begin(store: MetadataStore) -> None:
        if name in _users_to_change(store):
            raise InvalidArgument(
                f"there is a user {name}: see `danube-raft user set` and `danube-raft user key add`"
            )
        store.set_user(name, read or (), write or (), admin=admin)

    _add_key(settings, name, name, f"{name}.key", begin)


def _add_without_key(
    settings: Settings, name: str, has_password: bool, read: list[str], write: list[str], admin: bool
) -> None:
    from danube_raft.client.core.operation import user_set
    from danube_raft.wire.client import check_call

    has_paths = bool(read or write or admin)
    if has_paths:
        # A bad path must not leave a user behind.
        check_call(*user_set(name, read, write, admin)[:2])
    password = _read_password(name) if has_password else None
    with settings.store() as store:
        store.create_user(name, password)
        if has_paths:
            store.set_user(name, read, write, admin=admin)
    line(f"added user {printable(name)}")


def _read_password(name: str) -> str | bytes:
    """Prompt twice on a terminal; otherwise read standard input, without its final line break."""
    if sys.stdin is None or not sys.stdin.isatty():
        password = read_stdin().removesuffix(b"\n").removesuffix(b"\r")
        if b"\n" in password:
            raise typer.BadParameter("standard input must contain only the password, on one line")
        return password
    try:
        typed, repeated = getpass(f"Password for {printable(name)}: "), getpass("Repeat the password: ")
    except (EOFError, UnicodeError):
        raise typer.BadParameter("cannot read a password from the terminal") from None
    if typed != repeated:
        raise typer.BadParameter("the two passwords differ")
    return typed


@passwords.command("set")
@with_settings()
def set_password(settings: Settings, name: Name) -> None:
    """Set a user's password, read from a prompt or from standard input. The user's tokens become invalid."""
    password = _read_password(name)
    with administered(settings, name) as store:
        store.set_password(name, password)
    line(f"set the password of user {printable(name)}")


@passwords.command("remove")
@with_settings()
def remove_password(settings: Settings, name: Name) -> None:
    """Remove a user's password. The user's tokens become invalid; its access keys and certificates keep working."""
    with administered(settings, name) as store:
        store.remove_password(name)
    line(f"removed the password of user {printable(name)}")


@app.command("grant-role")
@with_settings()
def grant_role(settings: Settings, name: Name, role: Role) -> None:
    """Grant a role to a user. The role root makes the user an admin."""
    with administered(settings, name, role) as store:
        store.grant_role(name, role)
    line(printable(f"granted role {role} to user {name}"))


@app.command("revoke-role")
@with_settings()
def revoke_role(settings: Settings, name: Name, role: Role) -> None:
    """Revoke a role from a user."""
    with administered(settings, name, role) as store:
        store.revoke_role(name, role)
    line(printable(f"revoked role {role} from user {name}"))


@app.command("set")
@with_settings()
def set_rights(
    settings: Settings, name: Name, read: Read = None, write: Write = None, admin: Admin = False
) -> None:
    """Replace the paths of a user. Its access keys, password and roles stay."""
    with settings.store() as store:
        if name not in _users_to_change(store):
            fail(f"there is no user {name}", NOT_FOUND)
        store.set_user(name, read or (), write or (), admin=admin)


@app.command()
@with_settings()
def remove(settings: Settings, name: Name) -> None:
    """Remove a user. Its access keys, password and tokens are rejected from now on."""
    with settings.store() as store:
        if not store.remove_user(name):
            fail(f"there is no user {name}", NOT_FOUND)
    line(f"user {name} is removed: the nodes refuse its keys from now on")


@keys.command("add")
@with_settings()
def add_key(settings: Settings, name: Name, holder: Holder) -> None:
    """Make one more key for a user, and write it to USER-HOLDER.key."""
    _add_key(settings, name, holder, f"{name}-{holder}.key", lambda _: None)


@keys.command("remove")
@with_settings()
def remove_key(settings: Settings, name: Name, holder: Holder) -> None:
    """Refuse the key of one holder from now on."""
    with settings.store() as store:
        if not store.remove_user_key(name, holder):
            fail(f"user {name} has no key for {holder}", NOT_FOUND)
    line(f"the nodes refuse the key of user {name} for {holder} from now on")


def _add_key(
    settings: Settings, name: str, holder: str, path: str, begin: Callable[[MetadataStore], None]
) -> None:
    """Make a key, write it to a file, and tell the nodes its public half. `begin` is called before the nodes learn of it.

    The file comes first: without it, nobody would have a key that the nodes know. If the nodes have refused the key, the file is deleted.
    """
    from danube_raft.client.core.keyring import find
    from danube_raft.errors import ConfigInvalid, Rejected
    from danube_raft.wire.arguments import user_name
    from danube_raft.wire.credentials import UserKey, public

    user_name("USER", name)
    user_name("HOLDER", holder)
    own, _ = find(None, settings.key_file)
    if not own:
        raise ConfigInvalid(
            "users are for clusters with keys, and you have none. Run `danube-raft key new` and start the nodes with cluster.key "
            "first; if they have one, set DANUBE_RAFT_KEY_FILE to your own. `user add --password` needs no access key"
        )
    secret = secrets.token_bytes(32)
    write_new({path: [UserKey(each.port, secret) for each in own]})
    try:
        with settings.store() as store:
            begin(store)
            store.add_user_key(name, holder, public(secret))
    except Rejected:
        Path(path).unlink()
        raise
    whose = f"user {name}" if holder == name else f"user {name} for {holder}"
    line(f"{path} is the key of {whose}: hand it over, and set DANUBE_RAFT_KEY_FILE there")


def _users_to_change(store: MetadataStore) -> dict[str, Any]:
    """All users, for an admin. The error for others would name the right to read the users, which is not enough."""
    from danube_raft.errors import PermissionDenied

    if not store.whoami()["admin"]:
        raise PermissionDenied("only admins may add and change users: use admin.key")
    return store.users()
