"""`danube-raft user …`: manage users, their credentials and their permissions.

A user is a name with paths and roles. It may have a password, and an access key for each key owner, such as a person, a
broker or a host. A generated access key is written to a file that only its owner can read. The nodes receive only the
public key, so the file is the only copy of the secret.

A password is read from a prompt or from standard input. It is never an argument, because all users of a host can read
command lines.
"""

from __future__ import annotations

import secrets
import shlex
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from getpass import getpass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer

from danube_raft.errors import ConfigInvalid, DanubeRaftError, InvalidArgument, PermissionDenied, Rejected
from danube_raft.node.system.terminal import escape_for_terminal

from ..confirmation import YesOption, confirm_changes
from ..consistency import CopyConsistency, CopyConsistencyOption, explain_consistency
from ..exit_codes import NOT_FOUND
from ..options import Settings, command_group, parse_text_argument, read_stdin, with_settings
from ..output import Format, escape_controls, fail, print_line, show, show_fields, warn
from .key import create_key_files
from .role import RoleArgument, open_admin_store

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

app = command_group("user", "Manage users and their credentials and roles.")
key_app = command_group("key", "Add and remove the access keys of a user.")
app.add_typer(key_app)
password_app = command_group("password", "Set and remove passwords for the etcd port.")
app.add_typer(password_app)
copies_app = command_group("copies", "Turn off the copies of user records below feature level 10.")
app.add_typer(copies_app)

UserArgument = Annotated[str, typer.Argument(metavar="USER", help="Name of the user.", parser=parse_text_argument)]
KeyOwnerArgument = Annotated[
    str,
    typer.Argument(metavar="HOLDER", help="Owner of the access key, such as a person, a broker or a host."),
]
ReadOption = Annotated[
    list[str] | None,
    typer.Option(
        "--read",
        metavar="PATH",
        help="Grant read access to a path. /topics matches that key and all keys below it, '/topics*' every key that "
        "starts with /topics, and '*' every key. Can be repeated.",
    ),
]
WriteOption = Annotated[
    list[str] | None,
    typer.Option("--write", metavar="PATH", help="Grant read and write access to a path, specified as for --read."),
]
AdminOption = Annotated[
    bool, typer.Option("--admin", help="Grant all permissions, including user and membership management.")
]
SnapshotOption = Annotated[
    bool,
    typer.Option(
        "--snapshot",
        allow_from_autoenv=False,
        help="Allow saving snapshots, for a backup job. A snapshot contains all keys, values and password hashes.",
    ),
]


class _Permissions(NamedTuple):
    read: list[str]
    write: list[str]
    admin: bool
    snapshot: bool


@app.command("list")
@with_settings()
def list_users(settings: Settings, consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE) -> None:
    """List the users.

    Shows each user's paths, key owners and roles, and whether the user has a password.
    """
    with explain_consistency(consistency, "list"), settings.store(consistency=consistency.value) as store:
        _print_users(settings, store.users())


@app.command("show")
@with_settings()
def show_user(
    settings: Settings, name: UserArgument, consistency: CopyConsistencyOption = CopyConsistency.LINEARIZABLE
) -> None:
    """Show one user.

    The columns are the same as for `user list`. Users may always show themselves.
    """
    with explain_consistency(consistency, "result"), settings.store(consistency=consistency.value) as store:
        users = store.users(name)
    if name not in users:
        fail(f"user {escape_controls(name)} does not exist", NOT_FOUND)
    _print_users(settings, {name: users[name]})


def _print_users(settings: Settings, users: dict[str, dict[str, Any]]) -> None:
    fields_by_header = {"ADMIN": "admin", "READ": "read", "WRITE": "write", "HOLDERS": "keys"}
    # Scripts that expect five columns keep working on a cluster without roles and passwords.
    if any("roles" in user or "has_password" in user for user in users.values()):
        fields_by_header |= {"ROLES": "roles", "PASSWORD": "has_password"}
    if any("snapshot" in user for user in users.values()):
        fields_by_header["SNAPSHOT"] = "snapshot"

    rows = []
    for name, user in users.items():
        values = map(user.get, fields_by_header.values())
        rows.append([name, *("yes" if value is True else ",".join(value or ()) for value in values)])
    lines = ("\t".join(map(escape_controls, row)) for row in rows)
    show(settings.format(Format.TABLE), users, ("USER", *fields_by_header), rows, lines)


@app.command()
@with_settings()
def whoami(settings: Settings) -> None:
    """Show your user name and permissions."""
    with settings.store() as store:
        identity = store.whoami()
    if "roles" in identity:
        identity["roles"] = list(identity["roles"])
    show_fields(identity, settings.format())


