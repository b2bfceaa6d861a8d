"""A watch as an asynchronous iterator of events. `core/watch_connection.py` handles the socket.

Once the watch has started (`watch_start.py`), the iterating task does the I/O. Cancelling it during a wait loses no
events, and the next iteration resumes at the same position. Any task may call `aclose`, which wakes the waiting task
and closes the sockets once that task has stopped using them. The sockets are also closed when the watch is
garbage-collected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Self, TypeVar
from weakref import ReferenceType, finalize, ref

from danube_raft.client.aio.channel import resolve_future, run_in_thread
from danube_raft.client.aio.pool import AsyncPool
from danube_raft.client.aio.watch_start import WatchStart
from danube_raft.client.core.callback import call_soon
from danube_raft.client.core.link import YIELD_TO_LOOP, Connect, ForkGuard, Steps, Wait, now_ms, yield_control
from danube_raft.client.core.watch_connection import WatchConnection
from danube_raft.client.record import Event
from danube_raft.errors import Rejected

T = TypeVar("T")


class AsyncWatch:
    """An asynchronous iterator of events in revision order, without gaps or duplicates.

    Create a watch with `AsyncMetadataStore.watch` or `list_and_watch`, and iterate over it or call `changes`. It
    delivers every write that this client sends after creating it. Once it has been awaited or entered, it also delivers
    every later write of other clients. It reconnects automatically, and runs until `aclose` is called. Only one task
    reads at a time, and other readers wait.

    Raises:
        Compacted: The next revision has been compacted. `details` is the compaction revision.
        ClusterIdMismatch: The endpoints now belong to a different cluster.
        Overloaded: The process has no descriptors for the watch's first connection. The next read tries again.
    """

    def __init__(
        self,
        pool: AsyncPool,
        open_connection: Callable[[Connect, int | None], Coroutine[Any, Any, WatchConnection]],
        from_revision: int | None,
    ) -> None:
        pool.owner.check_usable()
        self._pool = pool
        self._open_connection = open_connection
        self._from_revision = from_revision
        self._connection: WatchConnection | None = None
        self._closed = False
        self._runner = _StepRunner()
        self._lock = asyncio.Lock()
        pool.register(self)

        self._start: WatchStart | None = None
        if from_revision is None:
            self._start = WatchStart(pool.write_barrier, partial(open_connection, pool.connect, None))
            # Outside the client's event loop, the first write or iteration starts the watch.
            with suppress(RuntimeError, Rejected):
                pool.check_loop()
                self._start.run()

    # ---------------------------------------------------------------- for the caller

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        self._pool.check_loop()
        async with self._lock:
            await self._ensure_connection()
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        event = await self._run_io_generator(WatchConnection.next_event, result_if_closed=None)
        if event is None:
            raise StopAsyncIteration
        return event

    async def changes(self, timeout_ms: int | None = None, up_to: int | None = None) -> list[Event]:
        """Wait for the next revision with matching events, and return all of its events.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            up_to: Stop waiting once all events up to this revision are known to have been delivered.

        Returns:
            The events, or an empty list if the wait stopped or the watch is closed.
        """
        return await self._run_io_generator(
            lambda connection: connection.changes(timeout_ms, up_to), result_if_closed=[]
        )

    @property
    def revision(self) -> int:
        """The revision up to which all events have been delivered. A new watch can resume at the next revision."""
        if self._connection is not None:
            return self._connection.revision
        return 0 if self._from_revision is None else self._from_revision - 1

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        return self._connection is not None and self._connection.connected

    @property
    def closed(self) -> bool:
        """Whether the watch or its store was closed."""
        return self._closed

    async def aclose(self) -> None:
        """Close the watch. An iteration that is waiting in another task stops."""
        if self._closed or self._pool.owner.is_forked:
            return
        self._pool.check_loop()
        self._closed = True
        if self._connection is not None:
            self._connection.closed = True
        self._runner.wake()
        self._pool.unregister(self)
        if self._start is not None:
            await self._start.cancel()
        # If this task is cancelled here, the task that holds the lock still closes the sockets.
        async with self._lock:
            self._release_connection()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # ---------------------------------------------------------------- internals

    def _raise_on_socket_shortage(self) -> None:
        """Make a started watch raise Overloaded instead of waiting, for an owner that can list the keys instead."""
        if self._connection is not None:
            self._connection.raises_on_shortage = True

    async def _run_io_generator(
        self, make_io_generator: Callable[[WatchConnection], Steps[T]], result_if_closed: T
    ) -> T:
        """Run the connection's steps and return their result, or `result_if_closed` for a closed watch."""
        self._pool.check_loop()
        async with self._lock:
            try:
                connection = await self._ensure_connection()
                if connection is None:
                    return result_if_closed
                return await self._runner.run(make_io_generator(connection))
            finally:
                if self._closed:
                    self._release_connection()

    def _release_connection(self) -> None:
        if self._connection is not None:
            self._connection.release()

    async def _ensure_connection(self) -> WatchConnection | None:
        """Return the connection, starting it if necessary, or None if the watch is closed."""
        if self._connection is None and not self._closed:
            self._pool.check_usable()
            if self._start is None:
                self._connection = await self._open_connection(self._pool.connect, self._from_revision)
            else:
                task = self._start.run()
                # The start continues if this task is cancelled.
                await asyncio.wait([task])
                self._start = None
                if self._closed:
                    return None
                self._connection = task.result()
            self._connection.wake = partial(_end_wait, ref(self._runner))
            self._connection.log_warning = partial(call_soon, self._connection.log_warning)
            finalize(self, _release_connection, self._pool.owner, self._connection).atexit = False
            # Another task may have closed the watch concurrently, and is now waiting for the lock.
            self._connection.closed = self._closed
        return None if self._closed else self._connection


