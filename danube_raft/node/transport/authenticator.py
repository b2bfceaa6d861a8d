"""Who may connect to the ports of a node, and how both ends prove who they are.

With keys, a port encrypts everything (CURVE) and proves by its own key that it belongs to the cluster. CURVE alone would let
in every client that has any key, so ZeroMQ asks an authenticator about each new connection (ZAP, RFC 27). It answers from the
present state of the handler, in the handler's own loop: no thread, no lock, no file of keys.

libzmq has no TLS, and behind a proxy with TLS a node would not know who connects. Keys also have no expiry date and no host name,
which are most of the trouble with certificates.

- ZeroMQ has one address for such questions in each context. So each port of a node has a context of its own, unless it is
  the only port of its process.
- The authenticator is there before its port listens. The thread that runs it also closes it, or libzmq aborts at the end.
- A connection outlives its key, and a ROUTER cannot close one. So the ports name the key of every message, and the handlers
  look it up again.
- Without keys only the number of connections is limited.
"""

from __future__ import annotations

import logging
import os
import resource
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import zmq
from zmq.utils import z85

from danube_raft.errors import Fatal
from danube_raft.node.transport.loop import monotonic_ms
from danube_raft.wire.credentials import JOINING, ClusterKey, NodeKeys, derive, public

HANDSHAKE_MS = 3_000
"""A connection that has not said who it is after this time is closed."""
LIBZMQ_MIN = (4, 3, 5)
LOG_MS = 10_000

SUCCESS = b"200"
TEMPORARY_ERROR = b"300"
"""The client's libzmq tries again and again, and does not tell the client."""
AUTHENTICATION_FAILURE = b"400"
"""The client's libzmq reports it, and never tries again with that socket."""

_DOMAIN = b"danube-raft"
_ADDRESS = "inproc://zeromq.zap.01"

log = logging.getLogger("danube_raft.authenticator")


def check_library() -> None:
    """Raise Fatal if this libzmq cannot refuse unknown keys."""
    if zmq.zmq_version_info() < LIBZMQ_MIN or not zmq.has("curve"):
        raise Fatal(
            f"libzmq {zmq.zmq_version()} is too old or lacks CURVE: install pyzmq from its wheel, which has a newer one"
        )


def guard(port: zmq.Socket[bytes], keys: NodeKeys | None, label: str) -> None:
    """Have the authenticator asked about each connection to `port`. `label`: which key the port proves to have."""
    port.setsockopt(zmq.ZAP_DOMAIN, _DOMAIN)
    port.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    if keys is not None:
        # Without an authenticator, nobody gets in.
        port.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        port.curve_server = True
        port.curve_secretkey = derive(keys.cluster[0].secret, label)


def prove(socket: zmq.Socket[bytes], cluster: ClusterKey, label: str, own: bytes | None) -> None:
    """The next connections of `socket` expect a port with the key `label` of this cluster, and prove the secret key `own`.

    Without one, they prove that they know the cluster's key.
    """
    own = own or derive(cluster.secret, JOINING)
    socket.curve_secretkey, socket.curve_publickey = own, public(own).encode()
    socket.curve_serverkey = public(derive(cluster.secret, label)).encode()


def connect(
    socket: zmq.Socket[bytes], address: str, keys: NodeKeys | None, label: str, own: bytes | None
) -> list[str]:
    """Connect to the port of a node at a literal address; see `prove`. Returns what `disconnect` needs.

    While the cluster's key is replaced, the port has one of two keys. So this begins two connections, and only the right one
    comes about. ZeroMQ does not connect a socket twice to one address, unless it is written differently: with a zero more.
    """
    socket.ipv6 = address.startswith("[")
    host, _, port = address.rpartition(":")
    ends = [f"tcp://{host}:{'0' * number}{port}" for number in range(len(keys.cluster) if keys else 1)]
    for number, end in enumerate(ends):
        if keys is not None:
            prove(socket, keys.cluster[number], label, own)
        socket.connect(end)
    return ends


class ConnectionLimit:
    """Room for connections, counted by the file descriptors of the process.

    With many of them it takes long to count. So this counts only when the room that it found the last time is used up, and at
    most every `COUNT_MS`. The port itself cannot be closed for a while instead, since libzmq would end its connections, too.
    """

    COUNT_MS = 100

    def __init__(self, most: int) -> None:
        self._most = most or resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2
        self._free = self._count_at = 0

    def take(self, now: int) -> bool:
        """Take the place of one more connection, if there is one."""
        if not self._free and now >= self._count_at:
            self._count_at = now + self.COUNT_MS
            self._free = max(self._most - self._taken(), 0)
        if not self._free:
            return False
        self._free -= 1
        return True

    def _taken(self) -> int:
        try:
            return len(os.listdir("/proc/self/fd"))  # noqa: PTH208 -- faster, and there may be many
        except OSError:
            # Connections that have not said who they are can take every descriptor. To count takes one as well.
            return self._most


class Authenticator:
    """Tells ZeroMQ who may connect to the one port of this context. An endpoint of the loop that has no messages for its handler.

    `knows` looks up the public key of a client ("" without keys). `refusal` is the answer to an unknown one. With `places`,
    clients that `trusts` does not name are refused while the port is full.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        counters: Counter[str],
        knows: Callable[[str], bool],
        refusal: bytes = TEMPORARY_ERROR,
        places: ConnectionLimit | None = None,
        trusts: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self.socket: zmq.Socket[bytes] = context.socket(zmq.REP)
        self.socket.linger = 0
        self.socket.bind(_ADDRESS)
        self._counters = counters
        self._knows = knows
        self._refusal = refusal
        self._places = places
        self._trusts = trusts
        self._refused = self._log_at = 0

    def receive(self) -> Sequence[Any] | None:
        """Answer one question of ZeroMQ."""
        try:
            version, number, _domain, address, _identity, _mechanism, *proof = self.socket.recv_multipart(
                zmq.NOBLOCK
            )
        except zmq.Again:
            return None
        key = z85.encode(proof[0]) if proof else b""
        answer = self._answer(key.decode(), address.decode())
        # The key becomes the "User-Id" of every message of the connection.
        self.socket.send_multipart([version, number, answer, b"", key, b""], zmq.NOBLOCK)
        return ()

    def _answer(self, key: str, address: str) -> bytes:
        now = monotonic_ms()
        if not self._knows(key):
            passes = ", which is normal while nodes start" if self._refusal == TEMPORARY_ERROR else ""
            self._refuse(address, f"this node does not know its key{passes}", now)
            return self._refusal
        if self._places is None or self._trusts(key) or self._places.take(now):
            return SUCCESS
        self._refuse(address, "there are connections_max already", now)
        return TEMPORARY_ERROR

    def _refuse(self, address: str, why: str, now: int) -> None:
        """Count a refusal, and log one line for all of them within `LOG_MS`."""
        self._counters["connections_refused"] += 1
        self._refused += 1
        if now >= self._log_at:
            log.info("refused %d connections, the last one from %s: %s", self._refused, address, why)
            self._refused, self._log_at = 0, now + LOG_MS

    def send(self, messages: list[Any]) -> list[Any]:
        """Nothing is ever sent here: `receive` answers."""
        raise AssertionError(messages)

    def close(self) -> None:
        self.socket.close()
