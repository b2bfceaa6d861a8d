"""A watch as an iterator of events for threads; `watch_connection.py` does the work on its socket.

The thread that iterates also waits and sends. `close` may come from any thread: it writes to a pipe that the waiting
thread polls as well, and that thread leaves the sockets before they are closed. If the program drops the watch, they
are closed, too.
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
from danube_raft.client.sync.channel import Pool
from danube_raft.errors import Rejected

T = TypeVar("T")


class Watch:
    """Events in order of revision, without gap or duplicate: iterate over it, or call `changes`.

    It begins when it is opened, and ends when `close` is called. Raises Compacted (`details`: the compaction revision)
    if the history no longer has the next revision, and ClusterIdMismatch if the endpoints belong to another cluster now.
    One thread iterates at a time; others wait. If a signal handler interrupts that thread, it cannot read the same watch, and
    gets Rejected. It can close it.

    It connects to a node when it is first read, and gets the events since it was opened from the history. Until then no node counts it.
    A watch that the program has dropped ends by itself.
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
        # At the end of the program, other threads may still wait in their watches.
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
        """All events of the next revision. Empty if none comes in time, or if the watch is closed.

        With `up_to`, it is also empty as soon as it is certain that no event up to that revision is missing.
        """
        return self._run(self._connection.changes(timeout_ms, up_to))

    @property
    def revision(self) -> int:
        """All events up to this revision have been returned: a new watch can continue from the next one."""
        return self._connection.revision

    @property
    def connected(self) -> bool:
        """Whether a node serves the watch now."""
        return self._connection.connected

    @property
    def closed(self) -> bool:
        """Whether the watch or its store was closed."""
        return self._connection.closed

    def close(self) -> None:
        """End the watch, from any thread. An iteration that waits in another thread ends.

        In a forked process this does nothing: the pipe, the sockets and the lock belong to the parent.
        """
        if self._pool.owner.forked or not self._closing.acquire(blocking=False):
            return
        self._connection.closed = True
        os.write(self._wake, b"x")
        self._pool.ended(self)
        with self._lock:
            if self._inside:
                # A signal handler has interrupted the waiting thread, which must leave the sockets first.
                self._release_later = True
            else:
                self._release()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---------------------------------------------------------------- inside

    def _run(self, steps: Steps[T]) -> T:
        # In a forked process, the lock may be held by a thread that is not there.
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
    """Close what a watch has open. In a forked process, that belongs to the parent."""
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
        """Drive the steps to their end; returns their result or raises their error."""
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
            # Threads take turns by themselves.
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
