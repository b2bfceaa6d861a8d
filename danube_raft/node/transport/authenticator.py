"""Access control and mutual authentication for connections to a node's ports.

With a cluster key, a port encrypts all traffic (CURVE), and its server key shows that it belongs to the cluster. CURVE
alone would admit a client with any key pair, so ZeroMQ consults an authenticator for each new connection (ZAP, RFC 27).
The authenticator decides from the handler's current state, in the handler's own loop, and so needs no thread, lock or
key file.

libzmq does not support TLS, and behind a TLS proxy a node could not identify its clients. CURVE keys also have no
expiry date or host name, which cause most of the operational trouble with certificates.

- ZeroMQ has one ZAP endpoint per context. Each port therefore has its own context, unless it is the only port of its
  process.
- The authenticator exists before its port listens. The thread that runs it must close it, or libzmq aborts on exit.
- A connection can outlive the removal of its key, and a ROUTER cannot close a single connection. The ports therefore
  attach the public key to every message, and the handlers check it again.
- Without a cluster key, only the number of connections is limited.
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
from danube_raft.wire.credentials import JOINING_LABEL, ClusterKey, NodeKeys, derive_secret, public_key

HANDSHAKE_MS = 3_000
"""A connection that has not completed the handshake within this time is closed."""
LIBZMQ_MIN = (4, 3, 5)
LOG_MS = 10_000

SUCCESS = b"200"
TEMPORARY_ERROR = b"300"
"""The client's libzmq keeps retrying without notifying the client."""
AUTHENTICATION_FAILURE = b"400"
"""The client's libzmq reports the failure and never retries on that socket."""

_DOMAIN = b"danube-raft"
_ADDRESS = "inproc://zeromq.zap.01"

log = logging.getLogger("danube_raft.authenticator")


def check_library() -> None:
    """Raise Fatal if this libzmq cannot reject unknown keys."""
    if zmq.zmq_version_info() < LIBZMQ_MIN or not zmq.has("curve"):
        raise Fatal(
            f"libzmq {zmq.zmq_version()} is too old or lacks CURVE: install pyzmq from its wheel, which bundles a newer libzmq"
        )


def guard(port: zmq.Socket[bytes], keys: NodeKeys | None, label: str) -> None:
    """Route each connection to `port` through the authenticator. `label` selects the port's server key."""
    port.setsockopt(zmq.ZAP_DOMAIN, _DOMAIN)
    port.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    if keys is not None:
        # Fail closed: reject all connections if there is no authenticator.
        port.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        port.curve_server = True
        port.curve_secretkey = derive_secret(keys.cluster[0].secret, label)


def prove(socket: zmq.Socket[bytes], cluster: ClusterKey, label: str, own: bytes | None) -> None:
    """Make the next connections of `socket` expect the cluster's server key `label` and authenticate with `own`.

    If the secret key `own` is None, they show only possession of the cluster key.
    """
    own = own or derive_secret(cluster.secret, JOINING_LABEL)
    socket.curve_secretkey, socket.curve_publickey = own, public_key(own).encode()
    socket.curve_serverkey = public_key(derive_secret(cluster.secret, label)).encode()


def connect(socket: zmq.Socket[bytes], address: str, keys: NodeKeys | None, label: str, own: bytes | None) -> list[str]:
    """Connect to a node's port at a literal address; see `prove`. Returns the endpoints to pass to `disconnect`.

    During a cluster key rotation the port uses one of two keys, so this starts two connections, of which only the
    matching one succeeds. ZeroMQ does not connect a socket to the same address twice, so the second port number is
    written with a leading zero.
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
    """Limits connections by counting the process's file descriptors.

    Counting is slow when there are many, so it is repeated only when the capacity found last time is used up, and at
    most once per `COUNT_MS`. Temporarily closing the port is not an option: libzmq would also close its connections.
    """

    COUNT_MS = 100

    def __init__(self, most: int) -> None:
        self._most = most or resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2
        self._free = self._count_at = 0

    def take(self, now: int) -> bool:
        """Reserve capacity for one more connection. Returns False if there is none."""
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
            # Connections still in their handshake can use up every descriptor, and counting needs one too.
            return self._most


class Authenticator:
    """Authenticates connections to the only port of this context. As a loop endpoint, it yields no handler messages.

    `knows` checks a client's public key ("" without a cluster key). `refusal` is the ZAP status for an unknown key. If
    `places` is given, clients for which `trusts` is false are rejected while the port is at its connection limit.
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
        """Serve one ZAP request."""
        try:
            version, number, _domain, address, _identity, _mechanism, *proof = self.socket.recv_multipart(zmq.NOBLOCK)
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
            self._refuse(address, f"its public key is unknown to this node{passes}", now)
            return self._refusal
        if self._places is None or self._trusts(key) or self._places.take(now):
            return SUCCESS
        self._refuse(address, "the limit connections_max has been reached", now)
        return TEMPORARY_ERROR

    def _refuse(self, address: str, why: str, now: int) -> None:
        """Count a rejection, and log a summary at most once per `LOG_MS`."""
        self._counters["connections_refused"] += 1
        self._refused += 1
        if now >= self._log_at:
            log.info("rejected %d connections, most recently from %s: %s", self._refused, address, why)
            self._refused, self._log_at = 0, now + LOG_MS

    def send(self, messages: list[Any]) -> list[Any]:
        """Never called: `receive` sends the ZAP replies."""
        raise AssertionError(messages)

    def close(self) -> None:
        self.socket.close()
