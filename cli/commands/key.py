"""`danube-raft key …`: generate and inspect key files, and rotate the cluster key.

The commands write key files themselves, so that a new file is readable only by its owner and never overwrites another.
An updated file keeps its owner and mode, because a node may rely on group permissions to read it.

The commands must recognize the new cluster key in either position. The secret from `key next` therefore ends with a tag
that is derived from the old secret. Unlike a comment, the tag survives key delivery and adds no line to a file that
scripts edit. Only for keys without a tag, as stored by releases up to 0.6.0, a comment names the old key.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any

import typer

from danube_raft.errors import ConfigInvalid

from ..options import Settings, command_group, file_argument, option_without_env, with_settings
from ..output import print_line, show_fields, warn

if TYPE_CHECKING:
    from danube_raft.wire.credentials import ClusterKey, UserKey

app = command_group("key", "Generate, inspect and rotate cluster and access keys.")

CLUSTER_KEY_FILE = "cluster.key"
ADMIN_KEY_FILE = "admin.key"
ADMIN_KEY_ADVICE = (
    f"{ADMIN_KEY_FILE} contains your access key, which has all permissions: "
    f"export DANUBE_RAFT_KEY_FILE={ADMIN_KEY_FILE}, or move it to ~/.config/danube-raft/key"
)
RESTART_ADVICE = (
    "Copy it to every host and restart the nodes one at a time, each after a yes from "
    "`danube-raft node status --can-stop any --wait 5m`"
)
FINISH_ROTATION_ADVICE = f"{RESTART_ADVICE}. Then check `danube-raft doctor`, and run `danube-raft key retire`"
REFRESH_ADVICE = f"{RESTART_ADVICE}. Then run `danube-raft key refresh` on every access key file"
SUCCESSOR_RANDOM_BYTES = 24
"""The rest of the secret is the tag. A thief of the old key must guess 192 bits, more than Curve25519's strength."""
OLD_KEY_COMMENT_PREFIX = "# fingerprint of the old cluster key: "

ClusterKeyFileArgument = Annotated[Path, file_argument("The cluster key file.")]


@app.command()
def new() -> None:
    """Generate cluster.key and admin.key.

    cluster.key contains the cluster key, which every node needs. admin.key contains an access key with all permissions.
    Both files are written to the current directory.
    """
    from danube_raft.wire.credentials import make_access_key, make_cluster_key

    secret = secrets.token_bytes(32)
    cluster_key = make_cluster_key(secrets.token_bytes(32), secret)
    create_key_files({CLUSTER_KEY_FILE: [cluster_key], ADMIN_KEY_FILE: [make_access_key(cluster_key, secret)]})
    print_line(
        f"{CLUSTER_KEY_FILE} contains the cluster key: copy it to every host, and start each node with "
        f"--cluster-key-file {CLUSTER_KEY_FILE}"
    )
    print_line(ADMIN_KEY_ADVICE)


@app.command()
@with_settings("key_file", "output")
def show(
    settings: Settings,
    file: Annotated[Path | None, file_argument("A key file. [default: your access key file]")] = None,
    zmq: Annotated[
        bool,
        typer.Option("--zmq", help="Print the CURVE keys for a plain ZeroMQ client, including the secret key."),
    ] = False,
) -> None:
    """Show the type and the public keys of a key file.

    No secret is printed unless --zmq is given.
    """
    if file is not None and not zmq and _is_cluster_key_file(file):
        fields = _describe_cluster_key(file)
    else:
        fields = _describe_access_key(settings.key_file if file is None else file, zmq)
    show_fields(fields, settings.format())


def _is_cluster_key_file(file: Path) -> bool:
    """Whether a file has a cluster key, and not an access key. Raises ConfigInvalid if it has neither."""
    from danube_raft.wire.credentials import read_text

    text = read_text(file, check_mode=False)
    if "danube-cluster:" not in text and "danube-user:" not in text:
        raise ConfigInvalid(
            f"{file} is not in key file format: expected a line that starts with danube-cluster: or danube-user:"
        )
    return "danube-cluster:" in text