@app.command()
@with_settings()
def add(
    settings: Settings,
    name: UserArgument,
    read: ReadOption = None,
    write: WriteOption = None,
    admin: AdminOption = False,
    snapshot: SnapshotOption = False,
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
    """Add a user and write its access key to USER.key.

    \b
      danube-raft user add broker --write /topics
      danube-raft user add patroni --password
      danube-raft user add backup --snapshot
    """
    permissions = _Permissions(read or [], write or [], admin, snapshot)
    if password or no_key:
        _add_user_without_access_key(settings, name, password, permissions)
        return

    def create_user(store: MetadataStore) -> None:
        if name in _list_users_as_admin(store):
            raise InvalidArgument(
                f"user {name} already exists: see `danube-raft user set` and `danube-raft user key add`"
            )
        with _warn_if_uncertain(
            f"user {name} may have been added, without an access key. If {_format_command('show', name)} finds the "
            f"user, run {_format_command('key', 'add', name, name)}; otherwise run this command again"
        ):
            _set_user(store, name, permissions)

    _add_key(settings, name, name, f"{name}.key", create_user)


def _add_user_without_access_key(settings: Settings, name: str, has_password: bool, permissions: _Permissions) -> None:
    from danube_raft.wire.client import validate_before_sending
    from danube_raft.wire.user_operations import UserSetOp

    read_paths, write_paths, admin, snapshot = permissions
    has_permissions = any(permissions)
    if has_permissions:
        # A bad path must not leave a user behind.
        op = UserSetOp(name=name, read=tuple(read_paths), write=tuple(write_paths), admin=admin)
        validate_before_sending(op.declaration.name, op.to_wire())

    password = _read_password(name) if has_password else None
    options = [f"--read={path}" for path in read_paths] + [f"--write={path}" for path in write_paths]
    options += [flag for flag, is_set in (("--admin", admin), ("--snapshot", snapshot)) if is_set]
    remedy = f"grant the permissions with {_format_command('set', name, *options)}"

    otherwise_text = f"; otherwise {remedy}" if has_permissions else ""
    with settings.store() as store:
        with _warn_if_uncertain(
            f"user {name} may have been added, without permissions. If {_format_command('show', name)} does not find "
            f"the user, run this command again{otherwise_text}"
        ):
            store.create_user(name, password)
        if has_permissions:
            with (
                _remove_user_if_rejected(store, name, remedy, has_password),
                _warn_if_uncertain(f"user {name} was added, but may have no permissions: {remedy}"),
            ):
                _set_user(store, name, permissions)
    print_line(f"added user {escape_controls(name)}")


def _format_command(*arguments: str) -> str:
    return f"`danube-raft user {shlex.join(arguments)}`"


@contextmanager
def _warn_if_uncertain(text: str) -> Iterator[None]:
    """Print a warning if the block fails in a way that leaves the outcome of its write unknown."""
    try:
        yield
    except (DanubeRaftError, KeyboardInterrupt) as error:
        if not isinstance(error, Rejected):
            warn(text)
        raise


@contextmanager
def _remove_user_if_rejected(
    store: MetadataStore, name: str, remedy: str, has_password: bool = False
) -> Iterator[None]:
    """Undo the first step of `user add` if the cluster rejects the second. `remedy` says how to complete the user."""
    try:
        yield
    except Rejected:
        try:
            # Credentials or roles that this command did not add belong to a concurrent command.
            store.revision(consistency="linearizable")
            user = store.users(name).get(name, {})
            has_other_grants = user.get("keys") or user.get("roles") or user.get("has_password", False) != has_password
            if not has_other_grants:
                store.remove_user(name)
        except (DanubeRaftError, KeyboardInterrupt):
            warn(
                f"user {name} is incomplete, and removing it failed. If {_format_command('show', name)} finds the "
                f"user, {remedy}; otherwise run this command again"
            )
        raise


def _set_user(store: MetadataStore, name: str, permissions: _Permissions) -> None:
    """Replace a user's paths and flags, and state what the snapshot permission discloses."""
    store.set_user(name, **permissions._asdict())
    if permissions.snapshot and not permissions.admin:
        warn(
            f"through a snapshot, user {name} can read all keys and values, and can guess the passwords of all users "
            "offline. Admins that have a password need a long, random password"
        )


def _read_password(user_name: str) -> str | bytes:
    """Prompt twice on a terminal; otherwise read standard input, without its final line break."""
    if sys.stdin is None or not sys.stdin.isatty():
        password = read_stdin().removesuffix(b"\n").removesuffix(b"\r")
        if b"\n" in password:
            raise typer.BadParameter("standard input must contain only the password, on one line")
        return password
    try:
        entered_password = getpass(f"Password for {escape_for_terminal(escape_controls(user_name))}: ")
        repeated_password = getpass("Repeat the password: ")
    except (EOFError, UnicodeError):
        raise typer.BadParameter("cannot read a password from the terminal") from None
    if entered_password != repeated_password:
        raise typer.BadParameter("the two passwords differ")
    return entered_password


@password_app.command("set")
@with_settings()
def set_password(settings: Settings, name: UserArgument) -> None:
    """Set a user's password.

    The password is read from a prompt or from standard input. The user's tokens become invalid.
    """
    password = _read_password(name)
    with open_admin_store(settings, name) as store:
        store.set_password(name, password)
    print_line(f"set the password of user {escape_controls(name)}")


@password_app.command("remove")
@with_settings()
def remove_password(settings: Settings, name: UserArgument) -> None:
    """Remove a user's password.

    The user's tokens become invalid. Access keys and certificates keep working.
    """
    with open_admin_store(settings, name) as store:
        store.remove_password(name)
    print_line(f"removed the password of user {escape_controls(name)}")


@app.command("grant-role")
@with_settings()
def grant_role(settings: Settings, name: UserArgument, role: RoleArgument) -> None:
    """Grant a role to a user. The role root makes the user an admin."""
    with open_admin_store(settings, name, role) as store:
        store.grant_role(name, role)
    print_line(escape_controls(f"granted role {role} to user {name}"))


@app.command("revoke-role")
@with_settings()
def revoke_role(settings: Settings, name: UserArgument, role: RoleArgument) -> None:
    """Revoke a role from a user."""
    with open_admin_store(settings, name, role) as store:
        store.revoke_role(name, role)
    print_line(escape_controls(f"revoked role {role} from user {name}"))


@app.command("set")
@with_settings()
def set_permissions(
    settings: Settings,
    name: UserArgument,
    read: ReadOption = None,
    write: WriteOption = None,
    admin: AdminOption = False,
    snapshot: SnapshotOption = False,
    yes: YesOption = False,
) -> None:
    """Replace the path permissions of a user.

    --admin and --snapshot are revoked unless you pass them. The user's access keys, password and roles are not changed.
    Prints the permissions that it removes, and asks for confirmation first if standard input is a terminal.
    """
    permissions = _Permissions(read or [], write or [], admin, snapshot)
    with settings.store() as store:

        def find_removals() -> list[str]:
            user = _list_users_as_admin(store).get(name)
            if user is None:
                fail(f"user {name} does not exist", NOT_FOUND)
            return _list_removed_permissions(user, permissions)

        removals = find_removals()
        confirmed_removals = set[str]()
        is_interactive = not yes and sys.stdin is not None and sys.stdin.isatty()
        # Another admin may grant a permission while the prompt waits.
        while is_interactive and not confirmed_removals.issuperset(removals):
            _print_removals("will remove", name, removals)
            confirm_changes("nothing was changed")
            confirmed_removals = set(removals)
            removals = find_removals()
        _set_user(store, name, permissions)

    _print_removals("removed", name, removals)


def _list_removed_permissions(user: dict[str, Any], permissions: _Permissions) -> list[str]:
    """Describe the flags that the user loses, and the paths that the new paths do not cover. Roles are not counted."""
    from danube_raft.kv.permissions import PathSet

    readable = PathSet(permissions.read + permissions.write)
    writable = PathSet(permissions.write)
    flags = {"admin": permissions.admin, "snapshot": permissions.snapshot}
    removals = [f"the {flag} permission" for flag, is_kept in flags.items() if user.get(flag) and not is_kept]

    for path in dict.fromkeys((*user["write"], *user["read"])):
        lost_access = [] if readable.covers_path(path) else ["read"]
        if path in user["write"] and not writable.covers_path(path):
            lost_access.append("write")
        if lost_access:
            removals.append(f"{' and '.join(lost_access)} access to {path}")
    return removals


def _print_removals(verb: str, name: str, removals: list[str]) -> None:
    """Print to standard error, because `user set` has no result that a script could read."""
    for removal in removals:
        print(escape_controls(f"{verb} from user {name}: {removal}"), file=sys.stderr)


@app.command()
@with_settings()
def remove(settings: Settings, name: UserArgument) -> None:
    """Remove a user and revoke its credentials.

    The user's access keys, password and tokens are rejected from then on.
    """
    with settings.store() as store:
        if not store.remove_user(name):
            fail(f"user {name} does not exist", NOT_FOUND)
    print_line(f"removed user {name}: its access keys are now rejected")


@key_app.command("add")
@with_settings()
def add_key(settings: Settings, name: UserArgument, holder: KeyOwnerArgument) -> None:
    """Generate another access key for a user.

    The access key is written to USER-HOLDER.key.
    """
    _add_key(settings, name, holder, f"{name}-{holder}.key")


@key_app.command("remove")
@with_settings()
def remove_key(settings: Settings, name: UserArgument, holder: KeyOwnerArgument) -> None:
    """Revoke the access key of one key owner."""
    with settings.store() as store:
        if not store.remove_user_key(name, holder):
            fail(f"user {name} has no access key for {holder}", NOT_FOUND)
    print_line(f"revoked the access key of user {name} for {holder}")


@copies_app.command("disable")
@with_settings()
def disable_copies(settings: Settings) -> None:
    """Delete the copies under /users/, and write no new ones.

    A cluster at feature level 10 has no copies, so the command changes nothing there.
    """
    with settings.store() as store:
        deleted_count = store.disable_user_copies()
    print_line(f"user copies are disabled; copies deleted: {deleted_count}")


def _read_port_keys(settings: Settings) -> list[bytes]:
    """Return the public keys of the client ports, which every access key contains. Raises ConfigInvalid."""
    from zmq.utils import z85

    from danube_raft.client.core.keyring import load_keys
    from danube_raft.net import is_unix_endpoint

    if is_unix_endpoint(settings.endpoints):
        # The socket does not verify the caller's access key, which may therefore belong to another cluster.
        with settings.store() as store:
            if port_keys := store.whoami()["client_port"]:
                return [z85.decode(port_key) for port_key in port_keys]
        raise ConfigInvalid("this cluster has no cluster key, so its users cannot have access keys: use a password")
    caller_keys, _ = load_keys(None, settings.key_file)
    if not caller_keys:
        raise ConfigInvalid(
            "adding an access key requires your own access key, and none was found. If the cluster has a cluster "
            "key, set DANUBE_RAFT_KEY_FILE. Otherwise, run `danube-raft key new` and start the nodes with "
            "cluster.key first. `user add --password` needs no access key"
        )
    return [caller_key.port for caller_key in caller_keys]


def _add_key(
    settings: Settings,
    user_name: str,
    key_owner: str,
    path: str,
    create_user: Callable[[MetadataStore], None] | None = None,
) -> None:
    """Generate an access key, write it to a file, and register its public key.

    The file is written first, so that the cluster never accepts an access key whose secret is lost. After a failure,
    the file is kept only if the cluster may have registered the access key.
    """
    from danube_raft.wire.arguments import check_user_name
    from danube_raft.wire.credentials import UserKey, public_key

    check_user_name("USER", user_name)
    check_user_name("HOLDER", key_owner)
    secret = secrets.token_bytes(32)
    create_key_files({path: [UserKey(port_key, secret) for port_key in _read_port_keys(settings)]})

    remedy = f"run {_format_command('key', 'add', user_name, key_owner)}"
    added_text = f"user {user_name} was added, but " if create_user else ""
    may_be_registered = False
    try:
        with settings.store() as store:
            if create_user:
                create_user(store)
            with (
                _remove_user_if_rejected(store, user_name, remedy) if create_user else nullcontext(),
                _warn_if_uncertain(
                    f"{added_text}the access key in {path} may not be registered. "
                    f"If {_format_command('whoami', '--key-file', path)} rejects it, delete {path} and {remedy}"
                ),
            ):
                may_be_registered = True
                store.add_user_key(user_name, key_owner, public_key(secret))
    except Rejected:
        may_be_registered = False
        raise
    finally:
        if not may_be_registered:
            Path(path).unlink()

    owner_text = f"user {user_name}" if key_owner == user_name else f"user {user_name} for {key_owner}"
    print_line(
        f"{path} is the key of {owner_text}: give the file to its owner, who sets DANUBE_RAFT_KEY_FILE to its path"
    )


def _list_users_as_admin(store: MetadataStore) -> dict[str, Any]:
    """Return all users. Checks for an admin first, because the node's error would suggest that read access suffices."""
    if not store.whoami()["admin"]:
        raise PermissionDenied("only admins may add and change users: use admin.key")
    # A lagging node could omit a user, which `user add` would then overwrite or remove.
    store.revision(consistency="linearizable")
    return store.users()
