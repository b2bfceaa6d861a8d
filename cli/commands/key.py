"""`danube-raft key …`: make key files, show what is in them, and replace the key of a cluster.

The commands write key files themselves: only the owner can read a new one, and none takes the place of another. A file that is
changed keeps its owner and its mode, since a node may read it through its group.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any

import typer

from ..options import Settings, command_group, file_argument, with_settings
from ..output import line, show_fields

if TYPE_CHECKING:
    from danube_raft.wire.credentials import ClusterKey, UserKey

app = command_group("key", "Make the keys of a cluster, show them, replace them.")

CLUSTER_FILE = "cluster.key"
ADMIN_FILE = "admin.key"
RESTART = (
    "Copy it to every host, and restart the nodes one after the other: the next one only when `danube-raft node status` shows "
    "the last one again"
)

ClusterFile = Annotated[Path, file_argument("The key file of the nodes.")]


@app.command()
def new() -> None:
    """Make cluster.key for the nodes, and admin.key for you."""
    from danube_raft.wire.credentials import ClusterKey

    secret = secrets.token_bytes(32)
    cluster = ClusterKey(secrets.token_bytes(32), _public(secret))
    write_new({CLUSTER_FILE: [cluster], ADMIN_FILE: [_users(cluster, secret)]})
    line(
        f"{CLUSTER_FILE} is for the nodes: copy it to every host, and start each with --cluster-key-file {CLUSTER_FILE}"
    )
    _explain_admin()


@app.command()
@with_settings("key_file", "output")
def show(
    settings: Settings,
    file: Annotated[Path | None, file_argument("A key file. [default: the one with your key]")] = None,
    zmq: Annotated[
        bool, typer.Option("--zmq", help="Print the keys that a bare ZeroMQ client sets. One is secret!")
    ] = False,
) -> None:
    """Show what a key file is for, but no secret."""
    if file is not None and not zmq and "danube-cluster:" in file.read_text(errors="replace"):
        shown = _of_nodes(file)
    else:
        shown = _of_user(settings.key_file if file is None else file, zmq)
    show_fields(shown, settings.format())


def _of_nodes(file: Path) -> dict[str, Any]:
    from danube_raft.wire import credentials

    held = credentials.read_file(file, credentials.ClusterKey)
    return {
        "file": str(file),
        "for": "the nodes of a cluster",
        "client_port": [
            credentials.public(credentials.derive(each.secret, credentials.CLIENT_PORT)) for each in held
        ],
        "admin": [_z85(each.admin) for each in held],
    }


def _of_user(file: str | Path | None, zmq: bool) -> dict[str, Any]:
    from danube_raft.client.core.keyring import find
    from danube_raft.errors import ConfigInvalid
    from danube_raft.wire.credentials import public

    held, source = find(None, file)
    if not held:
        raise ConfigInvalid("no key found: name its file")
    port, secret = held[0]
    if zmq:
        names = ("ZMQ_CURVE_SERVERKEY", "ZMQ_CURVE_PUBLICKEY", "ZMQ_CURVE_SECRETKEY")
        return dict(zip(names, (_z85(port), public(secret), _z85(secret)), strict=True))
    ports = [_z85(each.port) for each in held]
    return {"file": source, "for": "a user", "client_port": ports, "public_key": public(secret)}


@app.command("next")
def add_next(file: ClusterFile) -> None:
    """Add the next key of a cluster, to replace the old one.

    Nodes and clients accept each key in their file, and use the first. So the key can be replaced while they run.
    """
    from danube_raft.errors import ConfigInvalid
    from danube_raft.wire.credentials import ClusterKey, read_file

    held = read_file(file, ClusterKey)
    if len(held) > 1:
        raise ConfigInvalid(f"{file} has the next key already: see `danube-raft key switch`")
    rewrite(file, [*held, ClusterKey(secrets.token_bytes(32), held[0].admin)])
    line(
        f"{file} has the next key too. {RESTART}. Then run `danube-raft key refresh` for each key file of a user"
    )


@app.command()
def switch(file: ClusterFile) -> None:
    """Use the next key first, and still accept the old one."""
    from danube_raft.errors import ConfigInvalid
    from danube_raft.wire.credentials import ClusterKey, read_file

    held = read_file(file, ClusterKey)
    if len(held) == 1:
        raise ConfigInvalid(f"{file} has only one key: begin with `danube-raft key next`")
    rewrite(file, held[::-1])
    line(
        f"{file} begins with the next key. {RESTART}. Then delete the last line, the old key, restart them again, and run `danube-raft key refresh` again"
    )


@app.command()
@with_settings("endpoints", "timeout")
def refresh(settings: Settings, file: Annotated[Path, file_argument("The key file of a user.")]) -> None:
    """Bring a user's file up to date with the nodes.

    The file gets a line for each key that the nodes accept for their cluster. Running programs read it when they need it.
    """
    from zmq.utils import z85

    from danube_raft.wire.credentials import UserKey, read_file

    held = read_file(file, UserKey)
    with replace(settings, key_file=str(file)).store() as store:
        ports = store.whoami()["client_port"]
    current = tuple(UserKey(z85.decode(port), held[0].secret) for port in ports)
    if current != held:
        rewrite(file, current)
    elif len(current) == 1:
        line(
            f"{file} is unchanged: the node has no next key. To replace the key, restart the nodes with the next one first"
        )
        return
    line(f"{file} has the {'key' if len(current) == 1 else 'old and the next key'} of the cluster")


@app.command()
def admin(file: ClusterFile) -> None:
    """Make another admin.key, in place of a lost one."""
    from danube_raft.wire.credentials import ClusterKey, read_file

    secret = secrets.token_bytes(32)
    held = [ClusterKey(each.secret, _public(secret)) for each in read_file(file, ClusterKey)]
    write_new({ADMIN_FILE: [_users(each, secret) for each in held]})
    rewrite(file, held)
    line(
        f"{file} names the new admin. {RESTART}. Then the new {ADMIN_FILE} works, and the old one is worth nothing"
    )
    _explain_admin()


def _explain_admin() -> None:
    line(
        f"{ADMIN_FILE} is for you, and may do everything: export DANUBE_RAFT_KEY_FILE={ADMIN_FILE}, or move it to "
        "~/.config/danube-raft/key"
    )


def _z85(key: bytes) -> str:
    from zmq.utils import z85

    return z85.encode(key).decode()


def _public(secret: bytes) -> bytes:
    from zmq.utils import z85

    from danube_raft.wire.credentials import public

    return z85.decode(public(secret))


def _users(cluster: ClusterKey, secret: bytes) -> UserKey:
    """The key of a user for the client ports of a cluster."""
    from danube_raft.wire.credentials import CLIENT_PORT, UserKey, derive

    return UserKey(_public(derive(cluster.secret, CLIENT_PORT)), secret)


def write_new(files: Mapping[str, Sequence[ClusterKey | UserKey]]) -> None:
    """Write new key files, which only their owner can read. If one of them exists, writes none."""
    from danube_raft.errors import ConfigInvalid
    from danube_raft.storage.files import sync_directory
    from danube_raft.wire.credentials import to_line

    for name in files:
        if os.path.lexists(name):
            raise ConfigInvalid(
                f"{name} exists already, and may be the only copy of a key: move it away first"
            )
    for name, held in files.items():
        path = Path(name)
        path.touch(0o600, exist_ok=False)
        with path.open("w") as file:
            file.write("".join(f"{to_line(each)}\n" for each in held))
            _sync(file)
        sync_directory(path.parent)


def rewrite(path: Path, held: Sequence[ClusterKey | UserKey]) -> None:
    """Replace the keys in a file, and keep its comments, owner and mode."""
    from danube_raft.wire.credentials import to_line

    with path.open("r+") as file:
        comments = [text for text in file.read().splitlines() if text.startswith("#")]
        file.seek(0)
        # With one write, a reader never sees half of it.
        file.write("\n".join([*comments, *map(to_line, held), ""]))
        file.truncate()
        _sync(file)


def _sync(file: IO[str]) -> None:
    """Make a key durable before anybody relies on it: the file may be the only copy."""
    file.flush()
    os.fsync(file.fileno())