def _read_cluster_keys(file: Path) -> tuple[ClusterKey, ...]:
    from danube_raft.wire.credentials import ClusterKey, read_file

    return read_file(file, ClusterKey)


def _describe_cluster_key(file: Path) -> dict[str, Any]:
    from danube_raft.wire.credentials import make_access_key

    keys = _read_cluster_keys(file)
    port_keys = [_encode_z85(make_access_key(key, b"").port) for key in keys]
    admin_keys = [_encode_z85(key.admin) for key in keys]
    return {"file": str(file), "for": "the nodes of a cluster", "client_port": port_keys, "admin": admin_keys}


def _describe_access_key(file: str | Path | None, show_curve_keys: bool) -> dict[str, Any]:
    from danube_raft.client.core.keyring import load_keys
    from danube_raft.wire.credentials import public_key

    keys, key_source = load_keys(None, file)
    if not keys:
        raise ConfigInvalid("no access key found: specify a key file")

    port_keys = [_encode_z85(key.port) for key in keys]
    secret = keys[0].secret
    if show_curve_keys:
        option_names = ("ZMQ_CURVE_SERVERKEY", "ZMQ_CURVE_PUBLICKEY", "ZMQ_CURVE_SECRETKEY")
        return dict(zip(option_names, (port_keys[0], public_key(secret), _encode_z85(secret)), strict=True))
    return {"file": key_source, "for": "a user", "client_port": port_keys, "public_key": public_key(secret)}


@app.command("next")
def add_next(file: ClusterKeyFileArgument) -> None:
    """Start a rotation by adding a new cluster key.

    Nodes and clients accept every key in their file and use the first, so the cluster key can be rotated without
    downtime.
    """
    keys = _read_cluster_keys(file)
    if _is_switched(file, keys):
        raise ConfigInvalid(f"{file} already contains a new cluster key, and lists it first. {FINISH_ROTATION_ADVICE}")
    if len(keys) > 1:
        raise ConfigInvalid(
            f"{file} already contains a new cluster key. {REFRESH_ADVICE}, and continue with `danube-raft key switch`"
        )

    secret = _make_successor_secret(keys[0], secrets.token_bytes(SUCCESSOR_RANDOM_BYTES))
    rewrite_key_file(file, [*keys, keys[0]._replace(secret=secret)])
    print_line(f"added a new cluster key to {file}. {REFRESH_ADVICE}")


@app.command()
def switch(file: ClusterKeyFileArgument) -> None:
    """Switch to the new cluster key.

    The old cluster key is still accepted until you run `key retire`. Repeating the command changes nothing.
    """
    keys = _read_cluster_keys(file)
    if len(keys) == 1:
        raise ConfigInvalid(f"{file} contains only one cluster key: run `danube-raft key next` first")
    if _is_switched(file, keys):
        print_line(f"{file} is unchanged because it already lists the new cluster key first. {FINISH_ROTATION_ADVICE}")
        return

    old_key, new_key = keys
    has_tag = _is_successor(new_key, old_key)
    rewrite_key_file(file, [new_key, old_key], mark_old_key=not has_tag)
    if not has_tag:
        warn(
            f"{file} did not record which cluster key is new, so its second key was moved to the front. If an older "
            "release had already switched this file, the old key is now first: swap the two key lines back"
        )
    print_line(f"{file} now lists the new cluster key first. {FINISH_ROTATION_ADVICE}")


