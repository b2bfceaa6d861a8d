"""Access control and mutual authentication for connections to a node's ports.

With a cluster key, a port encrypts all traffic (CURVE), and its server key shows that it belongs to the cluster. CURVE
alone would admit a client with any key pair, so ZeroMQ consults an authenticator for each new connection (ZAP, RFC 27).
The authenticator decides from the handler's current state, in the handler's own loop, and so needs no thread, lock or
key file.

libzmq does not support TLS, and behind a TLS proxy a node could not identify its clients. CURVE keys also have no
expiry date or host name, which cause most of the operational problems with certificates.

- ZeroMQ has one ZAP endpoint per context. Each port therefore has its own context, unless it is the only port of its
  process.
- The authenticator exists before its port listens. The thread that runs it must close it, or libzmq aborts on exit.
- A connection can outlive the removal of its key, and a ROUTER cannot close a single connection. The ports therefore
  attach the public key to every message, and the handlers check it again.
- Without a cluster key, only the number of connections is limited.
- The node's own processes can always connect.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

import zmq
from zmq.utils import z85

from danube_raft.errors import Fatal
from danube_raft.kv.fair_share import can_use_reserve
from danube_raft.log_rate_limiter import LogRateLimiter
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.system.descriptors import (
    client_port_reserve,
    count_open_descriptors,
    max_client_port_descriptors,
    read_descriptor_limit,
)
from danube_raft.node.transport.connection_owners import ConnectionOwners
from danube_raft.wire.address import split_host_port
from danube_raft.wire.credentials import JOINING_NODE_KEY_LABEL, ClusterKey, NodeKeys, derive_secret, public_key

HANDSHAKE_TIMEOUT_MS = 3_000
"""A connection that has not completed the handshake within this time is closed."""
LIBZMQ_MIN_VERSION = (4, 3, 5)
REJECTION_LOG_INTERVAL_MS = 10_000

SUCCESS = b"200"
TEMPORARY_ERROR = b"300"
"""The client's libzmq keeps retrying without notifying the client."""
AUTHENTICATION_FAILURE = b"400"
"""The client's libzmq reports the failure and never retries on that socket."""

_ZAP_DOMAIN = b"danube-raft"
INTERNAL_ZAP_DOMAIN = b"danube-raft-internal"
"""Marks the connections to an address that only the node's own processes can reach."""
_ZAP_ADDRESS = "inproc://zeromq.zap.01"

log = logging.getLogger("danube_raft.authenticator")


def check_libzmq() -> None:
    """Raise Fatal if this libzmq cannot reject unknown keys."""
    if zmq.zmq_version_info() < LIBZMQ_MIN_VERSION or not zmq.has("curve"):
        raise Fatal(
            f"libzmq {zmq.zmq_version()} is too old or lacks CURVE: install pyzmq from its wheel, "
            "which bundles a newer libzmq"
        )


def require_authentication(port_socket: zmq.Socket[bytes], keys: NodeKeys | None, key_derivation_label: str) -> None:
    """Route each connection to `port_socket` through the authenticator.

    `key_derivation_label` selects the port's server key.
    """
    port_socket.setsockopt(zmq.ZAP_DOMAIN, _ZAP_DOMAIN)
    port_socket.setsockopt(zmq.HANDSHAKE_IVL, HANDSHAKE_TIMEOUT_MS)
    if keys is not None:
        # Fail closed: reject all connections if there is no authenticator.
        port_socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)
        port_socket.curve_server = True
        port_socket.curve_secretkey = derive_secret(keys.cluster[0].secret, key_derivation_label)


def set_credentials(
    socket: zmq.Socket[bytes], cluster_key: ClusterKey, key_label: str, secret_key: bytes | None
) -> None:
    """Make the next connections of `socket` expect the server key `key_label` and authenticate with `secret_key`.

    If the secret key `secret_key` is None, they show only possession of the cluster key.
    """
    secret_key = secret_key or derive_secret(cluster_key.secret, JOINING_NODE_KEY_LABEL)
    own_public_key = public_key(secret_key)
    socket.curve_secretkey = secret_key
    socket.curve_publickey = own_public_key.encode()
    socket.curve_serverkey = public_key(derive_secret(cluster_key.secret, key_label)).encode()


def connect(
    socket: zmq.Socket[bytes], address: str, keys: NodeKeys | None, key_label: str, secret_key: bytes | None
) -> list[str]:
    """Connect to a node's port at an IP address; see `set_credentials`. Returns the endpoints for `disconnect`.

    During a cluster key rotation the port uses one of two keys, so this starts two connections, of which only the
    matching one succeeds. ZeroMQ does not connect a socket to the same address twice, so the second port number is
    written with a leading zero.
    """
    socket.ipv6 = address.startswith("[")
    host, port = split_host_port(address)
    key_count = len(keys.cluster) if keys else 1
    endpoints = [f"tcp://{host}:{'0' * key_index}{port}" for key_index in range(key_count)]
    for key_index, endpoint in enumerate(endpoints):
        if keys is not None:
            set_credentials(socket, keys.cluster[key_index], key_label, secret_key)
        socket.connect(endpoint)
    return endpoints


