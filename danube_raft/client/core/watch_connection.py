"""A watch with its connection: subscribe, receive, and continue at another node.

`watch_protocol.py` decides about frames and remembers the position; this module connects it to a socket. Methods that may have
to wait are generators of `Steps`. `Watch` drives them with a thread and `AsyncWatch` with a task, so both follow the same
rules: if a connection is lost, or a node falls silent, the watch continues at the next endpoint, with the first revision
that has not arrived.

Only one driver may run the steps at a time. Any thread or task may set `closed`. It must then wake the driver, whose
steps return nothing more.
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
    """One watch, at one node after the other."""

    def __init__(self, connect: Connect, protocol: WatchProtocol, endpoints: Endpoints) -> None:
        self.revision = protocol.next_revision - 1
        self.closed = False
        self._connect_to = connect
        self._protocol = protocol
        self._endpoints = endpoints
        self._place = endpoints.place
        self._patience_ms = CONNECT_MS
        """How long the next connection may take. It doubles when that was too short: the node or its name server may be far away."""
        self._link: Link | None = None
        self._connecting_until = 0.0
        """While the link is connecting: when to give it up. Otherwise 0."""
        self._raw: deque[tuple[Any, ...]] = deque()
        """The events of the present revision that are not decoded yet."""
        self._events: deque[Event] = deque()
        """Those that are decoded, and not returned yet."""
        self._decoded = 0
        """How many were decoded since the last pause."""

    @property
    def connected(self) -> bool:
        """Whether a node serves the watch now."""
        return self._protocol.served and not self.closed

    def next_event(self) -> Steps[Event | None]:
        """The next event; None: the watch is closed."""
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

    def release(self) -> None:
        """Cancel the watch at its node and close the sockets. No steps may run any more."""
        if self._link is not None:
            sent = self._protocol.connected and self._link.send(self._protocol.cancel())
            self._link.close(CANCEL_LINGER_MS if sent else 0)
            self._link = None

    # ---------------------------------------------------------------- inside

    def _decode(self) -> Steps[None]:
        """Decode the next events of the present revision. They stay if the caller is cancelled or interrupted."""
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
                self._send_due()
                return
            if protocol.error is not None:
                if isinstance(protocol.error, ClusterIdMismatch):
                    # A node of its old cluster may still answer reads: the next request finds out which cluster to use.
                    self._endpoints.checked = False
                raise protocol.error
            # Without time to wait, the caller still gets what is there.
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
                    # The node needs a moment to send what is there.
                    until = max(deadline, now_ms() + CONNECT_MS)
            else:
                yield from self._turn(self._link, until)
                if protocol.served or not protocol.connected:
                    until = deadline

    def _connect(self, deadline: float | None) -> Steps[None]:
        """Subscribe at the next endpoint. If there is no connection in time, the next call tries the one after it.

        If the steps are abandoned meanwhile, the next ones go on with the same link. Otherwise a caller with little patience would never
        get a connection to a node that is far away.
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
        if self._protocol.connected and (lost or self._protocol.silent(now) or not self._send_due()):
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
                # It may have been a megabyte of a large revision, and the next one may be here.
                yield PAUSE

    def _send_due(self) -> bool:
        body = self._protocol.due(now_ms()) if self._link is not None and self._protocol.connected else None
        return body is None or self._link is None or self._link.send(body)


def _earlier(timer: float, deadline: float | None) -> float:
    return timer if deadline is None else min(timer, deadline)