@app.command()
@with_settings("endpoints")
def retire(settings: Settings, file: ClusterKeyFileArgument) -> None:
    """Finish a rotation by deleting the old cluster key.

    Fails unless `key switch` has put the new cluster key first, a node at --endpoints responds with that key, and none
    with the old key. Repeating the command changes nothing.
    """
    keys = _read_cluster_keys(file)
    if len(keys) == 1:
        print_line(f"{file} is unchanged because it contains only one cluster key")
    elif _is_switched(file, keys):
        _require_switched_nodes(settings, file, keys)
        rewrite_key_file(file, keys[:1])
        print_line(f"deleted the old cluster key from {file}. {REFRESH_ADVICE}")
    elif _is_successor(keys[1], keys[0]):
        raise ConfigInvalid(
            f"cannot retire the old cluster key, because {file} still lists it first: run `danube-raft key switch`, "
            "and restart the nodes with that file"
        )
    else:
        raise ConfigInvalid(
            f"cannot retire the old cluster key, because {file} does not record which key is old: run `danube-raft key "
            "switch` first. If the file has been switched already, delete its second key instead"
        )


def _require_switched_nodes(settings: Settings, file: Path, keys: Sequence[ClusterKey]) -> None:
    from danube_raft.client.core.endpoints import Endpoints
    from danube_raft.wire.credentials import make_access_key

    from .key_refresh import find_port_key

    new_key, old_key = (_encode_z85(make_access_key(key, b"").port) for key in keys)
    addresses = Endpoints.parse(settings.endpoints).addresses
    port_keys = {address: find_port_key(settings, address, (new_key, old_key)) for address in addresses}

    old_key_addresses = ", ".join(address for address in addresses if port_keys[address] == old_key)
    if old_key_addresses:
        raise ConfigInvalid(
            f"cannot retire the old cluster key, because it is still in use at {old_key_addresses}, although {file} "
            f"is switched. {RESTART_ADVICE}"
        )

    names = ", ".join(address for address in addresses if port_keys[address] != new_key)
    if new_key not in port_keys.values():
        raise ConfigInvalid(
            f"cannot retire the old cluster key, because it may still be in use: no node at {names} responds with a "
            f"key of {file}. Start the nodes, or list the running nodes in --endpoints. With `client_listen: local`, "
            "the endpoint is unix:DATA_DIR/run/clients"
        )
    if names:
        warn(f"cannot check the cluster keys of {names}: no response with a key of {file}")


def _make_successor_secret(old_key: ClusterKey, random_bytes: bytes) -> bytes:
    from danube_raft.wire.credentials import derive_secret

    tag = derive_secret(old_key.secret, f"danube-raft successor {random_bytes.hex()}")
    return random_bytes + tag[len(random_bytes) :]


def _is_successor(key: ClusterKey, old_key: ClusterKey) -> bool:
    return key.secret == _make_successor_secret(old_key, key.secret[:SUCCESSOR_RANDOM_BYTES])


def _format_old_key_comment(key: ClusterKey | UserKey) -> str:
    from danube_raft.wire.credentials import derive_secret

    return OLD_KEY_COMMENT_PREFIX + derive_secret(key.secret, "danube-raft fingerprint")[:8].hex()


def _is_switched(file: Path, keys: Sequence[ClusterKey]) -> bool:
    """Whether the file is known to list a new cluster key before the old key."""
    from danube_raft.wire.credentials import read_text

    if len(keys) <= 1:
        return False
    if _is_successor(keys[0], keys[1]):
        return True
    return _format_old_key_comment(keys[1]) in read_text(file, check_mode=False)


