"""A watch as a blocking iterator of events. `core/watch_connection.py` handles the socket.

The iterating thread does the I/O. Any thread may call `close`, which writes to a pipe that the waiting thread also
polls, and closes the sockets once that thread has stopped using them. The sockets are also closed when the watch is
garbage-collected.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Self, TypeVar
from weakref import finalize

import zmq

from danube_raft.client.core.link import PAUSE, Link, Steps, Wait, now_ms, whole_ms
from danube_raft.client.core.poller import new_poller
from danube_raft.client.core.watch_connection import WatchConnection
from danube_raft.client.record import Event
from danube_raft.client.sync.pool import Pool
from danube_raft.errors import Rejected

T = TypeVar("T")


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
    """

    def __init__(
        self, pool: Pool, begin: Callable[[int | None], WatchConnection], from_revision: int | None
    ) -> None:
        self._pool = pool
        self._inside = False
        self._release_later = False
        self._lock = threading.RLock()
        self._closing = threading.Lock()
        """Taken by the first `close`, and never released."""
        self._connection = begin(from_revision)
        wake, self._wake = os.pipe()
        pool.hold()
        self._waiter = _Waiter(wake)
        self._release = finalize(self, _release, pool, self._connection, (wake, self._wake))
        # At interpreter exit, other threads may still be waiting in their watches.
        self._release.atexit = False
        pool.opened(self)

    # ---------------------------------------------------------------- for the caller

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event = self._run(self._connection.next_event())
        if event is None:
            raise StopIteration
        return event

    def changes(self, timeout_ms: int | None = None, up_to: int | None = None) -> list[Event]:
        """Wait for the next revision with matching events, and return all of its events.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            up_to: Stop waiting once all events up to this revision are known to have been delivered.

        Returns:
            The events, or an empty list if the wait stopped or the watch is closed.
        """
        return self._run(self._connection.changes(timeout_ms, up_to))

    @property
    def revision(self) -> int:
        """The revision up to which all events have been delivered. A new watch can resume at the next revision."""
        return self._connection.revision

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
        if self._pool.owner.forked or not self._closing.acquire(blocking=False):
            return
        self._connection.closed = True
        os.write(self._wake, b"x")
        self._pool.ended(self)
        with self._lock:
            if self._inside:
                # A signal handler has interrupted the waiting thread, which is still using the sockets.
                self._release_later = True
            else:
                self._release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---------------------------------------------------------------- internals

    def _run(self, steps: Steps[T]) -> T:
        # After a fork, the lock may be held by a thread that does not exist in the child.
        self._pool.owner.check_process()
        with self._lock:
            if self._inside:
                raise Rejected("a signal handler cannot read the watch that it has interrupted")
            self._inside = True
            try:
                return self._waiter.run(steps)
            finally:
                self._inside = False
                if self._release_later:
                    self._release()


def _release(pool: Pool, connection: WatchConnection, pipe: tuple[int, int]) -> None:
    """Close the sockets and the pipe of a watch, unless they belong to the parent process."""
    if pool.owner.forked:
        return
    connection.release()
    for end in pipe:
        os.close(end)
    pool.release()


class _Waiter:
    """Drives steps and waits in the calling thread. Once `wake` is readable, it never waits again."""

    def __init__(self, wake: int) -> None:
        self._wake = wake
        self._poller = self._new_poller(None, 0)
        self._link: Link | None = None
        self._flags = 0

    def run(self, steps: Steps[T]) -> T:
        """Run the steps to completion, and return their result or raise their error."""
        try:
            step = next(steps)
            while True:
                if isinstance(step, Wait):
                    self._wait(step)
                    step = next(steps)
                else:
                    step = steps.send(step())
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            steps.close()

    def _wait(self, wait: Wait) -> None:
        if wait is PAUSE:
            # Threads are scheduled preemptively, so there is no need to yield.
            return
        if wait.link is not self._link or wait.flags != self._flags:
            self._poller = self._new_poller(wait.link, wait.flags)
            self._link, self._flags = wait.link, wait.flags
        self._poller.poll(whole_ms(wait.until - now_ms()))

    def _new_poller(self, link: Link | None, flags: int) -> zmq.Poller:
        poller = new_poller()
        poller.register(self._wake, zmq.POLLIN)
        if link is not None:
            poller.register(link.monitor, zmq.POLLIN)
            poller.register(link.socket, flags)
        return poller
