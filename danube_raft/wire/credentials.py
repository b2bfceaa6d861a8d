"""Keys: their text in a file, and the keys that follow from a cluster's secret.

    danube-cluster:…    a cluster's secret, and the admin's public key: every node has the same
    danube-user:…       the public key of the cluster's client ports, and a user's own secret key: one holder has it

The text after the colon is base64url of a version byte, the two fields and a CRC32. A key file has one such line, or two
while the cluster's key is replaced: the first is used, and both are accepted. Blank lines and lines with `#` are ignored.

All keys are Curve25519 keys of 32 bytes, as ZeroMQ uses them. Messages, configurations and records hold public keys only,
as the 40 characters of Z85. An error never quotes a key.
"""

from __future__ import annotations

import base64
import binascii
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple, TypeVar
from zlib import crc32

import zmq
from zmq.utils import z85

from danube_raft.errors import ConfigInvalid

VERSION = 1
KEY_BYTES = 32
LINES_MAX = 2

CLIENT_PORT = "danube-raft client port"
"""Label of the key with which every client port proves that it belongs to the cluster."""
PEER_PORT = "danube-raft peer port"
"""The same for peer ports."""
JOINING = "danube-raft joining"
"""Label of the key of a node that is no member yet."""


class ClusterKey(NamedTuple):
    """What every node of a cluster has."""

    secret: bytes
    admin: bytes
    """The admin's public key."""


class UserKey(NamedTuple):
    """What one holder of a user's keys has."""

    port: bytes
    """The public key of the client ports."""
    secret: bytes


Key = TypeVar("Key", ClusterKey, UserKey)

_PREFIXES: dict[type, str] = {ClusterKey: "danube-cluster:", UserKey: "danube-user:"}
_WRONG_KIND: dict[type, str] = {
    ClusterKey: "a node needs the cluster's, see `danube-raft key new`",
    UserKey: "a client needs a user's, see `danube-raft user key add`",
}


def derive(secret: bytes, label: str) -> bytes:
    """The secret key for one purpose that follows from a cluster's secret."""
    return blake2b(label.encode(), key=secret, digest_size=KEY_BYTES).digest()


def public(secret: bytes) -> str:
    """The public key of a secret key, in Z85."""
    return zmq.curve_public(z85.encode(secret)).decode()


def to_line(key: ClusterKey | UserKey) -> str:
    """The text of a key."""
    data = bytes((VERSION,)) + key[0] + key[1]
    return _PREFIXES[type(key)] + base64.urlsafe_b64encode(data + crc32(data).to_bytes(4)).decode()


def read(text: str, kind: type[Key], source: str) -> tuple[Key, ...]:
    """The keys in the text of a key file, the one to use first. `source` names the file in errors. Raises ConfigInvalid."""
    # Some editors begin a file with a mark for the order of its bytes.
    lines = [line.strip() for line in text.removeprefix("\ufeff").splitlines()]
    found = tuple(_parse(line, kind, source) for line in lines if line and not line.startswith("#"))
    if not 1 <= len(found) <= LINES_MAX:
        raise ConfigInvalid(f"{source} must have one key, or two while the cluster's key is replaced")
    return found


def read_file(path: str | Path, kind: type[Key]) -> tuple[Key, ...]:
    """Read the keys in a key file, the one to use first. Raises ConfigInvalid."""
    path = Path(path)
    try:
        # The group may read it: secrets that are mounted into a container belong to root and a group.
        if path.stat().st_mode & 0o007:
            raise ConfigInvalid(f"{path} can be read by everybody: chmod 600 {path}")
        text = path.read_text(errors="replace")
    except OSError as error:
        raise ConfigInvalid(f"key file {path} cannot be read: {error.strerror or error}") from None
    return read(text, kind, str(path))


def _parse(line: str, kind: type[Key], source: str) -> Key:
    prefix = _PREFIXES[kind]
    if not line.startswith(prefix):
        other = next((each for each, start in _PREFIXES.items() if line.startswith(start)), None)
        if other is None:
            raise ConfigInvalid(f"{source} is no key file: a key begins with {prefix}")
        name = "the cluster's key" if other is ClusterKey else "a user's key"
        raise ConfigInvalid(f"{source} is {name}; {_WRONG_KIND[kind]}")
    try:
        data = base64.b64decode(line.removeprefix(prefix), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        data = b""
    if len(data) != 1 + 2 * KEY_BYTES + 4 or crc32(data[:-4]).to_bytes(4) != data[-4:]:
        raise ConfigInvalid(f"{source}: the key is damaged or incomplete; copy the whole line again")
    if data[0] != VERSION:
        raise ConfigInvalid(f"{source}: the key is of a newer version of danube-raft")
    return kind(data[1 : 1 + KEY_BYTES], data[1 + KEY_BYTES : -4])


class NodeKeys(NamedTuple):
    """The keys of a running node. The supervisor passes them to the processes."""

    cluster: tuple[ClusterKey, ...]
    """The first is used, all are accepted."""
    own: bytes
    """The node's own secret key."""

    @property
    def joining(self) -> frozenset[str]:
        """The public keys of nodes that are no members yet, in Z85."""
        return frozenset(public(derive(key.secret, JOINING)) for key in self.cluster)

    @property
    def admins(self) -> frozenset[str]:
        """The public keys of admins, in Z85."""
        return frozenset(z85.encode(key.admin).decode() for key in self.cluster)

    @property
    def client_ports(self) -> tuple[str, ...]:
        """The public keys of the client ports, in Z85: the one that they prove now, and the next or the old one."""
        return tuple(public(derive(key.secret, CLIENT_PORT)) for key in self.cluster)
