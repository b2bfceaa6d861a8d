"""The connection of a watch: subscribing, receiving and failing over.

`watch_protocol.py` interprets frames and tracks the position, and this module connects it to a socket. Methods that may
wait are generators of `Steps`. `Watch` drives them from a thread and `AsyncWatch` from a task, so both behave
identically: if the connection is lost or the node stops responding, the watch resumes on the next endpoint, at the
first revision that it has not received. It also moves if its node lags (`watch_check.py`).

If the process cannot open a socket, the watch logs that and backs off. A watch that has never been served also raises
Overloaded, so that the application can stop opening watches, and tries again when it is read again.

Only one I/O thread or task may run the steps at a time. Any other may set `closed`, and must then wake the I/O thread
or task, whose steps return no further events.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress

import zmq

from danube_raft.client.core.call import ATTEMPT_TIMEOUT_MS
from danube_raft.client.core.endpoints import CONNECT_TIMEOUT_MS, Endpoints
from danube_raft.client.core.link import (
    ITEMS_PER_YIELD,
    YIELD_TO_LOOP,
    Connect,
    Link,
    Steps,
    Wait,
    find_descriptor_shortage,
    now_ms,
)
from danube_raft.client.core.watch_check import WatchCheck
from danube_raft.client.core.watch_protocol import WatchProtocol
from danube_raft.client.record import Event
from danube_raft.errors import ClusterIdMismatch, Overloaded, Unauthenticated
from danube_raft.wire import codec
from danube_raft.wire.client import REPLY_REQUEST_ID, unpack_replies
from danube_raft.wire.records import WireEvent

log = logging.getLogger("danube_raft.client")

CANCEL_LINGER_MS = 200
"""How long ZeroMQ tries to send the last message, which cancels the watch at its node."""


class WatchConnection:
    """One watch, connected to one node at a time."""

    def __init__(self, connect: Connect, protocol: WatchProtocol, endpoints: Endpoints) -> None:
        self.revision = protocol.next_revision - 1
        self.closed = False
        self.wake: Callable[[], None] = lambda: None
        """Set by the owner. Ends the current or next `Wait` early, from any thread."""
        self.log_warning: Callable[[str], None] = log.warning
        """An event loop replaces this, because logging handlers are the application's callbacks."""
        self.raises_on_shortage = False
        """Whether the watch raises Overloaded even if it has been served."""
        self.lacks_socket = False
        """Whether the last attempt to connect failed because of a limit of the process."""
        self._open_link = connect
        self._protocol = protocol
        self._endpoints = endpoints
        self._check = WatchCheck(connect, protocol, endpoints)

        self._endpoint_index = endpoints.preferred_index
        """The endpoint of the next link, which follows that of the current link."""
        self._connect_timeout_ms = CONNECT_TIMEOUT_MS
        """The next connect timeout. It doubles after a timeout, to allow for a distant node or DNS server."""
        self._link: Link | None = None
        self._connect_deadline = 0.0
        """The deadline of the connection attempt in progress, or 0."""

        self._raw_events: deque[WireEvent] = deque()
        """The undecoded events of the current revision."""
        self._events: deque[Event] = deque()
        """The events that are decoded but not yet returned."""
        self._events_since_loop_yield = 0
        """The number of events decoded since the last yield."""

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        return self._protocol.has_node_replied and not self.closed

    def next_event(self) -> Steps[Event | None]:
        """Return the next event, or None if the watch is closed."""
        if not self._events:
            if not self._raw_events:
                yield from self._receive_revision(None)
            yield from self._decode_batch()
        if not self._events:
            return None
        event = self._events.popleft()
        if not self._events and not self._raw_events:
            self.revision = event.revision
        return event

    def changes(self, timeout_ms: int | None, up_to: int | None) -> Steps[list[Event]]:
        """See `AsyncWatch.changes`."""
        deadline = None if timeout_ms is None else now_ms() + timeout_ms
        # If an iteration has stopped inside a revision, the rest of that revision comes first.
        if not self._events and not self._raw_events:
            yield from self._receive_revision(deadline, up_to)
        while self._raw_events:
            if self.closed:
                return []
            yield from self._decode_batch()

        events = list(self._events)
        self._events.clear()
        if events:
            self.revision = events[-1].revision
        return events

    def pop_ready_revisions(self) -> list[list[Event]]:
        """Return the next complete revisions without waiting, up to ITEMS_PER_YIELD events. Call only after `changes`.

        This stops before a revision that carries credit, so reading ahead does not let the node send more.
        """
        protocol = self._protocol
        remaining_event_limit = ITEMS_PER_YIELD
        revisions: list[list[Event]] = []
        while protocol.ready_revisions:
            upcoming = protocol.ready_revisions[0]
            if upcoming.credit or len(upcoming.raw_events) > remaining_event_limit:
                break
            self.revision, raw_events, _ = protocol.pop_revision()
            revisions.append([Event.of(fields, protocol.codec) for fields in raw_events])
            remaining_event_limit -= len(raw_events)
        return revisions

    def send_due_requests(self) -> bool:
        """Send the credit and keep-alive requests that are due. Returns False if the connection is lost."""
        if self._link is None or not self._protocol.connected:
            return True
        body = self._protocol.due_requests(now_ms(), self._check.is_node_current)
        return body is None or self._link.send(body)

    def release(self) -> None:
        """Cancel the watch at its node and close the sockets. No steps may run any more."""
        self._check.stop()
        if self._link is not None:
            is_cancel_sent = False
            # The client may be closing while another thread garbage-collects the watch.
            with suppress(zmq.ContextTerminated):
                is_cancel_sent = self._protocol.connected and self._link.send(self._protocol.cancel())
            self._link.close(CANCEL_LINGER_MS if is_cancel_sent else 0)
            self._link = None

    def stop_checks(self) -> None:
        """Leave the checks to the other watches. Unlike `release`, this is safe after an interrupt."""
        self._check.stop()

    def rewind(self, revision: int) -> None:
        """Resume after `revision` on a new link, because an interrupt has stopped the steps between two yields.

        The caller must close the links.
        """
        self._link = None
        self._connect_deadline = 0.0
        self._endpoint_index = self._endpoints.preferred_index
        self._raw_events.clear()
        self._events.clear()
        self._protocol.rewind(revision)
        self.revision = revision

    # ---------------------------------------------------------------- internals

    def _decode_batch(self) -> Steps[None]:
        """Decode the next batch of the current revision. The events survive cancellation."""
        if self._events_since_loop_yield >= ITEMS_PER_YIELD:
            self._events_since_loop_yield = 0
            yield YIELD_TO_LOOP
        event_count = 0 if self.closed else min(ITEMS_PER_YIELD, len(self._raw_events))
        self._events_since_loop_yield += event_count
        for _ in range(event_count):
            self._events.append(Event.of(self._raw_events[0], self._protocol.codec))
            self._raw_events.popleft()

    def _receive_revision(self, deadline: float | None, up_to: int | None = None) -> Steps[None]:
        """Wait for the next complete revision, at most until `deadline` or until the watch has passed `up_to`."""
        protocol = self._protocol
        effective_deadline = deadline
        has_polled = False
        while not self.closed:
            if protocol.ready_revisions:
                self._raw_events.extend(protocol.pop_revision().raw_events)
                self.send_due_requests()
                return
            if protocol.error is not None:
                if isinstance(protocol.error, ClusterIdMismatch):
                    # A node of the old cluster may still serve reads, so make the next request select the cluster
                    # again.
                    self._endpoints.is_cluster_selected = False
                raise protocol.error

            # Even with a timeout of 0, the caller receives the events that are already available.
            if has_polled and effective_deadline is not None and now_ms() >= effective_deadline:
                break
            has_polled = True
            self.revision = max(self.revision, protocol.next_revision - 1)
            if up_to is not None:
                if self.revision >= up_to:
                    break
                protocol.expedite_progress_request()

            if self._link is None or not protocol.connected:
                yield from self._connect(deadline)
                if deadline is not None and protocol.connected:
                    # Give the node time to send the events that it already has.
                    effective_deadline = max(deadline, now_ms() + CONNECT_TIMEOUT_MS)
            else:
                yield from self._poll_link(self._link, effective_deadline)
                if protocol.has_node_replied or not protocol.connected:
                    effective_deadline = deadline

    def _connect(self, deadline: float | None) -> Steps[None]:
        """Subscribe at the next endpoint. If connecting times out, the next call tries the endpoint after it.

        If the steps are abandoned while connecting, the next steps reuse the link. Otherwise a caller with a short
        timeout could never connect to a distant node.
        """
        if not self._connect_deadline:
            self._close_link()
        protocol = self._protocol
        pacing = self._endpoints.pacing
        if self._link is None:
            now = now_ms()
            retry_at = protocol.retry_at if now < protocol.retry_at else pacing.take_turn(protocol.random, now)
            if retry_at is not None:
                yield Wait(_cap_at_deadline(retry_at, deadline))
                return
            addresses = self._endpoints.addresses
            try:
                self._link = self._open_link(addresses[self._endpoint_index % len(addresses)])
            except Overloaded as error:
                self._on_socket_shortage(error)
                if protocol.has_worked:
                    return
                raise
            self._endpoint_index = (self._endpoint_index + 1) % len(addresses)
            self._connect_deadline = now_ms() + self._connect_timeout_ms + pacing.grace_ms(now)

        link = self._link
        connect_deadline = self._connect_deadline
        while not (self.closed or link.is_connected or link.is_lost) and now_ms() < connect_deadline:
            yield Wait(connect_deadline, link, zmq.POLLOUT)
        self._connect_deadline = 0.0
        if self.closed:
            return

        self.lacks_socket = False
        if link.is_connected:
            pacing.end_outage()
            self._connect_timeout_ms = CONNECT_TIMEOUT_MS
        elif not link.is_lost:
            self._connect_timeout_ms = min(2 * self._connect_timeout_ms, ATTEMPT_TIMEOUT_MS)
        elif (shortage := find_descriptor_shortage()) is not None:
            self._close_link()
            self._on_socket_shortage(shortage)
            return

        self._check.restart(link.endpoint, now_ms())
        is_subscribed = link.is_connected and link.send(protocol.subscribe(now_ms()))
        if not is_subscribed:
            yield from self._on_connect_failure(link)

    def _on_socket_shortage(self, error: Overloaded) -> None:
        now = now_ms()
        self.lacks_socket = True
        self._protocol.on_socket_shortage(now)
        if self._endpoints.pacing.try_log_shortage(now):
            self.log_warning(f"a watch, mirror or lock of danube-raft is waiting to connect: {error.message}")
        if self.raises_on_shortage:
            raise error

    def _on_connect_failure(self, link: Link) -> Steps[None]:
        auth_failure = ""
        diagnose_handshake = link.prepare_diagnosis()
        if diagnose_handshake:
            handshake_failure = yield diagnose_handshake
            auth_failure = handshake_failure.auth_failure

        self._protocol.on_disconnect(now_ms(), auth_failure)
        if auth_failure:
            self._endpoints.pacing.end_outage()
        else:
            self._record_failure(now_ms())
        self._close_link()

    def _record_failure(self, now: float) -> None:
        """Count a failed link. The jitter spreads the clients of its node over a time that grows with their number."""
        protocol = self._protocol
        pacing = self._endpoints.pacing
        endpoint_count = len(self._endpoints.addresses)
        failed_index = (self._endpoint_index - 1) % endpoint_count
        pacing.record_failure(failed_index, endpoint_count, protocol.random, now)
        protocol.retry_at += protocol.random.uniform(0, pacing.slack_ms(now))

    def _close_link(self) -> None:
        """Call this before the backoff, because ZeroMQ releases the link's descriptors asynchronously."""
        self._check.stop()
        if self._link is not None:
            self._link.close()
            self._link = None

    def _poll_link(self, link: Link, deadline: float | None) -> Steps[None]:
        try:
            wake_at = min(self._protocol.next_timer_at(), self._check.begin_wait(self.wake, now_ms()))
            yield Wait(_cap_at_deadline(wake_at, deadline), link)
        finally:
            self._check.end_wait()

        is_lost = link.is_lost
        yield from self._drain_link(link)

        now = now_ms()
        self._protocol.slack_ms = self._endpoints.pacing.slack_ms(now)
        if self._protocol.connected and (is_lost or self._protocol.has_timed_out(now) or not self.send_due_requests()):
            self._protocol.on_disconnect(now)
            if is_lost:
                self._record_failure(now)

        if self._check.is_due(now) and self._protocol.connected and not link.is_ready(zmq.POLLIN):
            if (faster_address := self._check.try_follow(now)) is not None:
                self._follow(faster_address, now)
            elif (faster_link := self._check.advance(link, now)) is not None:
                self._move(link, faster_link, now)
        if not self._protocol.connected:
            self._close_link()

    def _follow(self, faster_address: str, now: float) -> None:
        """Make the watch reconnect to a node that has just responded, and that many watches now connect to."""
        addresses = self._endpoints.addresses
        if faster_address in addresses:
            self._endpoint_index = addresses.index(faster_address)
            self._connect_timeout_ms = ATTEMPT_TIMEOUT_MS
            self._protocol.begin_move(now)

    def _move(self, slow_link: Link, faster_link: Link, now: float) -> None:
        """Resume on another link. Requests leave the slow node too, because a session read there may be outdated."""
        self._link = faster_link
        slow_link.close()
        for index, address in enumerate(self._endpoints.addresses):
            if address == slow_link.endpoint:
                self._endpoints.deprioritize(index)
            elif address == faster_link.endpoint:
                self._endpoint_index = index + 1
        if not faster_link.send(self._protocol.subscribe(now)):
            self._protocol.on_disconnect(now)

    def _drain_link(self, link: Link) -> Steps[None]:
        """Receive messages until a revision is complete."""
        protocol = self._protocol
        while not protocol.ready_revisions and protocol.connected and protocol.error is None:
            body = link.receive()
            if body is None:
                return

            unaccounted_frame_bytes = len(body)
            try:
                for reply in unpack_replies(body):
                    if reply[REPLY_REQUEST_ID] == self._check.request_id:
                        self._check.on_reply(reply, now_ms())
                    elif reply[REPLY_REQUEST_ID] == self._check.heartbeat_request_id:
                        self._check.on_heartbeat(reply, now_ms())
                    unaccounted_frame_bytes = protocol.receive(reply, unaccounted_frame_bytes, now_ms())
            except codec.Malformed:
                protocol.on_disconnect(now_ms())
            if isinstance(protocol.error, Unauthenticated) and link.find_new_key():
                protocol.on_new_key(now_ms())

            if not protocol.ready_revisions:
                # The frame may have been one megabyte of a large revision, with more frames already waiting.
                yield YIELD_TO_LOOP


def _cap_at_deadline(timer_at: float, deadline: float | None) -> float:
    return timer_at if deadline is None else min(timer_at, deadline)
