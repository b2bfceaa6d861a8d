"""A watch as a blocking iterator of events. The background thread receives them (`aio/watch_stream.py`).

Any thread may call `close`. A watch is also closed when it is garbage-collected.

An interrupt loses no event. Whole revisions are copied from the stream to a buffer in one atomic statement, and only
then removed from the stream. Events leave the buffer in the last statement before they are returned.
"""

from __future__ import annotations

import math
import queue
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from operator import length_hint
from typing import TYPE_CHECKING, Self

from danube_raft.client.core.link import ITEMS_PER_YIELD, now_ms
from danube_raft.client.core.watch_protocol import WatchedRevision, WatchOptions, WatchPosition
from danube_raft.client.record import Event
from danube_raft.client.runtime.claim import Claim, run_claimed
from danube_raft.client.runtime.claim_lock import ClaimLock
from danube_raft.client.runtime.poller import Inbox, new_inbox
from danube_raft.client.runtime.shield import ThreadFinalizer, run_shielded
from danube_raft.client.runtime.with_block import enter_block, guarded_exit
from danube_raft.client.sync.background_start import get_background_thread
from danube_raft.client.sync.pool import Pool
from danube_raft.client.value import Codec
from danube_raft.errors import Rejected

if TYPE_CHECKING:
    from danube_raft.client.aio.watch_stream import WatchStream

MAX_WAIT_MS = 3_600_000
"""A longer wait consists of several, because a queue rejects a very long timeout."""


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
        self,
        pool: Pool,
        codec: Codec,
        options: WatchOptions,
        find_start: Callable[[], WatchPosition],
        _from_revision: int | None,
    ) -> None:
        pool.check_usable()
        self._reader = _WatchReader(pool, codec, options, find_start())
        pool.check_usable()
        self._finalizer = ThreadFinalizer(self, self._reader.close)
        pool.register(self._reader)

    # ---------------------------------------------------------------- for the caller

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        while (unread_events := self._reader.next_unread(timeout_ms=None, up_to=None)) is not None:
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
        while (unread_events := self._reader.next_unread(timeout_ms, up_to)) is not None:
            # Another reader may have taken the events.
            if events := [*unread_events]:
                return events
        return []

    @property
    def revision(self) -> int:
        """The revision up to which all events have been delivered. A new watch can resume at the next revision."""
        return self._reader.delivered_revision

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        stream = self._reader.stream
        return stream is not None and stream.connected

    @property
    def closed(self) -> bool:
        """Whether the watch or its store was closed."""
        return self._reader.closed

    def close(self) -> None:
        """Close the watch, from any thread. An iteration that is waiting in another thread stops.

        In a forked process this does nothing, because the watch's resources belong to the parent process.
        """
        self._reader.close()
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
        self.last_revision = self._revision_boundaries[-1]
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
    def last_read_revision(self) -> int:
        """The last revision that has been read completely."""
        if self.first_unread() is None:
            return self.last_revision
        return self._revision_boundaries[self._first_unread_index]


class _WatchReader:
    """The part of a watch that its pool and its finalizer refer to: the stream, and the buffered events."""

    def __init__(self, pool: Pool, codec: Codec, options: WatchOptions, start: WatchPosition) -> None:
        self.stream: WatchStream | None = None
        """The first read creates it."""
        self.closed = False
        self._pool = pool
        self._codec = codec
        self._options = options
        self._start = start
        self._buffer = _EventBuffer([], start.revision - 1)
        self._lock = ClaimLock()
        """Held by the thread that reads the stream."""

    @property
    def delivered_revision(self) -> int:
        """See `Watch.revision`."""
        # The stream passes a revision only while the buffer has been read completely.
        return max(0 if self.stream is None else self.stream.passed_revision, self._buffer.last_read_revision)

    def next_unread(self, timeout_ms: int | None, up_to: int | None) -> Iterator[Event] | None:
        """Return the unread events of the next revision, or None if the wait ends without events."""
        # After a fork, the lock may be held by a thread that does not exist in the child.
        self._pool.owner.check_process()
        if self._lock.would_deadlock:
            raise Rejected("a signal handler cannot read the watch that it has interrupted")
        if self.closed:
            return None
        return self._buffer.first_unread() or run_claimed(self._receive, timeout_ms, up_to)

    def close(self) -> None:
        """See `Watch.close`."""
        if not self._pool.owner.is_forked:
            run_shielded(self._close)

    def _close(self) -> None:
        self.closed = True
        if self.stream is not None:
            self.stream.close()
        self._pool.unregister(self)

    def _receive(self, claim: Claim, timeout_ms: int | None, up_to: int | None) -> Iterator[Event] | None:
        try:
            self._lock.acquire(claim, math.inf)
            if self._buffer.first_unread() is None and (stream := self._get_stream()) is not None:
                self._refill_buffer(stream, timeout_ms, up_to)
            return None if self.closed else self._buffer.first_unread()
        finally:
            self._lock.release(claim)

    def _get_stream(self) -> WatchStream | None:
        """Return None if the watch or its client is closed."""
        try:
            background_thread = get_background_thread(self._pool)
            background_thread.check_usable()
        except Rejected:
            if not self._pool.owner.closed:
                raise
            return None
        if self.stream is None:
            self.stream = background_thread.create_watch_stream(self._options, self._start)
        # Another thread may have closed the watch before it had a stream.
        return None if self.closed else self.stream

    def _refill_buffer(self, stream: WatchStream, timeout_ms: int | None, up_to: int | None) -> None:
        # An interrupt may have left buffered revisions in the stream.
        stream.consume(self._buffer.last_revision)
        inbox: Inbox[None] = new_inbox(is_open_ended=True)
        for wait_until in stream.wait_for_revision(partial(inbox.put, None), timeout_ms, up_to):
            with suppress(queue.Empty):
                inbox.get(timeout=max(0.0, min(wait_until - now_ms(), MAX_WAIT_MS)) / 1_000)

        revisions = self._decode_batch(stream.protocol.ready_revisions)
        self._buffer = _EventBuffer(revisions, self.delivered_revision)
        stream.consume(self._buffer.last_revision)

    def _decode_batch(self, ready_revisions: deque[WatchedRevision]) -> list[list[Event]]:
        """Decode the first revisions of one frame. Reading further ahead would let the node send more."""
        revisions: list[list[Event]] = []
        event_count = 0
        # The background thread may append to the queue, so this uses no iterator.
        for index in range(len(ready_revisions)):
            _, raw_events, offset_bytes = ready_revisions[index]
            if event_count >= ITEMS_PER_YIELD or offset_bytes > ready_revisions[0].offset_bytes:
                break
            revisions.append([Event.of(fields, self._codec) for fields in raw_events])
            event_count += len(raw_events)
        return revisions
