"""The connections of watches, which carry no other requests.

At each node, the watches of a client's locks share one, and all its other watches share another. On a narrow link, a
lock would otherwise learn of its loss only after the backlog of every other watch.

The event loop always reads it, and passes each response to the *receiver* that has sent the request: a watch
(`watch_stream.py`) or a lag check (`watch_check.py`). Credit bounds what the node sends to each watch, so a slow
consumer delays no other. The connection closes when its last receiver leaves, and never reconnects.

The descriptors of a link are edge-triggered, so every send is followed by a receive, which re-arms them.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import NamedTuple, Protocol

import zmq

from danube_raft.client.aio.timer import Timer
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.keyring import HandshakeFailure
from danube_raft.client.core.link import Link, find_descriptor_shortage, hand_over_gil, now_ms
from danube_raft.client.core.session import ClientSession
from danube_raft.client.runtime.executor import run_blocking
from danube_raft.errors import Overloaded
from danube_raft.wire import codec
from danube_raft.wire.client import REPLY_REQUEST_ID, WireReply, unpack_replies

MAX_WATCHES = 1_000
"""The default of a node's `watches_per_connection_max`. Further watches get another connection."""
FRAME_TARGET_BYTES = 8 << 10
"""Requests share a frame up to this size, at which they are still fewer than a node accepts in one frame."""
MAX_BYTES_PER_POLL = 64 << 10
"""After this many bytes, the other tasks of the event loop run."""
CANCEL_LINGER_MS = 200
"""How long ZeroMQ tries to send the last message, which cancels the last watches at their node."""


class ConnectionLoss(NamedTuple):
    """Why a connection has ended. At most one cause is set, and none if it was refused or lost."""

    has_timed_out: bool = False
    """Whether it was neither established nor refused in time."""
    auth_failure: str = ""
    shortage: Overloaded | None = None
    """The process lacks descriptors, which says nothing about the node."""


class Receiver(Protocol):
    """A user of a connection."""

    def on_reply(self, reply: WireReply, size_bytes: int, now: float) -> None:
        """Record a response."""

    def advance(self) -> None:
        """Act on the responses that have arrived together."""

    def on_loss(self, loss: ConnectionLoss) -> None:
        """Learn that the connection has ended. Its responses were passed on before."""


