"""The background half of a watch: it subscribes, keeps the subscription alive, and fails over.

`core/watch_protocol.py` interprets the frames and tracks the position. If the connection is lost or the node stops
responding, the watch resumes on the next endpoint, at the first revision that it has not received. It also moves if its
node lags (`watch_check.py`). Each watch fails over on its own, because a node may reject only some of them.

If the process cannot open a socket, the watch logs that and backs off. A watch that has never been served also raises
Overloaded, so that the application can stop opening watches.

The event loop appends revisions to the protocol's queue, and one *reader* at a time removes them. The reader may be
another thread, and may be interrupted anywhere, so each change that it makes is a single step.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from danube_raft.client.aio.timer import Timer
from danube_raft.client.aio.watch_check import WatchCheck
from danube_raft.client.aio.watch_connection import ConnectionLoss, WatchConnection, WatchConnections
from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS
from danube_raft.client.core.callback import get_callback_runner
from danube_raft.client.core.endpoints import CONNECT_TIMEOUT_MS
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.watch_protocol import WatchOptions, WatchPosition, WatchProtocol
from danube_raft.errors import ClusterIdMismatch, DanubeRaftError, Overloaded
from danube_raft.wire import client as wire

MAX_CONNECT_TIMEOUT_MS = 5_000
"""A connection with authentication takes four round trips."""

log = logging.getLogger("danube_raft.client")


class WatchStream:
    """One watch, which is subscribed at one node at a time, from its first read on.

    `call_in_loop` lets the reader call a function in the event loop.
    """

    def __init__(
        self,
        connections: WatchConnections,
        options: WatchOptions,
        start: WatchPosition,
        call_in_loop: Callable[[Callable[[], None]], object],
    ) -> None:
        endpoints = connections.endpoints
        self.protocol = WatchProtocol(
            connections.session, options, start.revision, start.cluster_id, now_ms(), len(endpoints.addresses)
        )
        self.passed_revision = start.revision - 1
        """The reader has found no further events up to this revision."""
        self.raises_on_shortage = False
        """Whether the watch raises Overloaded even if it has been served."""
        self.closed = False

        self._connections = connections
        self._endpoints = endpoints
        self._call_in_loop = call_in_loop
        self._timer = Timer(connections.loop)
        self._connection: WatchConnection | None = None
        self._check: WatchCheck | None = None
        self._endpoint_index = endpoints.preferred_index
        """The endpoint of the current or next subscription."""
        self._connect_timeout_ms = CONNECT_TIMEOUT_MS
        """The next connect timeout. It doubles after a timeout, to allow for a distant node or DNS server."""
        self._max_connect_timeout_ms = MAX_CONNECT_TIMEOUT_MS
        """Once the watch is served, this follows its connection, so that a dead node does not hold it for long."""

        self._is_started = False
        self._is_first_attempt = True
        self._shortages: deque[Overloaded] = deque(maxlen=1)
        """The error that the reader has yet to raise."""
        self._wakers: deque[Callable[[], object]] = deque(maxlen=1)
        """The function that ends the reader's wait."""

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        return self.protocol.has_node_replied and not self.closed

    # ---------------------------------------------------------------- for the reader

    def wait_for_revision(
        self, wake: Callable[[], object], timeout_ms: int | None, up_to: int | None
    ) -> Iterator[float]:
        """End when a revision is ready, or as the watch's `changes` does. Raises the error of a failed watch.

        The reader waits until each yielded time, or until `wake` is called.
        """
        protocol = self.protocol
        deadline = math.inf if timeout_ms is None else now_ms() + timeout_ms
        # Even with a timeout of 0, the first read gives the node time to send the events that it already has.
        first_deadline = max(deadline, now_ms() + 2 * CONNECT_TIMEOUT_MS)
        has_waited = False
        while True:
            self._wakers.append(wake)
            # These are read before the queue, because the event loop changes them after it.
            passed_revision = protocol.next_revision - 1
            error = protocol.error
            wait_until = first_deadline if self._is_first_attempt else deadline
            if self.closed or protocol.ready_revisions:
                return
            self._raise_if_failed(error)

            self.passed_revision = passed_revision
            if up_to is not None and passed_revision >= up_to:
                return
            if has_waited and now_ms() >= wait_until:
                return

            if up_to is not None:
                self._call_in_loop(self._expedite_progress)
            elif not self._is_started:
                self._call_in_loop(self.advance)
            has_waited = True
            yield wait_until

    def consume(self, revision: int) -> None:
        """Remove the ready revisions up to `revision`, so that the node may send more. Idempotent."""
        ready_revisions = self.protocol.ready_revisions
        while ready_revisions and ready_revisions[0].revision <= revision:
            ready_revisions.popleft()
        if self.protocol.is_credit_due:
            self._call_in_loop(self.advance)

    def close(self) -> None:
        """End the reader's wait, and cancel the watch at its node."""
        self.closed = True
        self._wake_reader()
        self._call_in_loop(self.advance)

    def _raise_if_failed(self, error: DanubeRaftError | None) -> None:
        if isinstance(error, ClusterIdMismatch):
            # A node of the old cluster may still serve reads, so make the next request select the cluster again.
            self._endpoints.is_cluster_selected = False
        if error is not None:
            raise error
        if self._shortages and (self.raises_on_shortage or not self.protocol.has_worked):
            with suppress(IndexError):  # the event loop has just connected
                raise self._shortages.pop()

    def _wake_reader(self) -> None:
        try:
            wake = self._wakers.pop()
        except IndexError:
            return
        wake()

    # ---------------------------------------------------------------- for the connection and its check

    def try_move(self, address: str, cluster_id: int, compaction_revision: int) -> bool:
        """See `CheckedWatch`."""
        protocol = self.protocol
        if not protocol.connected or address not in self._endpoints.addresses:
            return False
        last_revision = max(1, protocol.next_revision - 1)
        if cluster_id != protocol.cluster_id or last_revision < compaction_revision:
            return False

        self._endpoint_index = self._endpoints.addresses.index(address)
        self._leave()
        protocol.begin_move(now_ms())
        self.advance()
        return True

    def on_reply(self, reply: wire.WireReply, size_bytes: int, now: float) -> None:
        """See `Receiver`."""
        connection = self._connection
        assert connection is not None
        protocol = self.protocol
        if not protocol.has_node_replied:
            self._on_first_reply(connection, reply)
        received_bytes = protocol.received_bytes
        protocol.receive(reply, size_bytes, now, connection.link.find_new_key)
        if protocol.received_bytes > received_bytes:
            connection.events_at = now

    def on_loss(self, loss: ConnectionLoss) -> None:
        """See `Receiver`."""
        now = now_ms()
        if loss.shortage is not None:
            self._on_shortage(loss.shortage, now)
        elif self.protocol.connected:
            self.protocol.on_disconnect(now, loss.auth_failure)
            self._record_failure(loss, now)
        self.advance()

    def advance(self) -> None:
        """Do what is due, wake the reader, and set the timer."""
        self._is_started = True
        protocol = self.protocol
        now = now_ms()
        if self._connection is not None and protocol.connected:
            self._maintain(self._connection, now)

        if self.closed or protocol.error is not None or self._connections.is_closed:
            self._leave()
            self._timer.cancel()
        else:
            if self._connection is not None and not protocol.connected:
                self._leave()
                self._endpoint_index += 1
            if self._connection is None:
                self._subscribe(now)
            self._timer.set(self._next_timer_at(), self.advance)

        if protocol.has_node_replied or not protocol.connected:
            self._is_first_attempt = False
        self._wake_reader()

    # ---------------------------------------------------------------- internals

    def _expedite_progress(self) -> None:
        if not self._is_started:
            self.advance()
        self.protocol.expedite_progress_request()
        if self._connection is not None:
            self._timer.set(self._next_timer_at(), self.advance)

    def _next_timer_at(self) -> float:
        if self._connection is None:
            return self.protocol.retry_at
        return self.protocol.next_timer_at()

    def _subscribe(self, now: float) -> None:
        """Subscribe at the next endpoint, or set the time at which to try."""
        protocol = self.protocol
        if now < protocol.retry_at:
            return
        self._endpoint_index %= len(self._endpoints.addresses)
        address = self._endpoints.addresses[self._endpoint_index]
        connection = self._connections.find(address) or self._try_open(address, now)
        if connection is not None:
            self._join(connection, now)

    def _join(self, connection: WatchConnection, now: float) -> None:
        self._shortages.clear()
        self._connection = connection
        connection.watch_count += 1
        connection.send(self.protocol.subscribe(now))
        connection.route(self, self.protocol.watch_id, self.protocol.control_id)
        if not self.protocol.allows_lag:
            self._check = WatchCheck.join(self._connections, connection, self)

    def _leave(self) -> None:
        if self._check is not None:
            self._check.leave(self)
        if self._connection is not None:
            self._connection.watch_count -= 1
            self._connection.send(self.protocol.cancel())
            self._connection.leave(self)
        self._check = None
        self._connection = None

    def _try_open(self, address: str, now: float) -> WatchConnection | None:
        pacing = self._endpoints.pacing
        turn_at = pacing.take_turn(self.protocol.random, now)
        if turn_at is not None:
            self.protocol.retry_at = turn_at
            return None
        try:
            return self._connections.open(address, self._connect_timeout_ms + pacing.grace_ms(now))
        except Overloaded as error:
            self._on_shortage(error, now)
        except DanubeRaftError as error:
            self.protocol.error = error
        return None

    def _maintain(self, connection: WatchConnection, now: float) -> None:
        """Return credit, keep the subscription alive, and drop it if the node does not respond."""
        protocol = self.protocol
        protocol.slack_ms = self._endpoints.pacing.slack_ms(now)
        if connection.is_closed:
            # The cause of its loss is being diagnosed.
            protocol.extend_reply_deadline(now)
        elif protocol.has_timed_out(now):
            # The response may be waiting behind the events of other watches, or for the event loop.
            is_busy = connection.connected_at > now or connection.has_unread_replies
            protocol.extend_reply_deadline(now if is_busy else max(connection.connected_at, connection.events_at))

        if protocol.has_timed_out(now):
            connection.is_suspect = True
            protocol.on_disconnect(now)
        elif (requests := protocol.due_requests(now, self._is_node_current)) is not None:
            connection.send(requests)

    def _is_node_current(self, now: float) -> bool:
        return self._check is not None and self._check.is_node_current(now)

    def _on_first_reply(self, connection: WatchConnection, reply: wire.WireReply) -> None:
        self._endpoints.pacing.end_outage()
        self._connect_timeout_ms = CONNECT_TIMEOUT_MS
        self._max_connect_timeout_ms = min(connection.connect_duration_ms + ATTEMPT_TIMEOUT_MS, MAX_CONNECT_TIMEOUT_MS)
        is_rejected = reply[wire.REPLY_STATUS] == Overloaded.code and self.protocol.connected
        if is_rejected and wire.read_error(reply).details is None:
            # The node may allow fewer watches on a connection than the default.
            connection.max_watch_count = min(connection.max_watch_count, connection.watch_count) - 1

    def _record_failure(self, loss: ConnectionLoss, now: float) -> None:
        pacing = self._endpoints.pacing
        if loss.auth_failure:
            pacing.end_outage()
            return
        if loss.has_timed_out:
            self._connect_timeout_ms = min(2 * self._connect_timeout_ms, self._max_connect_timeout_ms)
        pacing.record_failure(self._endpoint_index, len(self._endpoints.addresses), self.protocol.random, now)
        # The jitter spreads the clients of the node over a time that grows with their number.
        self.protocol.retry_at += self.protocol.random.uniform(0, pacing.slack_ms(now))

    def _on_shortage(self, error: Overloaded, now: float) -> None:
        self.protocol.on_socket_shortage(now)
        self._shortages.append(error)
        if self._endpoints.pacing.try_log_shortage(now):
            message = f"a watch, mirror or lock of danube-raft is waiting to connect: {error.message}"
            # Logging handlers are callbacks of the application.
            get_callback_runner(self._connections.loop).schedule(partial(log.warning, message))