class ConnectionLimit:
    """Limits connections by counting the process's file descriptors.

    Counting is slow when there are many, so it is repeated only when the capacity found last time is used up, and at
    most once per `FD_RECOUNT_INTERVAL_MS`. Temporarily closing the port is not an option: libzmq would also close its
    connections.
    """

    FD_RECOUNT_INTERVAL_MS = 100

    def __init__(self, connections_max: int) -> None:
        self._max_descriptors = max_client_port_descriptors(read_descriptor_limit(), connections_max)
        self._free_slots = 0
        self._next_fd_recount_at = 0

    def try_reserve(self, now: int) -> bool:
        """Reserve capacity for one more connection. Returns False if there is none."""
        if not self._free_slots and now >= self._next_fd_recount_at:
            self._next_fd_recount_at = now + self.FD_RECOUNT_INTERVAL_MS
            self._free_slots = max(self._max_descriptors - count_open_descriptors(), 0)
        if not self._free_slots:
            return False
        self._free_slots -= 1
        return True


class ConnectionReserve:
    """The connections beyond the `ConnectionLimit`, for users who hold few (`kv/fair_share.py`).

    `find_keys_of_same_user` returns all public keys of the user who owns a key. Without a cluster key, each host counts
    as a user.
    """

    def __init__(
        self, connections_max: int, owners: ConnectionOwners, find_keys_of_same_user: Callable[[str], Sequence[str]]
    ) -> None:
        descriptor_limit = read_descriptor_limit()
        self._limit = max_client_port_descriptors(descriptor_limit, connections_max)
        self._size = client_port_reserve(descriptor_limit, connections_max)
        self.owners = owners
        self._find_keys_of_same_user = find_keys_of_same_user

    def has_room(self, credential: str) -> bool:
        """Whether a full port may admit one more connection with this public key or host."""
        held_count = self.owners.count_held(self._find_keys_of_same_user(credential) or (credential,))
        # Rejected clients keep retrying, so their handshakes must not count against the reserve.
        used_count = max(0, self.owners.count_admitted() - self._limit)
        return can_use_reserve(self._size - used_count, held_count)


class Authenticator:
    """Authenticates connections to the only port of this context. As a loop endpoint, it yields no handler messages.

    `is_known_key` checks a client's public key ("" without a cluster key). `rejection_status` is the ZAP status for an
    unknown key. If `limit` is given, clients for which `is_trusted_key` is false are rejected while the port is at its
    connection limit, unless `reserve` has room for them.
    """

    def __init__(
        self,
        context: zmq.Context[Any],
        counters: Counter[str],
        is_known_key: Callable[[str], bool],
        rejection_status: bytes = TEMPORARY_ERROR,
        limit: ConnectionLimit | None = None,
        is_trusted_key: Callable[[str], bool] = lambda _: False,
        reserve: ConnectionReserve | None = None,
    ) -> None:
        self.socket: zmq.Socket[bytes] = context.socket(zmq.REP)
        self.socket.linger = 0
        self.socket.bind(_ZAP_ADDRESS)
        self._counters = counters
        self._is_known_key = is_known_key
        self._rejection_status = rejection_status
        self._limit = limit
        self._reserve = reserve
        self._is_trusted_key = is_trusted_key
        self._unlogged_rejections = 0
        self._log_rate_limiter = LogRateLimiter(log, max_lines=1, window_ms=REJECTION_LOG_INTERVAL_MS)

    def receive(self) -> Sequence[Any] | None:
        """Serve one ZAP request."""
        try:
            version, request_id, domain, address, _identity, _mechanism, *credentials = self.socket.recv_multipart(
                zmq.NOBLOCK
            )
        except zmq.Again:
            return None
        public_key = z85.encode(credentials[0]) if credentials else b""
        status = SUCCESS if domain == INTERNAL_ZAP_DOMAIN else self._authenticate(public_key.decode(), address.decode())
        # The key becomes the "User-Id" of every message of the connection.
        self.socket.send_multipart([version, request_id, status, b"", public_key, b""], zmq.NOBLOCK)
        return ()

    def _authenticate(self, public_key: str, address: str) -> bytes:
        now = monotonic_ms()
        if not self._is_known_key(public_key):
            startup_note = ", which is normal while nodes start" if self._rejection_status == TEMPORARY_ERROR else ""
            self._record_rejection(address, f"its public key is unknown to this node{startup_note}", now)
            return self._rejection_status

        reserve = self._reserve
        credential = public_key or address.removeprefix("::ffff:")
        is_within_limit = self._limit is None or self._is_trusted_key(public_key) or self._limit.try_reserve(now)
        if is_within_limit or (reserve is not None and reserve.has_room(credential)):
            if reserve is not None:
                reserve.owners.record_admitted(credential)
            return SUCCESS
        self._record_rejection(address, "the limit connections_max has been reached", now)
        return TEMPORARY_ERROR

    def _record_rejection(self, address: str, reason: str, now: int) -> None:
        """Count a rejection, and log a summary at most once per `REJECTION_LOG_INTERVAL_MS`."""
        self._counters["connections_refused"] += 1
        self._unlogged_rejections += 1
        if self._log_rate_limiter.should_log(now):
            log.info("rejected %d connections, most recently from %s: %s", self._unlogged_rejections, address, reason)
            self._unlogged_rejections = 0

    def send(self, messages: list[Any]) -> list[Any]:
        """Never called: `receive` sends the ZAP replies."""
        raise AssertionError(messages)

    def close(self) -> None:
        self.socket.close()
