"""Finds out why a client port does not complete handshakes, because ZeroMQ reports no reason.

ZeroMQ's own thread sends the greeting and checks the server key, even if the node is hung. The node itself then accepts
or rejects the connection. A probe therefore separates three causes that look the same to a client:

| Cause              | Probe with a random access key      | Probe without encryption                       |
|--------------------|-------------------------------------|------------------------------------------------|
| another server key | the port closes without a reason    |                                                |
| connection limit   | the node rejects the key as unknown | no READY; the port closes on the probe's READY |
| hung node          | nothing happens                     | no READY; the connection stays open            |

A probe blocks for a few times `PROBE_TIMEOUT_S` at most, and sends no request.
"""

from __future__ import annotations

import contextlib
import enum
import socket
import sys
import time

import zmq

from danube_raft.client.core.poller import new_poller
from danube_raft.eintr import SignalSafeContext, retry_on_eintr
from danube_raft.wire.address import split_host_port

PROBE_TIMEOUT_S = 0.2
"""How long to wait for each response. It can be short, because the port has just accepted a connection."""
HANDSHAKE_FAILED_EVENTS = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
)
_GREETING_PREFIX = b"\xff" + bytes(8) + b"\x7f\x03\x00"
"""A ZMTP 3.0 greeting up to its mechanism."""
_GREETING_BYTES = 64
_MECHANISM_SLICE = slice(12, 32)
_READY_COMMAND = b"\x04\x1c\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"


class PortState(enum.Enum):
    """What a probe has found."""

    UNKNOWN = enum.auto()
    """No node is listening, or the node accepts connections again."""
    REQUIRES_KEY = enum.auto()
    UNENCRYPTED = enum.auto()
    OTHER_SERVER_KEY = enum.auto()
    CONNECTION_LIMIT = enum.auto()
    HUNG = enum.auto()


def probe_client_port(address: str, server_key: bytes | None) -> PortState:
    """Probe a port at which a handshake has failed. `server_key` is None if the client has no access key."""
    host, port = split_host_port(address)
    started_at = time.monotonic()
    with (
        contextlib.suppress(OSError),
        socket.create_connection((host.strip("[]"), int(port)), PROBE_TIMEOUT_S) as connection,
    ):
        mechanism = _read_mechanism(connection)
        # An encrypted handshake needs about three times as many round trips as the greeting.
        timeout_s = PROBE_TIMEOUT_S + 4 * (time.monotonic() - started_at)
        if mechanism == b"CURVE":
            return PortState.REQUIRES_KEY if server_key is None else _probe_encrypted(address, server_key, timeout_s)
        if mechanism == b"NULL":
            return _probe_unencrypted(connection, timeout_s) if server_key is None else PortState.UNENCRYPTED
    return PortState.UNKNOWN


def _read_mechanism(connection: socket.socket) -> bytes:
    connection.sendall(_GREETING_PREFIX)
    greeting = b""
    while len(greeting) < _GREETING_BYTES and (chunk := connection.recv(_GREETING_BYTES - len(greeting))):
        greeting += chunk
    return greeting[_MECHANISM_SLICE].rstrip(b"\0")


def _probe_unencrypted(connection: socket.socket, timeout_s: float) -> PortState:
    """Send READY only after the node has had time to decide, because libzmq then closes a rejected connection."""
    connection.settimeout(timeout_s)
    connection.sendall(b"NULL".ljust(_GREETING_BYTES - len(_GREETING_PREFIX), b"\0"))
    with contextlib.suppress(TimeoutError):
        connection.recv(1)
        return PortState.UNKNOWN
    connection.sendall(_READY_COMMAND)
    try:
        return PortState.UNKNOWN if connection.recv(1) else PortState.CONNECTION_LIMIT
    except TimeoutError:
        return PortState.HUNG


def _probe_encrypted(address: str, server_key: bytes, timeout_s: float) -> PortState:
    with SignalSafeContext() as context, context.socket(zmq.DEALER) as probe_socket:
        probe_socket.linger = 0
        probe_socket.ipv6 = address.startswith("[")
        probe_socket.curve_publickey, probe_socket.curve_secretkey = zmq.curve_keypair()
        probe_socket.curve_serverkey = server_key
        events = HANDSHAKE_FAILED_EVENTS | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_CONNECT_RETRIED
        with retry_on_eintr(probe_socket.get_monitor_socket, events) as monitor:
            probe_socket.connect(f"tcp://{address}")
            poller = new_poller()
            poller.register(monitor, zmq.POLLIN)
            has_event = bool(poller.poll(round(1_000 * timeout_s)))
            event = int.from_bytes(monitor.recv_multipart()[0][:2], sys.byteorder) if has_event else None
            probe_socket.disable_monitor()
    if event is None:
        return PortState.HUNG
    if event == zmq.EVENT_HANDSHAKE_FAILED_AUTH:
        return PortState.CONNECTION_LIMIT
    return PortState.OTHER_SERVER_KEY if event & HANDSHAKE_FAILED_EVENTS else PortState.UNKNOWN
