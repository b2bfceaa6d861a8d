"""The ZeroMQ socket between the etcd process and the kv-server. It carries frames, and has no notion of a request.

The socket's descriptor is edge-triggered, and any use of the socket may consume its notification. The owner must
therefore call `receive` after it has used `send` or `is_writable`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from time import monotonic
from typing import NamedTuple

import zmq
from zmq.utils.monitor import recv_monitor_message

from danube_raft.config import Config
from danube_raft.eintr import retry_on_eintr
from danube_raft.node.transport.authenticator import set_credentials
from danube_raft.node.transport.local_edge import open_context
from danube_raft.wire.credentials import CLIENT_PORT_LABEL, NodeKeys

_SNDMORE = int(zmq.SNDMORE)
_NOBLOCK = int(zmq.NOBLOCK)
SOCKET_QUEUE_FRAMES = 32
"""Frames that ZeroMQ holds for a node that is connected but does not read."""
RECONNECT_INTERVAL_MS = 20
REOPEN_INTERVAL_S = 1.0

log = logging.getLogger("danube_raft.etcd")


class SocketCallbacks(NamedTuple):
    """The events of a socket."""

    on_message: Callable[[bytes], None]
    on_writable: Callable[[], None]
    """A blocked socket may accept frames again."""
    on_disconnect: Callable[[], None]


class NodeSocket:
    """A connection that reconnects automatically."""

    def __init__(self, config: Config, address: str, keys: NodeKeys | None, callbacks: SocketCallbacks) -> None:
        self._config = config
        self._address = address
        self._node_keys = keys
        self._callbacks = callbacks
        self.is_closed = False
        self.is_blocked = False
        """Whether a frame was rejected. The owner clears this when it has nothing left to send."""
        self._is_receive_deferred = False
        self._loop = asyncio.get_running_loop()
        self._context = open_context(io_threads=1)
        self._open_socket()
        self._connect()

    def _open_socket(self) -> None:
        socket = self._context.socket(zmq.DEALER)
        socket.linger = 0
        socket.rcvhwm = 0
        socket.sndhwm = SOCKET_QUEUE_FRAMES
        # Without a connection, a send fails. What ZeroMQ holds is dropped with the connection.
        socket.immediate = True
        socket.reconnect_ivl = RECONNECT_INTERVAL_MS
        if (keys := self._node_keys) is not None:
            set_credentials(socket, keys.cluster[0], CLIENT_PORT_LABEL, keys.node_secret)

        self._monitor_socket = retry_on_eintr(socket.get_monitor_socket, zmq.EVENT_DISCONNECTED)
        self._socket = socket
        self._poll_items = [(socket, zmq.POLLIN)]
        self._loop.add_reader(int(socket.getsockopt(zmq.FD)), self.receive)
        self._loop.add_reader(int(self._monitor_socket.getsockopt(zmq.FD)), self._handle_disconnects)
        # A ZeroMQ descriptor signals nothing until its socket has been found empty.
        self._monitor_socket.poll(0)

    def _connect(self) -> None:
        if not self.is_closed:
            self._socket.connect(self._address)
            self.receive()

    def _close_socket(self, socket: zmq.Socket[bytes], monitor_socket: zmq.Socket[bytes]) -> None:
        self._loop.remove_reader(int(socket.getsockopt(zmq.FD)))
        self._loop.remove_reader(int(monitor_socket.getsockopt(zmq.FD)))
        socket.disable_monitor()
        monitor_socket.close()
        socket.close()

    def _replace_socket(self) -> None:
        """Reconnect with a new socket, because libzmq never reconnects after it has failed to allocate a frame."""
        old_sockets = self._socket, self._monitor_socket
        try:
            self._open_socket()
        except zmq.ZMQError as error:
            log.warning("cannot open a new socket to the kv-server: %s; keeping the old socket", error)
            self._loop.call_later(REOPEN_INTERVAL_S, self._reset_unless_reconnected)
            return
        self._close_socket(*old_sockets)
        self._loop.call_later(RECONNECT_INTERVAL_MS / 1_000, self._connect)

    def _resume_receive(self) -> None:
        self._is_receive_deferred = False
        if not self.is_closed:
            self.receive()

    def receive(self) -> None:
        """Receive for up to `drain_max_ms`, so that a stream of large events cannot block the port."""
        if self._is_receive_deferred:
            return

        deadline = None
        while zmq.zmq_poll(self._poll_items, 0):
            if deadline is None:
                deadline = monotonic() + self._config.drain_max_ms / 1_000
            elif monotonic() > deadline:
                self._is_receive_deferred = True
                self._loop.call_soon(self._resume_receive)
                return

            frame = self._socket.recv(zmq.NOBLOCK, copy=False)
            # The parts of a message arrive together, and each poll costs three system calls.
            while frame.more:
                frame = self._socket.recv(zmq.NOBLOCK, copy=False)
            body = frame.bytes
            del frame
            self._callbacks.on_message(body)

        if self.is_blocked and self._socket.getsockopt(zmq.EVENTS):
            # The socket is writable again, or this query consumed a message notification. The next batch handles both.
            self._callbacks.on_writable()

    def is_writable(self) -> bool:
        """Whether the socket would accept a frame."""
        return bool(int(self._socket.getsockopt(zmq.EVENTS)) & zmq.POLLOUT)

    def send(self, user: bytes, body: bytes) -> bool:
        """Return whether the socket accepted the frame. Only the first part of a message can block."""
        try:
            if user:
                self._socket.send(user, _SNDMORE | _NOBLOCK)
                self._socket.send(b"", _SNDMORE)
                self._socket.send(body)
            else:
                self._socket.send(body, _NOBLOCK)
        except zmq.Again:
            self.is_blocked = True
            return False
        return True

    def _handle_disconnects(self) -> None:
        while self._monitor_socket.poll(0):
            recv_monitor_message(self._monitor_socket, zmq.NOBLOCK)
            self._reset_connection()

    def _reset_unless_reconnected(self) -> None:
        if self.is_closed:
            return
        if not self.is_writable():
            self._reset_connection()
        self.receive()

    def _reset_connection(self) -> None:
        self._replace_socket()
        self._callbacks.on_disconnect()

    def close(self) -> None:
        """Close the connection."""
        self.is_closed = True
        self._close_socket(self._socket, self._monitor_socket)
        self._context.destroy(linger=0)
