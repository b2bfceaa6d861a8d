"""A watch as an asynchronous iterator of events; `watch_connection.py` does the work on its socket.

The task that iterates also waits and sends; there is no background task. If the task is cancelled while it waits, no
event is lost: the next iteration continues where it was. `aclose` may come from any task: it wakes the waiting task, and
the sockets are closed when that task has left them. If the program drops the watch, they are closed, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Self, TypeVar
from weakref import finalize

from danube_raft.client.aio.channel import AsyncPool, set_once
from danube_raft.client.core.link import PAUSE, Owner, Steps, Wait, now_ms, turn
from danube_raft.client.core.watch_connection import WatchConnection
from danube_raft.client.record import Event

T = TypeVar("T")


class AsyncWatch:
    """Events in order of revision, without gap or duplicate: iterate over it, or call `changes`.

    It begins when it is first awaited, entered or iterated, and ends when `aclose` is called. Raises Compacted
    (`details`: the compaction revision) if the history no longer has the next revision, and ClusterIdMismatch if the
    endpoints belong to another cluster now. One task iterates at a time; others wait.
    """

    def __init__(
        self,
        pool: AsyncPool,
        begin: Callable[[int | None], Awaitable[WatchConnection]],
        from_revision: int | None,
    ) -> None:
        pool.owner.check_usable()
        self._pool = pool
        self._begin = begin
        self._from_revision = from_revision
        self._connection: WatchConnection | None = None
        self._closed = False
        self._waiter = _LoopWaiter()
        self._lock = asyncio.Lock()
        pool.opened(self)

    # ---------------------------------------------------------------- for the caller

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        self._pool.check_loop()
        async with self._lock:
            await self._begun()
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        event = await self._run(WatchConnection.next_event, None)
        if event is None:
            raise StopAsyncIteration
        return event

    async def changes(self, timeout_ms: int | None = None, up_to: int | None = None) -> list[Event]:
        """All events of the next revision. Empty if none comes in time, or if the watch is closed.

        With `up_to`, it is also empty as soon as it is certain that no event up to that revision is missing.
        """
        return await self._run(lambda connection: connection.changes(timeout_ms, up_to), [])

    @property
    def revision(self) -> int:
        """All events up to this revision have been returned: a new watch can continue from the next one."""
        if self._connection is not None:
            return self._connection.revision
        return 0 if self._from_revision is None else self._from_revision - 1

    @property
    def connected(self) -> bool:
        """Whether a node serves the watch now."""
        return self._connection is not None and self._connection.connected

    @property
    def closed(self) -> bool:
        """Whether the watch or its store was closed."""
        return self._closed

    async def aclose(self) -> None:
        """End the watch. An iteration that waits in another task ends."""
        if self._closed or self._pool.owner.forked:
            return
        self._pool.check_loop()
        self._closed = True
        if self._connection is not None:
            self._connection.closed = True
        self._waiter.wake()
        self._pool.ended(self)
        # If this task is cancelled here, the task inside still closes the sockets when it leaves.
        async with self._lock:
            self._release()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # ---------------------------------------------------------------- inside

    async def _run(self, steps: Callable[[WatchConnection], Steps[T]], if_closed: T) -> T:
        """Drive steps of the connection to their end; returns their result, or `if_closed`."""
        self._pool.check_loop()
        async with self._lock:
            try:
                connection = await self._begun()
                return if_closed if connection is None else await self._waiter.run(steps(connection))
            finally:
                if self._closed:
                    self._release()

    def _release(self) -> None:
        if self._connection is not None:
            self._connection.release()

    async def _begun(self) -> WatchConnection | None:
        """The connection, which begins now if it has not yet; None if the watch is closed."""
        if self._connection is None and not self._closed:
            self._pool.check_usable()
            self._connection = await self._begin(self._from_revision)
            finalize(self, _release, self._pool.owner, self._connection).atexit = False
            # Another task may have closed the watch meanwhile. It waits for the lock now.
            self._connection.closed = self._closed
        return None if self._closed else self._connection


def _release(owner: Owner, connection: WatchConnection) -> None:
    """Close the sockets of a watch that nobody holds. In a forked process they belong to the parent."""
    if not owner.forked:
        connection.release()


class _LoopWaiter:
    """Drives steps and waits in the calling task. After `wake`, it never waits again.

    The descriptors of a link are edge-triggered (`Link.descriptors`). So its state is read right before the event loop
    waits for them, and again after every event.
    """

    def __init__(self) -> None:
        self._woken = False
        self._future: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """End the present wait, and all later ones."""
        self._woken = True
        if self._future is not None:
            set_once(self._future)

    async def run(self, steps: Steps[T]) -> T:
        """Drive the steps to their end; returns their result or raises their error."""
        try:
            step = next(steps)
            while True:
                if isinstance(step, Wait):
                    await self._wait(step)
                    step = next(steps)
                else:
                    step = steps.send(await asyncio.to_thread(step))
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            steps.close()

    async def _wait(self, wait: Wait) -> None:
        if wait is PAUSE:
            await turn()
            return
        loop = asyncio.get_running_loop()
        while not self._woken:
            if wait.link is not None and wait.link.ready(wait.flags):
                return
            left = (wait.until - now_ms()) / 1000
            if left <= 0:
                # Somebody may call `changes` with a timeout of 0 again and again.
                await asyncio.sleep(0)
                return
            future = self._future = loop.create_future()
            timer = loop.call_later(left, set_once, future)
            descriptors = () if wait.link is None else wait.link.descriptors()
            for descriptor in descriptors:
                loop.add_reader(descriptor, set_once, future)
            try:
                await future
            finally:
                self._future = None
                timer.cancel()
                for descriptor in descriptors:
                    loop.remove_reader(descriptor)