class WatchConnection:
    """One link and its receivers. Requests wait until the link is connected."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        link: Link,
        connect_timeout_ms: float,
        on_close: Callable[[WatchConnection], None],
    ) -> None:
        self.link = link
        self.request_ids_by_receiver: dict[Receiver, tuple[int, ...]] = {}
        self.watch_count = 0
        self.max_watch_count = MAX_WATCHES
        self.is_suspect = False
        """Whether a request has timed out since the last response. A proxy may be dropping everything."""
        self.connected_at = math.inf
        self.connect_duration_ms = 0
        """How long it took to connect, which indicates how long another node may take."""
        self.events_at = -math.inf
        """When a watch last received events, behind which other responses may be waiting."""
        self.received_bytes = 0
        self.is_closed = False

        self._loop = loop
        self._on_close = on_close
        self._receivers_by_request_id: dict[int, Receiver] = {}
        self._unsent_requests: deque[bytes] = deque()
        self._is_poll_scheduled = False
        self._opened_at = now_ms()
        self._connect_deadline = self._opened_at + connect_timeout_ms
        self._connect_timer = Timer(loop)

        self._descriptors = link.descriptors()
        for descriptor in self._descriptors:
            loop.add_reader(descriptor, self._poll)
        self._schedule_poll()

    @property
    def accepts_watches(self) -> bool:
        """Whether another watch should use this connection instead of a new one."""
        is_full = self.watch_count >= self.max_watch_count
        return not (is_full or self.is_suspect or self.link.has_old_key)

    @property
    def has_unread_replies(self) -> bool:
        """Whether responses have arrived, for example while the application blocked the event loop."""
        # The query may consume the event of a descriptor.
        self._schedule_poll()
        return self.link.is_ready(zmq.POLLIN)

    def route(self, receiver: Receiver, *request_ids: int) -> None:
        """Pass the responses to these requests, instead of those to earlier ones, to a receiver."""
        self._remove_routes(receiver)
        self.request_ids_by_receiver[receiver] = request_ids
        self._receivers_by_request_id.update(dict.fromkeys(request_ids, receiver))

    def leave(self, receiver: Receiver) -> None:
        """Remove a receiver."""
        self._remove_routes(receiver)
        self.request_ids_by_receiver.pop(receiver, None)
        if not self.request_ids_by_receiver:
            self._close()

    def send(self, requests: bytes) -> None:
        """Send requests together with the others of this event-loop iteration."""
        self._unsent_requests.append(requests)
        self._schedule_poll()

    def fail(self, loss: ConnectionLoss) -> None:
        """Close the connection, and tell its receivers."""
        self._close()
        for receiver in list(self.request_ids_by_receiver):
            receiver.on_loss(loss)

    def _close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._connect_timer.cancel()
        for descriptor in self._descriptors:
            self._loop.remove_reader(descriptor)
        has_sent = bool(self._unsent_requests) and self.connected_at < math.inf and self._flush()
        self.link.close(CANCEL_LINGER_MS if has_sent else 0)
        self._on_close(self)

    def _remove_routes(self, receiver: Receiver) -> None:
        for request_id in self.request_ids_by_receiver.get(receiver, ()):
            del self._receivers_by_request_id[request_id]

    def _schedule_poll(self) -> None:
        if not self._is_poll_scheduled:
            self._is_poll_scheduled = True
            self._loop.call_soon(self._poll)

    def _poll(self) -> None:
        self._is_poll_scheduled = False
        if self.is_closed:
            return

        # Read this first, so that the responses that arrived before the loss are still received.
        is_lost = self.link.is_lost
        if self.connected_at == math.inf and not self._check_connected(is_lost):
            return
        is_lost = not self._flush() or is_lost
        try:
            is_drained = self._receive()
        except codec.Malformed:
            self.fail(ConnectionLoss())
            return

        if not is_drained:
            hand_over_gil()
            self._schedule_poll()
        elif is_lost:
            self.fail(ConnectionLoss())

    def _check_connected(self, is_lost: bool) -> bool:
        now = now_ms()
        if self.link.is_connected:
            self.connected_at = now
            # A blocked event loop may notice the connection long after the deadline.
            self.connect_duration_ms = round(min(now, self._connect_deadline) - self._opened_at)
            self._connect_timer.cancel()
            return True

        if is_lost:
            self._diagnose_failure()
        elif now >= self._connect_deadline:
            self.fail(ConnectionLoss(has_timed_out=True))
        else:
            self._connect_timer.set(self._connect_deadline, self._poll)
        return False

    def _flush(self) -> bool:
        """Send the queued requests. Returns False if the connection is lost."""
        while self._unsent_requests:
            frame = self._unsent_requests.popleft()
            while self._unsent_requests and len(frame) < FRAME_TARGET_BYTES:
                frame += self._unsent_requests.popleft()
            if not self.link.send(frame):
                return False
        return True

    def _receive(self) -> bool:
        """Pass on responses. Returns whether all were read."""
        receivers: dict[Receiver, None] = {}
        max_received_bytes = self.received_bytes + MAX_BYTES_PER_POLL
        try:
            while self.received_bytes < max_received_bytes and (body := self.link.receive()) is not None:
                self.received_bytes += len(body)
                self.is_suspect = False
                now = now_ms()
                for reply, size_bytes in zip(unpack_replies(body), codec.measure_stream(body), strict=True):
                    receiver = self._receivers_by_request_id.get(reply[REPLY_REQUEST_ID])
                    if receiver is not None:
                        receiver.on_reply(reply, size_bytes, now)
                        receivers[receiver] = None
        finally:
            for receiver in receivers:
                receiver.advance()
        return self.received_bytes < max_received_bytes

    def _diagnose_failure(self) -> None:
        def report(diagnosis: asyncio.Future[HandshakeFailure]) -> None:
            auth_failure = ""
            try:
                auth_failure = diagnosis.result().auth_failure
            finally:
                self.fail(ConnectionLoss(auth_failure=auth_failure))

        shortage = find_descriptor_shortage()
        diagnose_handshake = self.link.prepare_diagnosis()
        if shortage is not None or diagnose_handshake is None:
            self.fail(ConnectionLoss(shortage=shortage))
        else:
            self._close()
            run_blocking(self._loop, diagnose_handshake).add_done_callback(report)


class WatchConnections:
    """The connections of one client, either for its locks or for its other watches."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        open_link: Callable[[str], Link],
        session: ClientSession,
        endpoints: Endpoints,
    ) -> None:
        self.loop = loop
        self.session = session
        self.endpoints = endpoints
        self.move_count = 0
        """How often watches have left a slow node since the last check that had an idle connection."""
        self.is_closed = False
        self._open_link = open_link
        self._connections: list[WatchConnection] = []

    def find(self, address: str) -> WatchConnection | None:
        """Return a connection to a node that can take another watch."""
        for connection in self._connections:
            if connection.link.endpoint == address and connection.accepts_watches:
                return connection
        return None

    def open(self, address: str, timeout_ms: float) -> WatchConnection:
        """Open a connection, which needs a receiver at once. Raises Overloaded if the process cannot open a socket."""
        link = self._open_link(address)
        connection = WatchConnection(self.loop, link, timeout_ms, self._connections.remove)
        self._connections.append(connection)
        return connection

    def close(self) -> None:
        """Close all connections, and let no watch open another."""
        self.is_closed = True
        for connection in list(self._connections):
            connection.fail(ConnectionLoss())