def _release_connection(owner: ForkGuard, connection: WatchConnection) -> None:
    """Close the sockets of a garbage-collected watch, unless they belong to the parent process."""
    if not owner.is_forked:
        connection.release()


def _end_wait(runner_ref: ReferenceType[_StepRunner]) -> None:
    """The reference is weak, because the finalizer of a watch refers to its connection, and a runner to its task."""
    if (runner := runner_ref()) is not None:
        runner.end_wait()


class _StepRunner:
    """Runs steps and waits in the calling task. After `wake`, it never waits again.

    The descriptors of a link are edge-triggered (`Link.descriptors`), so the link's state is checked immediately before
    each wait, and again after every event.
    """

    def __init__(self) -> None:
        self._is_interrupted = False
        self._should_end_wait = False
        self._wakeup_future: asyncio.Future[None] | None = None

    def wake(self) -> None:
        """Interrupt the current wait and all later waits."""
        self._is_interrupted = True
        if self._wakeup_future is not None:
            resolve_future(self._wakeup_future)

    def end_wait(self) -> None:
        """End the current or the next wait. Any thread may call this."""
        self._should_end_wait = True
        if (future := self._wakeup_future) is not None:
            with suppress(RuntimeError):  # the loop is closed
                future.get_loop().call_soon_threadsafe(resolve_future, future)

    async def run(self, steps: Steps[T]) -> T:
        """Run the steps to completion, and return their result or raise their error."""
        try:
            io_request = next(steps)
            while True:
                if isinstance(io_request, Wait):
                    await self._wait(io_request)
                    io_request = next(steps)
                else:
                    io_request = steps.send(await run_in_thread(io_request))
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            steps.close()

    async def _wait(self, wait_request: Wait) -> None:
        if wait_request is YIELD_TO_LOOP:
            await yield_control()
            return

        loop = asyncio.get_running_loop()
        while not self._is_interrupted:
            if wait_request.link is not None and wait_request.link.is_ready(wait_request.flags):
                return
            remaining_s = (wait_request.deadline - now_ms()) / 1000
            if remaining_s <= 0:
                # Yield, because the application may poll `changes` in a loop with a timeout of 0.
                await asyncio.sleep(0)
                return

            future = loop.create_future()
            self._wakeup_future = future
            timer = loop.call_later(remaining_s, resolve_future, future)
            descriptors = () if wait_request.link is None else wait_request.link.descriptors()
            for descriptor in descriptors:
                loop.add_reader(descriptor, resolve_future, future)

            try:
                # Read the flag after publishing the future, because another thread may call `end_wait` in between.
                if self._should_end_wait:
                    self._should_end_wait = False
                    return
                await future
            finally:
                self._wakeup_future = None
                timer.cancel()
                for descriptor in descriptors:
                    loop.remove_reader(descriptor)