@app.command()
@with_settings("endpoints", "timeout")
def refresh(
    settings: Settings,
    file: Annotated[Path, file_argument("An access key file.")],
    cluster_key_file: Annotated[
        Path | None,
        option_without_env("FILE", "The current cluster.key, for an access key that has missed a rotation."),
    ] = None,
) -> None:
    """Update an access key file during a rotation.

    The file gets one line for each cluster key that the nodes accept. Running clients reload the file when needed.
    If the members may have different cluster keys, the command names them, changes nothing, and exits with code 2.
    """
    from danube_raft.wire.credentials import UserKey, make_access_key, read_file

    from .key_refresh import fetch_current_keys

    keys = read_file(file, UserKey)
    cluster_keys = _read_cluster_keys(cluster_key_file) if cluster_key_file else ()
    expected_keys = [make_access_key(cluster_key, keys[0].secret) for cluster_key in cluster_keys]

    current_keys = fetch_current_keys(settings, file, keys, expected_keys)
    if current_keys != keys:
        rewrite_key_file(file, current_keys)
    elif len(current_keys) == 1:
        print_line(
            f"{file} is unchanged because it is valid for the node's only cluster key. To start a rotation, first "
            "restart the nodes with the new key"
        )
        return
    valid_keys_text = "current" if len(current_keys) == 1 else "old and the new"
    print_line(f"{file} is valid for the {valid_keys_text} cluster key")


@app.command()
def admin(file: ClusterKeyFileArgument) -> None:
    """Generate a new admin.key to replace a lost one."""
    from danube_raft.wire.credentials import make_access_key, make_cluster_key

    secret = secrets.token_bytes(32)
    keys = [make_cluster_key(cluster_key.secret, secret) for cluster_key in _read_cluster_keys(file)]
    create_key_files({ADMIN_KEY_FILE: [make_access_key(cluster_key, secret) for cluster_key in keys]})
    try:
        rewrite_key_file(file, keys)
    finally:
        # An access key that the file does not authorize would look like a completed replacement.
        if list(_read_cluster_keys(file)) != keys:
            Path(ADMIN_KEY_FILE).unlink()

    print_line(
        f"{file} now authorizes the new {ADMIN_KEY_FILE}. Copy it to every host and restart the nodes one at a time, "
        "each after /can-stop on its health port succeeds, which needs no access key: `curl -f "
        f"http://127.0.0.1:7850/can-stop`. The new {ADMIN_KEY_FILE} is then accepted, and the old one is rejected"
    )
    print_line(ADMIN_KEY_ADVICE)


def _encode_z85(key: bytes) -> str:
    from zmq.utils import z85

    return z85.encode(key).decode()


def create_key_files(files: Mapping[str, Sequence[ClusterKey | UserKey]]) -> None:
    """Write new key files that only their owner can read. Leaves no new file if one exists or cannot be written."""
    from danube_raft.storage.files import sync_directory
    from danube_raft.wire.credentials import encode_key_file

    for name in files:
        if os.path.lexists(name):
            raise ConfigInvalid(f"{name} already exists and may be the only copy of a secret: move it away first")

    with ExitStack() as undo:
        for name, keys in files.items():
            path = Path(name)
            path.touch(0o600, exist_ok=False)
            undo.callback(path.unlink)
            with path.open("w") as file:
                file.write(encode_key_file(keys))
                _fsync(file)
            sync_directory(path.parent)
        undo.pop_all()


def rewrite_key_file(path: Path, keys: Sequence[ClusterKey | UserKey], *, mark_old_key: bool = False) -> None:
    """Replace the keys in a file, and keep its comments, owner and mode. The result is in UTF-8."""
    from danube_raft.wire.credentials import decode_key_file, encode_key_line

    with path.open("r+b") as file:
        comments = [text for text in decode_key_file(file.read()).splitlines() if text.startswith("#")]
        lines = [text for text in comments if not text.startswith(OLD_KEY_COMMENT_PREFIX)]
        lines += map(encode_key_line, keys)
        old_key_comment = _format_old_key_comment(keys[-1])
        if mark_old_key or old_key_comment in comments:
            # Between the keys, so that a script can still keep the first line or delete the last.
            lines.insert(-1, old_key_comment)

        file.seek(0)
        # A single write keeps readers from seeing partial content.
        file.write("\n".join([*lines, ""]).encode())
        file.truncate()
        _fsync(file)


def _fsync(file: IO[Any]) -> None:
    """Fsync a key file before it is used, because it may be the only copy of the secret."""
    file.flush()
    os.fsync(file.fileno())
