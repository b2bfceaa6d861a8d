"""An outgoing connection to another node's Raft port.

libzmq reconnects after a network error, but never after a protocol error: a node without the cluster key, or another
kind of server on the port. No event reports that decision. However, libzmq reports a retry immediately after every
other end of a connection or of an attempt. An end without a retry therefore means that the connection is *abandoned*,
and its owner must connect again. A connection that is only slow or full has not ended, so it is never touched.

`peers.py` decides which connections exist, and receives their events.
"""

from __future__ import annotations

import itertools
import sys
import time
from typing import Any

import zmq

from danube_raft.eintr import retry_on_eintr
from danube_raft.net import enable_keepalive
from danube_raft.node.handler import ToPeer
from danube_raft.node.transport.authenticator import connect
from danube_raft.wire import peer
from danube_raft.wire.codec import pack_view
from danube_raft.wire.credentials import PEER_PORT_LABEL, NodeKeys

MAX_SEND_QUEUE_MESSAGES = 96
"""Above the window of unacknowledged AppendEntries, so that the window fills first."""
MAX_HANDSHAKE_FRAME_BYTES = 64 << 10
"""The frame limit of a link, which receives only the handshake."""
RECONNECT_INTERVAL_MS = 20
MAX_RECONNECT_MS = 500
CONNECT_TIMEOUT_MS = 2_000
"""If a host does not react for this long, the connection counts as refused."""
LINK_TIMEOUT_MS = 5_000
"""A link is lost when the peer's host has been unreachable for this long."""
MONITOR_ID_PREFIX = b"dealer-"

_MONITORED_EVENTS = zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED | zmq.EVENT_CONNECT_RETRIED
_monitor_id_counter = itertools.count()


class Dealer:
    """A DEALER socket to a node's port. It can send once `connect_to` has set the address.

    Its events arrive on the ROUTER `event_socket`, with the routing ID `monitor_id`.
    """

    def __init__(
        self,
        event_socket: zmq.Socket[bytes],
        io_thread: int,
        keys: NodeKeys | None,
        secret_key: bytes | None,
        frame_max_bytes: int = MAX_HANDSHAKE_FRAME_BYTES,
    ) -> None:
        self.socket: zmq.Socket[bytes] = event_socket.context.socket(zmq.DEALER)
        self.socket.affinity = 1 << io_thread
        self.socket.linger = 0
        self.socket.sndhwm = MAX_SEND_QUEUE_MESSAGES
        self.socket.setsockopt(zmq.MAXMSGSIZE, frame_max_bytes)
        self.socket.setsockopt(zmq.IMMEDIATE, 1)
        configure_reconnect(self.socket)

        self._credentials = keys, PEER_PORT_LABEL, secret_key
        self._endpoints: list[str] = []
        self._unretried_count = 0
        """Ends without a retry. They are counted, because there are two connections during a cluster key rotation."""
        self._unretried_since = 0.0

        self.monitor_id = b"%s%d" % (MONITOR_ID_PREFIX, next(_monitor_id_counter))
        # ZeroMQ documents a PAIR socket for the events, but a PAIR could monitor only one socket.
        monitor_address = f"inproc://{self.monitor_id.decode()}"
        try:
            retry_on_eintr(self.socket.monitor, monitor_address, _MONITORED_EVENTS)
        except zmq.ZMQError:
            self.socket.close()
            raise
        event_socket.setsockopt(zmq.CONNECT_ROUTING_ID, self.monitor_id)
        event_socket.connect(monitor_address)

    @property
    def can_send(self) -> bool:
        """Whether there is a connection, and its queue is not full."""
        events: Any = self.socket.get(zmq.EVENTS)
        return bool(events & zmq.POLLOUT)

    @property
    def is_abandoned(self) -> bool:
        """Whether libzmq stopped reconnecting at least `MAX_RECONNECT_MS` ago."""
        if not self._unretried_count:
            return False
        if time.monotonic() < self._unretried_since + MAX_RECONNECT_MS / 1000:
            return False
        if self._unretried_count >= len(self._endpoints):
            # `can_send` proves nothing: after an error that precedes the return of `connect`, libzmq keeps the queue.
            return True
        # During a cluster key rotation, the other connection may work.
        return not self.can_send

    def record_event(self, frame: bytes) -> bool:
        """Process the first frame of an event. Returns whether it reports a retry."""
        if int.from_bytes(frame[:2], sys.byteorder) == zmq.EVENT_CONNECT_RETRIED:
            self._unretried_count = max(self._unretried_count - 1, 0)
            return True
        if not self._unretried_count:
            self._unretried_since = time.monotonic()
        self._unretried_count += 1
        return False

    def connect_to(self, ip_address: str) -> None:
        """Connect to this address, and disconnect from the previous one."""
        for endpoint in self._endpoints:
            retry_on_eintr(self.socket.disconnect, endpoint)
        self._endpoints = connect(self.socket, ip_address, *self._credentials)
        self._unretried_count = 0

    def try_send(self, message: ToPeer, *, can_chunk: bool = False) -> int:
        """Send a message. Returns its size; 0 if there is no connection, or if its queue is full."""
        packed = pack_view(peer.to_array(message.header, message.message))
        size_bytes = len(packed)
        try:
            if can_chunk and size_bytes > peer.MAX_CHUNK_BYTES:
                offsets = range(0, size_bytes, peer.MAX_CHUNK_BYTES)
                chunks = [packed[offset : offset + peer.MAX_CHUNK_BYTES] for offset in offsets]
                self.socket.send_multipart([peer.CHUNKS_MARKER, *chunks], zmq.NOBLOCK)
            else:
                self.socket.send(packed, zmq.NOBLOCK)
        except zmq.Again:
            return 0
        return size_bytes

    def close(self) -> None:
        """Close the connection and drop its queued messages."""
        if not self.socket.closed:
            # An event would block libzmq's I/O thread once the event socket is closed.
            retry_on_eintr(self.socket.monitor, None, 0)
            self.socket.close()


def configure_reconnect(socket: zmq.Socket[bytes]) -> None:
    """Configure the socket to reconnect with exponential backoff and to detect a vanished host."""
    socket.setsockopt(zmq.RECONNECT_IVL, RECONNECT_INTERVAL_MS)
    socket.setsockopt(zmq.RECONNECT_IVL_MAX, MAX_RECONNECT_MS)
    socket.setsockopt(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
    enable_keepalive(socket, LINK_TIMEOUT_MS)
