"""Finds out why a client port does not complete handshakes, because ZeroMQ reports no reason.

ZeroMQ's own thread sends the greeting and checks the server key, even if the node is hung. The node itself then accepts
or rejects the connection. A diagnosis therefore separates three causes that look the same to a client:

| Cause              | Encrypted port                                      | Unencrypted port                        |
|--------------------|-----------------------------------------------------|-----------------------------------------|
| another server key | closes without a reason                             |                                         |
| connection limit   | ignores the client's key, but rejects a random key  | no READY; closes on a READY             |
| hung node          | ignores both keys                                   | no READY; the connection stays open     |

A diagnosis blocks for a few times `RESPONSE_TIMEOUT_S` at most, and sends no request.
"""

from __future__ import annotations

import contextlib
import enum
import socket
import sys
import time
from typing import NamedTuple

import zmq

from danube_raft.client.runtime.poller import new_poller
from danube_raft.eintr import SignalSafeContext, retry_on_eintr
from danube_raft.wire.address import split_host_port

RESPONSE_TIMEOUT_S = 0.2
"""How long to wait for each response. It can be short, because the port has just accepted a connection."""
LIMIT_TEST_ROUNDS = 2
"""How often an encrypted port must ignore the client's key, because a lost packet has the same effect."""
HANDSHAKE_FAILED_EVENTS = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
_GREETING_PREFIX = b"\xff" + bytes(8) + b"\x7f\x03\x00"
"""A ZMTP 3.0 greeting up to its mechanism."""
_GREETING_BYTES = 64
_MECHANISM_SLICE = slice(12, 32)
_READY_COMMAND = b"\x04\x1c\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"


class CurveKey(NamedTuple):
    """The CURVE keys for one connection, in Z85 encoding."""

    server: bytes
    public: bytes
    secret: bytes

    def __repr__(self) -> str:
        """Omit the secret key, because applications may log the local variables of a traceback."""
        return f"CurveKey({self.public!r})"


class PortState(enum.Enum):
    """What a diagnosis has found."""

    UNKNOWN = enum.auto()
    """No node is listening, or the diagnosis was inconclusive."""
    RESPONSIVE = enum.auto()
    """The node completes handshakes."""
    REQUIRES_KEY = enum.auto()
    UNENCRYPTED = enum.auto()
    OTHER_SERVER_KEY = enum.auto()
    CONNECTION_LIMIT = enum.auto()
    HUNG = enum.auto()


def diagnose_client_port(address: str, key: CurveKey | None) -> PortState:
    """Diagnose a port at which a handshake has failed. `key` is None if the client has no access key."""
    host, port = split_host_port(address)
    started_at = time.monotonic()
    with (
        contextlib.suppress(OSError),
        socket.create_connection((host.strip("[]"), int(port)), RESPONSE_TIMEOUT_S) as connection,
    ):
        mechanism = _read_mechanism(connection)
        # An encrypted handshake needs about three times as many round trips as the greeting.
        timeout_s = RESPONSE_TIMEOUT_S + 4 * (time.monotonic() - started_at)
        if mechanism == b"CURVE":
            return PortState.REQUIRES_KEY if key is None else _diagnose_encrypted(address, key, timeout_s)
        if mechanism == b"NULL":
            return _diagnose_unencrypted(connection, timeout_s) if key is None else PortState.UNENCRYPTED
    return PortState.UNKNOWN


def _read_mechanism(connection: socket.socket) -> bytes:
    connection.sendall(_GREETING_PREFIX)
    greeting = b""
    while len(greeting) < _GREETING_BYTES:
        chunk = connection.recv(_GREETING_BYTES - len(greeting))
        if not chunk:
            break
        greeting += chunk
    return greeting[_MECHANISM_SLICE].rstrip(b"\0")


def _diagnose_unencrypted(connection: socket.socket, timeout_s: float) -> PortState:
    """Send READY only after the node has had time to decide, because libzmq then closes a rejected connection."""
    connection.settimeout(timeout_s)
    connection.sendall(b"NULL".ljust(_GREETING_BYTES - len(_GREETING_PREFIX), b"\0"))
    with contextlib.suppress(TimeoutError):
        return PortState.RESPONSIVE if connection.recv(1) else PortState.UNKNOWN
    connection.sendall(_READY_COMMAND)
    try:
        return PortState.RESPONSIVE if connection.recv(1) else PortState.CONNECTION_LIMIT
    except TimeoutError:
        return PortState.HUNG


def _diagnose_encrypted(address: str, key: CurveKey, timeout_s: float) -> PortState:
    for _ in range(LIMIT_TEST_ROUNDS):
        own_key_event = _attempt_handshake(address, key, timeout_s)
        if own_key_event in (zmq.EVENT_HANDSHAKE_SUCCEEDED, zmq.EVENT_HANDSHAKE_FAILED_AUTH):
            return PortState.RESPONSIVE

        random_key_event = _attempt_handshake(address, CurveKey(key.server, *zmq.curve_keypair()), timeout_s)
        if random_key_event is None:
            return PortState.HUNG
        if random_key_event != zmq.EVENT_HANDSHAKE_FAILED_AUTH:
            return PortState.OTHER_SERVER_KEY if random_key_event & HANDSHAKE_FAILED_EVENTS else PortState.UNKNOWN
    return PortState.CONNECTION_LIMIT


def _attempt_handshake(address: str, key: CurveKey, timeout_s: float) -> int | None:
    """Return the monitor event with which the handshake ends, or None on a timeout."""
    with SignalSafeContext() as context, context.socket(zmq.DEALER) as dealer:
        dealer.linger = 0
        dealer.ipv6 = address.startswith("[")
        dealer.curve_serverkey, dealer.curve_publickey, dealer.curve_secretkey = key
        events = HANDSHAKE_FAILED_EVENTS | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_CONNECT_RETRIED
        with retry_on_eintr(dealer.get_monitor_socket, events) as monitor:
            dealer.connect(f"tcp://{address}")
            poller = new_poller()
            poller.register(monitor, zmq.POLLIN)
            event = None
            if poller.poll(round(1_000 * timeout_s)):
                event = int.from_bytes(monitor.recv_multipart()[0][:2], sys.byteorder)
            dealer.disable_monitor()
    return event
