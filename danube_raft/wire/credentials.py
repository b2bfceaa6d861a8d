"""Cluster keys and access keys: the key file format, and the keys derived from a cluster's secret.

    danube-cluster:…    cluster key: the cluster's secret and the admin's public key; identical on all nodes
    danube-user:…       access key: the public key of the cluster's client ports and one key owner's secret key

The text after the colon is the base64url encoding of a version byte, the two fields and a CRC32. A key file has one
such line, or two during a rotation of the cluster key: the first is used, and both are accepted. Blank lines and lines
that start with `#` are ignored.

All keys are 32-byte Curve25519 keys, as used by ZeroMQ. Messages, configurations and records contain only public keys,
as 40 characters of Z85. Error messages never quote a key.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple, TypeVar
from zlib import crc32

import zmq
from zmq.utils import z85

from danube_raft.errors import ConfigInvalid
from danube_raft.text_encoding import decode_text
from danube_raft.wire.key_file_access import describe_public_file, describe_read_error

VERSION = 1
KEY_BYTES = 32
MAX_KEYS_PER_FILE = 2

CLIENT_PORT_LABEL = "danube-raft client port"
"""Derivation label of the key that authenticates every client port as part of the cluster."""
PEER_PORT_LABEL = "danube-raft peer port"
"""Derivation label of the corresponding key for Raft ports. Keys are derived from the labels: never reword them."""
JOINING_NODE_KEY_LABEL = "danube-raft joining"
"""Derivation label of the key that a node uses until it is a member."""


class ClusterKey(NamedTuple):
    """The cluster key, which all nodes of a cluster share."""

    secret: bytes
    admin: bytes
    """The admin's public key."""


class UserKey(NamedTuple):
    """An access key, which belongs to one key owner of a user."""

    port: bytes
    """The public key of the client ports."""
    secret: bytes


Key = TypeVar("Key", ClusterKey, UserKey)

_KEY_LINE_PREFIXES: dict[type, str] = {ClusterKey: "danube-cluster:", UserKey: "danube-user:"}
_WRONG_KEY_TYPE_HINTS: dict[type, str] = {
    ClusterKey: "an access key; a node needs the cluster key, see `danube-raft key new`",
    UserKey: "a cluster key; a client needs an access key, see `danube-raft user key add`",
}


def derive_secret(secret: bytes, label: str) -> bytes:
    """Derive the secret key for the purpose `label` from a cluster's secret."""
    return blake2b(label.encode(), key=secret, digest_size=KEY_BYTES).digest()


def public_key(secret: bytes) -> str:
    """The public key of a secret key, in Z85."""
    return zmq.curve_public(z85.encode(secret)).decode()


def make_cluster_key(secret: bytes, admin_secret: bytes) -> ClusterKey:
    """Build the cluster key with this secret, whose admin has the access key with `admin_secret`."""
    return ClusterKey(secret, z85.decode(public_key(admin_secret)))


def make_access_key(cluster_key: ClusterKey, secret: bytes) -> UserKey:
    """Build the access key with this secret for the client ports of a cluster."""
    return UserKey(z85.decode(public_key(derive_secret(cluster_key.secret, CLIENT_PORT_LABEL))), secret)


def encode_key_line(key: ClusterKey | UserKey) -> str:
    """Encode a key as a line of a key file."""
    key_bytes = bytes((VERSION,)) + key[0] + key[1]
    return _KEY_LINE_PREFIXES[type(key)] + base64.urlsafe_b64encode(key_bytes + crc32(key_bytes).to_bytes(4)).decode()


def encode_key_file(keys: Iterable[ClusterKey | UserKey]) -> str:
    """Encode keys as the text of a key file."""
    return "".join(f"{encode_key_line(key)}\n" for key in keys)


def decode_key_file(data: bytes) -> str:
    """Decode a key file. Keys are ASCII, so the encoding of a comment does not matter."""
    # Concatenated files have a byte order mark in the middle.
    return decode_text(data, "replace").replace("\ufeff", "")


def parse_keys(text: str, kind: type[Key], source: str) -> tuple[Key, ...]:
    """Parse the text of a key file. The active key comes first. `source` names it in errors. Raises ConfigInvalid."""
    # Some editors start a file with a byte order mark.
    lines = [line.strip() for line in text.removeprefix("\ufeff").splitlines()]
    keys = tuple(_parse_line(line, kind, source) for line in lines if line and not line.startswith("#"))
    if not 1 <= len(keys) <= MAX_KEYS_PER_FILE:
        raise ConfigInvalid(f"{source} must contain one key, or two during a rotation of the cluster key")
    return keys


def read_file(path: str | Path, kind: type[Key], *, check_mode: bool = True) -> tuple[Key, ...]:
    """Read a key file. The active key comes first. Raises ConfigInvalid."""
    path = Path(path)
    return parse_keys(read_text(path, check_mode=check_mode), kind, str(path))


def read_text(path: Path, *, check_mode: bool) -> str:
    """Read a key file without parsing it. Raises ConfigInvalid."""
    try:
        # Group access is allowed, because secrets mounted into a container are owned by root and a group.
        if check_mode:
            status = path.stat()
            if status.st_mode & 0o007:
                raise ConfigInvalid(f"key file {path} is accessible to all users: {describe_public_file(path, status)}")
        return decode_key_file(path.read_bytes())
    except OSError as error:
        raise ConfigInvalid(f"cannot read key file {path}: {describe_read_error(error, path)}") from None


def _parse_line(line: str, kind: type[Key], source: str) -> Key:
    prefix = _KEY_LINE_PREFIXES[kind]
    if not line.startswith(prefix):
        if line.startswith(tuple(_KEY_LINE_PREFIXES.values())):
            raise ConfigInvalid(f"{source} is {_WRONG_KEY_TYPE_HINTS[kind]}")
        if "\0" in line:
            raise ConfigInvalid(f"{source} is not in key file format: it contains NUL bytes; save it as UTF-8")
        raise ConfigInvalid(f"{source} is not in key file format: expected a line that starts with {prefix}")

    try:
        data = base64.b64decode(line.removeprefix(prefix), altchars=b"-_", validate=True)
    except ValueError:
        data = b""
    if len(data) != 1 + 2 * KEY_BYTES + 4 or crc32(data[:-4]).to_bytes(4) != data[-4:]:
        raise ConfigInvalid(f"{source}: the key is corrupt or incomplete; copy the whole line again")
    if data[0] != VERSION:
        raise ConfigInvalid(f"{source}: the key was generated by a newer version of danube-raft")
    return kind(data[1 : 1 + KEY_BYTES], data[1 + KEY_BYTES : -4])


class NodeKeys(NamedTuple):
    """The keys of a running node. The supervisor passes them to the processes."""

    cluster: tuple[ClusterKey, ...]
    """The first is used, all are accepted."""
    node_secret: bytes
    """The node's own secret key."""

    @property
    def joining_keys(self) -> frozenset[str]:
        """The public keys that nodes use until they are members, in Z85."""
        return frozenset(public_key(derive_secret(key.secret, JOINING_NODE_KEY_LABEL)) for key in self.cluster)

    @property
    def admin_keys(self) -> frozenset[str]:
        """The public keys of admins, in Z85."""
        return frozenset(z85.encode(key.admin).decode() for key in self.cluster)

    @property
    def client_port_keys(self) -> tuple[str, ...]:
        """The public keys of the client ports, in Z85: the active key, then any next or previous key."""
        return tuple(public_key(derive_secret(key.secret, CLIENT_PORT_LABEL)) for key in self.cluster)
