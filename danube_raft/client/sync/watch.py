"""A watch as a blocking iterator of events. `core/watch_connection.py` handles the socket.

The iterating thread does the I/O. Any thread may call `close`, which writes to a pipe that the waiting thread also
polls, and closes the sockets once that thread has stopped using them. The sockets are also closed when the watch is
garbage-collected.

An interrupt loses no event. Whole revisions move from the connection to a buffer in one atomic statement, and events
leave the buffer in the last statement before they are returned. If an interrupt has left the connection half updated,
the next read subscribes again after the last buffered revision.
"""

from __future__ import annotations

import math
import os
import queue
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from operator import length_hint
from typing import NamedTuple, Self

import zmq

from danube_raft.client.core.link import (
    YIELD_TO_LOOP,
    Connect,
    Connector,
    Link,
    Steps,
    Wait,
    is_descriptor_shortage,
    now_ms,
    poll_timeout_ms,
)
from danube_raft.client.core.watch_connection import WatchConnection
from danube_raft.client.record import Event
from danube_raft.client.runtime.claim import Claim, run_claimed
from danube_raft.client.runtime.claim_lock import ClaimLock
from danube_raft.client.runtime.poller import new_inbox, new_poller
from danube_raft.client.runtime.shield import ThreadFinalizer, can_wait_for_thread, run_shielded
from danube_raft.client.runtime.with_block import enter_block, guarded_exit
from danube_raft.client.sync.pool import Pool
from danube_raft.client.sync.wake_pipe import WakePipe
from danube_raft.errors import Rejected

KEEP_ALIVE_CHECK_INTERVAL_MS = 100
"""While a slow consumer reads buffered events, the watch checks this often whether a keep-alive request is due."""
MAX_WAIT_WITHOUT_PIPE_MS = 100
"""A watch that has no descriptors for its wake pipe checks this often whether it is closed."""


class Watch:
    """An iterator of events in revision order, without gaps or duplicates.

    Create a watch with `MetadataStore.watch` or `list_and_watch`, and iterate over it or call `changes`. Its start
    revision is fixed when it is created, but it connects to a node only on the first read, and then receives the
    earlier events from the history. Until then, it does not appear in any node's statistics. It reconnects
    automatically, and runs until it is closed or garbage-collected.

    Only one thread reads at a time, and other readers wait. A signal handler that interrupts a read may close the
    watch, but gets `Rejected` if it tries to read it.

    Raises:
        Compacted: The next revision has been compacted. `details` is the compaction revision.
        ClusterIdMismatch: The endpoints now belong to a different cluster.
        Overloaded: The process has no descriptors for the watch's first connection. The next read tries again.
    """

    def __init__(
        self, pool: Pool, open_connection: Callable[[Connect, int | None], WatchConnection], from_revision: int | None
    ) -> None:
        pool.check_usable()
        connector = pool.new_connector()
        self._connection = open_connection(connector, from_revision)
        self._receiver = _WatchEventReceiver(pool, self._connection, connector)
        pool.check_usable()
        self._finalizer = ThreadFinalizer(self, self._receiver.close)
        pool.register(self._receiver, uses_context=True)

    # ---------------------------------------------------------------- for the caller

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while (unread_events := self._receiver.next_unread(timeout_ms=None, up_to=None)) is not None:
            # Unlike a call of `next`, a `for` statement is not followed by a check for signals.
            for event in unread_events:
                return event
        raise StopIteration

    def changes(self, timeout_ms: int | None = None, up_to: int | None = None) -> list[Event]:
        """Wait for the next revision with matching events, and return all of its events.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            up_to: Stop waiting once all events up to this revision are known to have been delivered.

        Returns:
            The events, or an empty list if the wait stopped or the watch is closed.
        """
        while (unread_events := self._receiver.next_unread(timeout_ms, up_to)) is not None:
            # Another reader may have taken the events.
            if events := [*unread_events]:
                return events
        return []

    @property
    def revision(self) -> int:
        """The revision up to which all events have been delivered. A new watch can resume at the next revision."""
        return self._receiver.delivered_revision

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        return self._connection.connected

    @property
    def closed(self) -> bool:
        """Whether the watch or its store was closed."""
        return self._connection.closed

    def close(self) -> None:
        """Close the watch, from any thread. An iteration that is waiting in another thread stops.

        In a forked process this does nothing, because the watch's resources belong to the parent process.
        """
        self._receiver.close()
        self._finalizer.cancel()

    def __enter__(self) -> Self:
        enter_block(self, self.close)
        return self

    @guarded_exit
    def __exit__(self, *_: object) -> None:
        self.close()


