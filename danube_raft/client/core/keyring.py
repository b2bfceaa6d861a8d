"""The keys of a store, and why a handshake with a node has failed.

With a key, every connection of a store is encrypted (CURVE): the node proves that it belongs to the cluster, and the store
proves which key it has. Without a key, nothing is encrypted (NULL). A port accepts one of these mechanisms, never both.

While the key of a cluster is replaced, a key file has two lines, and each node proves one of them. So the keyring remembers
for each endpoint which key to use next. If a node refuses a key, the keyring also reads the file again: a program that runs
needs no restart for this.

In most cases a port refuses a client by closing the connection, and ZeroMQ reports no reason. A node that is stopping closes it
as well, and so does a proxy without a node behind it. Only then does it help to try again. So the keyring opens another
connection and reads which mechanism the port uses.

A node that has as many connections as it may have closes a new one without a reason, too. It does so only after it has proven its
own key, and it refuses an unknown key with a reason even then. So the keyring connects once more, with a new key.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import zmq
from zmq.utils import z85

from danube_raft.client.core.endpoints import QUOTES
from danube_raft.errors import ConfigInvalid, InvalidArgument
from danube_raft.wire import credentials
from danube_raft.wire.credentials import UserKey

KEY_VARIABLE = "DANUBE_RAFT_KEY"
"""May hold the text of a key."""
FILE_VARIABLE = "DANUBE_RAFT_KEY_FILE"
DEFAULT_FILE = os.path.expanduser("~/.config/danube-raft/key")  # noqa: PTH111 -- `Path` fails for a user without a home

GREETING_MS = 200
"""How long a port may take to name its mechanism. It has accepted a connection just before."""
_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00"
"""The beginning of ZMTP 3.0. The other end replies with its mechanism, at these bytes."""
_MECHANISM = slice(12, 32)
HANDSHAKE_FAILED = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
_UNKNOWN_KEY = 400
"""The reply of a node that does not know the key of the store (ZAP, RFC 27)."""


class CurveKey(NamedTuple):
    """What a ZeroMQ client needs for one connection, in Z85."""

    server: bytes
    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        """Without the secret: programs log the variables of a traceback."""
        return f"CurveKey({self.public!r})"


class Keyring:
    """The keys of one store, as `find` finds them. Thread-safe."""

    def __init__(self, key: str | None = None, key_file: str | Path | None = None) -> None:
        self._given = key, key_file
        held, self._source = find(key, key_file)
        self._user = held[0].secret if held else b""
        """The secret key of the user. A store never takes another one: the nodes keep sessions for each key, so a write that is
        repeated with another key could happen twice."""
        self._keys = self._usable(held) or [None]
        """None: connect in the clear."""
        self._next: dict[str, CurveKey | None] = {}

    def __reduce__(self) -> str:
        """Explain why nothing that belongs to a store can be pickled. Programs that pass one to `multiprocessing` come here."""
        raise TypeError("a store cannot be pickled: open another one in the other process")

    def _usable(self, held: Sequence[UserKey]) -> list[CurveKey | None]:
        public, secret = credentials.public(self._user).encode() if held else b"", z85.encode(self._user)
        return [CurveKey(z85.encode(key.port), public, secret) for key in held if key.secret == self._user]

    def key_for(self, endpoint: str) -> CurveKey | None:
        """The key for the next connection to an endpoint; None: connect in the clear."""
        return self._next.get(endpoint, self._keys[0])

    def refusal(self, endpoint: str, address: str, key: CurveKey | None, status: int) -> str:
        """Why the handshake with this key has failed; empty if it may succeed the next time.

        `status` is what the node has replied; 0: nothing. Then this connects to its literal `address`, and may block for a moment.
        """
        if status == _UNKNOWN_KEY:
            text = (
                f"does not know this key ({self._source}): it was removed, or belongs to another cluster; an admin can make "
                "one: danube-raft user key add USER HOLDER"
            )
        else:
            text = "" if status else self._mismatch(address, key)
        if not text:
            return ""
        with contextlib.suppress(ConfigInvalid):
            self._keys = self._usable(find(*self._given)[0]) or self._keys
        known = self._keys
        self._next[endpoint] = known[(known.index(key) + 1) % len(known)] if key in known else known[0]
        return f"{endpoint} {text}"

    def _mismatch(self, address: str, key: CurveKey | None) -> str:
        mechanism = _mechanism(address)
        if mechanism == b"CURVE" and key is None:
            return f"needs a key: set {FILE_VARIABLE} or --key-file"
        if mechanism == b"CURVE" and key is not None and not _refuses_strangers(address, key.server):
            return (
                f"does not prove to be a node of the cluster that {self._source} is for: this key belongs to another cluster, or "
                "the cluster's key was replaced since; an admin can make one: danube-raft user key add USER HOLDER"
            )
        if mechanism == b"NULL" and key is not None:
            return f"does not use keys; this client has one ({self._source}) and sends nothing unencrypted"
        return ""


def _mechanism(address: str) -> bytes:
    """The mechanism of a port: `CURVE` with keys, `NULL` without. Empty if no node is there."""
    host, _, port = address.rpartition(":")
    greeting = b""
    with contextlib.suppress(OSError):
        end = host.strip("[]"), int(port)
        with socket.create_connection(end, GREETING_MS / 1000) as connection:
            connection.sendall(_GREETING)
            while len(greeting) < _MECHANISM.stop and (part := connection.recv(_MECHANISM.stop)):
                greeting += part
    return greeting[_MECHANISM].rstrip(b"\0")


def _refuses_strangers(address: str, server: bytes) -> bool:
    """Whether the port refuses a new key as unknown. Only a port with the key `server` can do that."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as stranger:
        stranger.linger = 0
        stranger.ipv6 = address.startswith("[")
        stranger.curve_publickey, stranger.curve_secretkey = zmq.curve_keypair()
        stranger.curve_serverkey = server
        with stranger.get_monitor_socket(HANDSHAKE_FAILED) as monitor:
            stranger.connect(f"tcp://{address}")
            told = monitor.poll(GREETING_MS) and int.from_bytes(
                monitor.recv_multipart()[0][:2], sys.byteorder
            )
            stranger.disable_monitor()
        return told == zmq.EVENT_HANDSHAKE_FAILED_AUTH


def find(key: str | None, key_file: str | Path | None) -> tuple[Sequence[UserKey], str]:
    """The keys that a program has given, or else those of its environment, or else those of its user; and where they are from.

    `key` is the text of a key, `key_file` the path of a file. If that is empty, here or in its variable, the store connects in
    the clear. Raises ConfigInvalid if there is no good key where one should be.
    """
    if key is not None and key_file is not None:
        raise InvalidArgument("key and key_file exclude each other")
    source = "the given key"
    if key is None and key_file is None:
        source, key = KEY_VARIABLE, os.environ.get(KEY_VARIABLE, "").strip(QUOTES) or None
        key_file = os.environ.get(FILE_VARIABLE)
    if key is not None:
        return credentials.read(key, UserKey, source), source
    if key_file is None:
        if not os.access(DEFAULT_FILE, os.F_OK):
            return (), ""
        key_file = DEFAULT_FILE
    source = _path(str(key_file))
    return credentials.read_file(source, UserKey) if source else (), source


def _path(written: str) -> str:
    """The path without quotes around it, and with the home directory for `~`. One that exists as it is written stays."""
    return written if os.access(written, os.F_OK) else os.path.expanduser(written.strip(QUOTES))  # noqa: PTH111 -- see above
