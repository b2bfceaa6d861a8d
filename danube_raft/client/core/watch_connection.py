"""The connection of a watch: subscribing, receiving and failing over.

`watch_protocol.py` interprets frames and tracks the position, and this module connects it to a socket. Methods that may
wait are generators of `Steps`. `Watch` drives them from a thread and `AsyncWatch` from a task, so both behave
identically: if the connection is lost or the node stops responding, the watch resumes on the next endpoint, at the
first revision that it has not received.

Only one driver may run the steps at a time. Any thread or task may set `closed`, and must then wake the driver, whose
steps return no further events.
"""

from __future__ import annotations

from collections import deque
from typing import Any

import zmq

from danube_raft.client.core.call import ATTEMPT_MS
from danube_raft.client.core.endpoints import CONNECT_MS, Endpoints
from danube_raft.client.core.link import AT_ONCE, PAUSE, Connect, Link, Steps, Wait, now_ms
from danube_raft.client.core.watch_protocol import WatchProtocol
from danube_raft.client.record import Event
from danube_raft.errors import ClusterIdMismatch
from danube_raft.wire import codec
from danube_raft.wire.client import unpack_replies

CANCEL_LINGER_MS = 200
"""How long ZeroMQ tries to send the last message, which cancels the watch at its node."""


class WatchConnection:
    """One watch, connected to one node at a time."""

    def __init__(self, connect: Connect, protocol: WatchProtocol, endpoints: Endpoints) -> None:
        self.revision = protocol.next_revision - 1
        self.closed = False
        self._connect_to = connect
        self._protocol = protocol
        self._endpoints = endpoints
        self._place = endpoints.place
        self._patience_ms = CONNECT_MS
        """The next connect timeout. It doubles after a timeout, to allow for a distant node or DNS server."""
        self._link: Link | None = None
        self._connecting_until = 0.0
        """The deadline of the connection attempt in progress, or 0."""
        self._raw: deque[tuple[Any, ...]] = deque()
        """The undecoded events of the current revision."""
        self._events: deque[Event] = deque()
        """The events that are decoded but not yet returned."""
        self._decoded = 0
        """The number of events decoded since the last yield."""

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        return self._protocol.served and not self.closed

    def next_event(self) -> Steps[Event | None]:
        """Return the next event, or None if the watch is closed."""
        if not self._events:
            if not self._raw:
                yield from self._next_revision(None)
            yield from self._decode()
        if not self._events:
            return None
        event = self._events.popleft()
        if not self._events and not self._raw:
            self.revision = event.revision
        return event

    def changes(self, timeout_ms: int | None, up_to: int | None) -> Steps[list[Event]]:
        """See `AsyncWatch.changes`."""
        deadline = None if timeout_ms is None else now_ms() + timeout_ms
        # If an iteration has stopped inside a revision, the rest of that revision comes first.
        if not self._events and not self._raw:
            yield from self._next_revision(deadline, up_to)
        while self._raw:
            if self.closed:
                return []
            yield from self._decode()
        events = list(self._events)
        self._events.clear()
        if events:
            self.revision = events[-1].revision
        return events

    def take_ready(self) -> list[list[Event]]:
        """Return the next complete revisions without waiting, up to AT_ONCE events. Call only after `changes`.

        This stops before a revision that carries credit, so reading ahead does not let the node send more.
        """
        protocol, room = self._protocol, AT_ONCE
        revisions: list[list[Event]] = []
        while protocol.ready and not protocol.ready[0].credit and len(protocol.ready[0].raw) <= room:
            self.revision, raw, _ = protocol.take()
            revisions.append([Event.of(fields, protocol.codec) for fields in raw])
            room -= len(raw)
        return revisions

    def send_due(self) -> bool:
        """Send the credit and keep-alive requests that are due. Returns False if the connection is lost."""
        body = self._protocol.due(now_ms()) if self._link is not None and self._protocol.connected else None
        return body is None or self._link is None or self._link.send(body)

    def release(self) -> None:
        """Cancel the watch at its node and close the sockets. No steps may run any more."""
        if self._link is not None:
            sent = self._protocol.connected and self._link.send(self._protocol.cancel())
            self._link.close(CANCEL_LINGER_MS if sent else 0)
            self._link = None

    def rewind(self, revision: int) -> None:
        """Resume after `revision` on a new link, because an interrupt has stopped the steps between two yields.

        The caller must close the links.
        """
        self._link, self._connecting_until, self._place = None, 0.0, self._endpoints.place
        self._raw.clear()
        self._events.clear()
        self._protocol.rewind(revision)
        self.revision = revision

    # ---------------------------------------------------------------- internals

    def _decode(self) -> Steps[None]:
        """Decode the next batch of the current revision. The events survive cancellation."""
        if self._decoded >= AT_ONCE:
            self._decoded = 0
            yield PAUSE
        count = 0 if self.closed else min(AT_ONCE, len(self._raw))
        self._decoded += count
        for _ in range(count):
            self._events.append(Event.of(self._raw[0], self._protocol.codec))
            self._raw.popleft()

    def _next_revision(self, deadline: float | None, up_to: int | None = None) -> Steps[None]:
        protocol, until, has_looked = self._protocol, deadline, False
        while not self.closed:
            if protocol.ready:
                self._raw.extend(protocol.take().raw)
                self.send_due()
                return
            if protocol.error is not None:
                if isinstance(protocol.error, ClusterIdMismatch):
                    # A node of the old cluster may still serve reads, so make the next request select the cluster
                    # again.
                    self._endpoints.checked = False
                raise protocol.error
            # Even with a timeout of 0, the caller receives the events that are already available.
            if has_looked and until is not None and now_ms() >= until:
                break
            has_looked = True
            self.revision = max(self.revision, protocol.next_revision - 1)
            if up_to is not None:
                if self.revision >= up_to:
                    break
                protocol.hurry()
            if self._link is None or not protocol.connected:
                yield from self._connect(deadline)
                if deadline is not None and protocol.connected:
                    # Give the node time to send the events that it already has.
                    until = max(deadline, now_ms() + CONNECT_MS)
            else:
                yield from self._turn(self._link, until)
                if protocol.served or not protocol.connected:
                    until = deadline

    def _connect(self, deadline: float | None) -> Steps[None]:
        """Subscribe at the next endpoint. If connecting times out, the next call tries the endpoint after it.

        If the steps are abandoned while connecting, the next steps reuse the link. Otherwise a caller with a short
        timeout could never connect to a distant node.
        """
        if self._link is not None and not self._connecting_until:
            self._link.close()
            self._link = None
        if self._link is None:
            if now_ms() < self._protocol.retry_at:
                yield Wait(_earlier(self._protocol.retry_at, deadline))
                return
            names = self._endpoints.names
            self._link = self._connect_to(names[self._place % len(names)])
            self._place = (self._place + 1) % len(names)
            self._connecting_until = now_ms() + self._patience_ms
        link, until = self._link, self._connecting_until
        while not (self.closed or link.connected or link.lost) and now_ms() < until:
            yield Wait(until, link, zmq.POLLOUT)
        self._connecting_until = 0.0
        if self.closed:
            return
        if link.connected:
            self._patience_ms = CONNECT_MS
        elif not link.lost:
            self._patience_ms = min(2 * self._patience_ms, ATTEMPT_MS)
        if not link.connected or not link.send(self._protocol.subscribe(now_ms())):
            inquiry = link.inquiry()
            refusal = (yield inquiry) if inquiry else ""
            self._protocol.lost(now_ms(), refusal)

    def _turn(self, link: Link, deadline: float | None) -> Steps[None]:
        yield Wait(_earlier(self._protocol.next_timer(), deadline), link)
        lost = link.lost
        yield from self._drain(link)
        now = now_ms()
        if self._protocol.connected and (lost or self._protocol.silent(now) or not self.send_due()):
            self._protocol.lost(now)

    def _drain(self, link: Link) -> Steps[None]:
        """Receive messages until a revision is complete."""
        protocol = self._protocol
        while not protocol.ready and protocol.connected and protocol.error is None:
            body = link.receive()
            if body is None:
                return
            size = len(body)
            try:
                for reply in unpack_replies(body):
                    size = protocol.receive(reply, size, now_ms())
            except codec.Malformed:
                protocol.lost(now_ms())
            if not protocol.ready:
                # The frame may have been one megabyte of a large revision, with more frames already waiting.
                yield PAUSE


def _earlier(timer: float, deadline: float | None) -> float:
    return timer if deadline is None else min(timer, deadline)