class _EventBuffer:
    """The events of consecutive revisions, which readers take without a lock.

    `base_revision` is the revision before them.
    """

    def __init__(self, revisions: list[list[Event]], base_revision: int) -> None:
        self._unread_events_by_revision = [iter(deque(events)) for events in revisions]
        self._revision_boundaries = [base_revision, *[events[0].revision for events in revisions]]
        self._first_unread_index = 0
        """All revisions before this index have been read."""

    def first_unread(self) -> Iterator[Event] | None:
        """Return the unread events of the first revision that has any."""
        index = self._first_unread_index
        while index < len(self._unread_events_by_revision):
            if length_hint(self._unread_events_by_revision[index]):
                return self._unread_events_by_revision[index]
            index += 1
            self._first_unread_index = index
        return None

    @property
    def last_read_revision(self) -> int | None:
        """The last revision that has been read completely, or None if the buffer is empty."""
        return None if self.first_unread() is None else self._revision_boundaries[self._first_unread_index]


class _CachedPoller(NamedTuple):
    """The poller of the last wait, which the next wait reuses if it has the same link, flags and pipe."""

    link: Link | None
    flags: int
    wake_fd: int | None
    poller: zmq.Poller


class _WatchEventReceiver:
    """The part of a watch that its pool and its finalizer refer to: the connection, and the buffered events."""

    def __init__(self, pool: Pool, connection: WatchConnection, connector: Connector) -> None:
        self._buffer = _EventBuffer([], connection.revision)
        self._buffered_revision = connection.revision
        """All events up to this revision have entered the buffer."""
        self._next_keep_alive_check_at = 0.0
        self._pool = pool
        self._connection = connection
        self._connector = connector
        self._needs_resubscribe = False
        """Set while the connection's steps run, and still set if an exception has stopped them."""
        self._lock = ClaimLock()
        """Held by the thread that uses the connection."""
        self._wake_pipe = WakePipe()
        """Becomes readable when the watch is closed, or another watch wakes it. The first read opens it."""
        connection.wake = partial(run_shielded, self._wake_pipe.wake)
        self._poller: _CachedPoller | None = None

    @property
    def delivered_revision(self) -> int:
        """See `Watch.revision`."""
        # One statement, because an old buffer with the revision of a newer one would report unread events as delivered.
        buffer, buffered_revision = self._buffer, self._buffered_revision
        last_read_revision = buffer.last_read_revision
        return buffered_revision if last_read_revision is None else last_read_revision

    def next_unread(self, timeout_ms: int | None, up_to: int | None) -> Iterator[Event] | None:
        """Return the unread events of the next revision, or None if the wait ends without events."""
        # After a fork, the lock may be held by a thread that does not exist in the child.
        self._pool.owner.check_process()
        if self._lock.would_deadlock:
            raise Rejected("a signal handler cannot read the watch that it has interrupted")
        if self._connection.closed:
            return None

        if now_ms() < self._next_keep_alive_check_at:
            unread_events = self._buffer.first_unread()
            if unread_events is not None:
                return unread_events
        return run_claimed(self._receive, timeout_ms, up_to)

    def close(self) -> None:
        """See `Watch.close`."""
        if not self._pool.owner.is_forked:
            should_wait = not self._lock.is_held_by_caller and can_wait_for_thread()
            run_shielded(run_claimed, self._close, should_wait)

    def _close(self, claim: Claim, should_wait: bool) -> None:
        self._connection.closed = True
        self._wake_pipe.wake()
        # If a signal handler has interrupted the reader, the reader closes the watch again when it continues.
        if not self._lock.acquire(claim, math.inf if should_wait else 0):
            return

        if not self._needs_resubscribe:
            self._needs_resubscribe = True
            self._connection.release()
        self._connector.close_links()
        self._connection.stop_checks()
        self._wake_pipe.close()
        self._lock.release(claim)
        self._pool.unregister(self)

    def _receive(self, claim: Claim, timeout_ms: int | None, up_to: int | None) -> Iterator[Event] | None:
        try:
            self._lock.acquire(claim, math.inf)
            # If descriptors are scarce, the connection comes first.
            if self._wake_pipe.read_end is None and not self._connection.lacks_socket:
                run_shielded(self._try_open_wake_pipe)
            if self._connection.closed:
                return None

            if self._buffer.first_unread() is None:
                self._refill_buffer(timeout_ms, up_to)
            elif not self._needs_resubscribe:
                self._needs_resubscribe = True
                self._connection.send_due_requests()
                self._needs_resubscribe = False
            self._next_keep_alive_check_at = now_ms() + KEEP_ALIVE_CHECK_INTERVAL_MS
            return self._buffer.first_unread()
        finally:
            self._lock.release(claim)
            if self._connection.closed:
                self.close()

    def _try_open_wake_pipe(self) -> None:
        try:
            self._wake_pipe.open()
        except OSError as error:
            if not is_descriptor_shortage(error):
                raise

    def _refill_buffer(self, timeout_ms: int | None, up_to: int | None) -> None:
        connection = self._connection
        if self._needs_resubscribe:
            self._connector.close_links()
            connection.rewind(self._buffered_revision)

        self._needs_resubscribe = True
        events = self._run_io_generator(connection.changes(timeout_ms, up_to))
        revisions = [events, *connection.pop_ready_revisions()] if events else []
        buffer = _EventBuffer(revisions, self._buffered_revision)

        # One statement, because an interrupt between these stores would repeat or skip the buffer's events.
        self._buffer, self._buffered_revision, self._needs_resubscribe = buffer, connection.revision, False

    def _run_io_generator(self, steps: Steps[list[Event]]) -> list[Event]:
        try:
            io_request = next(steps)
            while True:
                if not isinstance(io_request, Wait):
                    io_request = steps.send(run_shielded(io_request))
                    continue

                # Threads are scheduled preemptively, so there is no need to pause.
                if io_request is not YIELD_TO_LOOP:
                    # The steps may be abandoned at a yield, so an interrupt during the wait keeps the connection.
                    # The flag comes last, because subscribing again is safe at either revision.
                    self._buffered_revision = self._connection.revision
                    self._needs_resubscribe = False
                    self._wait(io_request)
                    self._needs_resubscribe = True
                io_request = next(steps)
        except StopIteration as stop:
            events: list[Event] = stop.value
            return events
        finally:
            steps.close()

    def _wait(self, wait_request: Wait) -> None:
        timeout_ms = poll_timeout_ms(wait_request.deadline - now_ms())
        wake_fd = self._wake_pipe.read_end
        if wake_fd is None:
            timeout_ms = min(timeout_ms, MAX_WAIT_WITHOUT_PIPE_MS)
            if wait_request.link is None:
                # Without sockets, a poller would return at once.
                with suppress(queue.Empty):
                    new_inbox(is_open_ended=True).get(timeout=timeout_ms / 1000)
                return

        cached_poller = self._poller
        if (
            cached_poller is None
            or cached_poller.link is not wait_request.link
            or cached_poller.flags != wait_request.flags
            or cached_poller.wake_fd != wake_fd
        ):
            poller = new_poller(is_open_ended=True)
            if wake_fd is not None:
                poller.register(wake_fd, zmq.POLLIN)
            if wait_request.link is not None:
                poller.register(wait_request.link.monitor, zmq.POLLIN)
                poller.register(wait_request.link.socket, wait_request.flags)
            cached_poller = _CachedPoller(wait_request.link, wait_request.flags, wake_fd, poller)
            self._poller = cached_poller

        for source, _ in cached_poller.poller.poll(timeout_ms):
            # The steps read `closed` before each wait, so the pipe need not stay readable.
            if isinstance(source, int):
                os.read(source, 4_096)
