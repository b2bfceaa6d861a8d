"""A watch as an asynchronous iterator of events. `watch_stream.py` receives them in the background.

Cancelling the iterating task during a wait loses no events, and the next iteration resumes at the same position. Any
task may call `aclose`. A watch is also closed when it is garbage-collected.
"""

from __future__ import annotations

import asyncio
import math
import operator
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextlib import suppress
from typing import Any, Self
from weakref import finalize

from danube_raft.client.aio.pool import AsyncPool
from danube_raft.client.aio.watch_start import WatchStart
from danube_raft.client.aio.watch_stream import WatchStream
from danube_raft.client.core.link import ITEMS_PER_YIELD, ForkGuard, now_ms, yield_control
from danube_raft.client.core.watch_protocol import WatchOptions, WatchPosition
from danube_raft.client.record import Event
from danube_raft.client.runtime.loop_thread import call_soon_threadsafe
from danube_raft.client.value import Codec
from danube_raft.errors import Rejected
from danube_raft.wire.records import WireEvent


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
        codec: Codec,
        options: WatchOptions,
        find_start: Callable[[], Coroutine[Any, Any, WatchPosition]],
        from_revision: int | None,
    ) -> None:
        pool.owner.check_usable()
        self._pool = pool
        self._codec = codec
        self._options = options
        self._find_start = find_start
        self._stream: WatchStream | None = None
        self._closed = False
        self._returned_revision = 0 if from_revision is None else from_revision - 1
        self._raw_events: deque[WireEvent] = deque()
        """The undecoded events of the current revision."""
        self._events: deque[Event] = deque()
        """The events that are decoded but not yet returned."""
        self._events_since_loop_yield = 0
        self._lock = asyncio.Lock()
        pool.register(self)

        self._start: WatchStart | None = None
        if from_revision is None:
            self._start = WatchStart(pool.write_barrier, find_start)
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
            await self._ensure_stream()
        return self

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        self._pool.check_loop()
        if self._lock.locked() or not self._events:
            async with self._lock:
                if not self._events:
                    await self._receive_revision(None, None)
                    await self._decode_batch()

        if self._closed:
            raise StopAsyncIteration
        event = self._events.popleft()
        if not self._events and not self._raw_events:
            self._returned_revision = event.revision
        return event

    async def changes(self, timeout_ms: int | None = None, up_to: int | None = None) -> list[Event]:
        """Wait for the next revision with matching events, and return all of its events.

        Args:
            timeout_ms: How long to wait, in milliseconds. None waits indefinitely.
            up_to: Stop waiting once all events up to this revision are known to have been delivered.

        Returns:
            The events, or an empty list if the wait stopped or the watch is closed.
        """
        self._pool.check_loop()
        async with self._lock:
            await self._receive_revision(timeout_ms, up_to)
            while self._raw_events and not self._closed:
                await self._decode_batch()
            if self._closed or not self._events:
                return []
            events = list(self._events)
            self._events.clear()
            self._returned_revision = events[-1].revision
            return events

    @property
    def revision(self) -> int:
        """The revision up to which all events have been delivered. A new watch can resume at the next revision."""
        return max(self._returned_revision, 0 if self._stream is None else self._stream.passed_revision)

    @property
    def connected(self) -> bool:
        """Whether a node is currently serving the watch."""
        return self._stream is not None and self._stream.connected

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
        if self._stream is not None:
            self._stream.close()
        self._pool.unregister(self)
        if self._start is not None:
            await self._start.cancel()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # ---------------------------------------------------------------- internals

    def _raise_on_socket_shortage(self) -> None:
        """Make a started watch raise Overloaded instead of waiting, for an owner that can list the keys instead."""
        if self._stream is not None:
            self._stream.raises_on_shortage = True

    async def _ensure_stream(self) -> None:
        """Create the stream, unless the watch is closed."""
        if self._stream is not None or self._closed:
            return
        loop = self._pool.check_usable()
        start = await self._wait_for_start()
        if start is not None and not self._closed:
            connections = self._pool.get_watch_connections(is_for_lock=self._options.is_for_lock)
            self._stream = WatchStream(connections, self._options, start, operator.call)
            finalize(self, _close_stream, self._pool.owner, loop, self._stream).atexit = False

    async def _wait_for_start(self) -> WatchPosition | None:
        """Return None if the watch is closed meanwhile."""
        if self._start is None:
            return await self._find_start()
        task = self._start.run()
        # The start continues if this task is cancelled.
        await asyncio.wait([task])
        self._start = None
        return None if self._closed else task.result()

    async def _receive_revision(self, timeout_ms: int | None, up_to: int | None) -> None:
        """Wait for the next revision, unless an iteration has stopped inside the current one."""
        await self._ensure_stream()
        stream = self._stream
        if stream is None or self._events or self._raw_events:
            return

        ready_revisions = stream.protocol.ready_revisions
        if not ready_revisions:
            wakeup = asyncio.Event()
            for wait_until in stream.wait_for_revision(wakeup.set, timeout_ms, up_to):
                await _wait_for_wakeup(wakeup, wait_until)
        if ready_revisions:
            self._raw_events.extend(ready_revisions[0].raw_events)
            stream.consume(ready_revisions[0].revision)

    async def _decode_batch(self) -> None:
        """Decode the next batch of the current revision. The events survive cancellation."""
        if self._events_since_loop_yield >= ITEMS_PER_YIELD:
            self._events_since_loop_yield = 0
            await yield_control()
        event_count = min(ITEMS_PER_YIELD, len(self._raw_events))
        self._events_since_loop_yield += event_count
        for _ in range(event_count):
            self._events.append(Event.of(self._raw_events[0], self._codec))
            self._raw_events.popleft()


async def _wait_for_wakeup(wakeup: asyncio.Event, wait_until: float) -> None:
    timer = None
    if wait_until < math.inf:
        # Even a timer that is due fires only after the event loop has read its sockets.
        timer = asyncio.get_running_loop().call_later((wait_until - now_ms()) / 1_000, wakeup.set)
    try:
        await wakeup.wait()
    finally:
        wakeup.clear()
        if timer is not None:
            timer.cancel()


def _close_stream(owner: ForkGuard, loop: asyncio.AbstractEventLoop, stream: WatchStream) -> None:
    """Close a garbage-collected watch from any thread, unless it belongs to the parent process."""
    if not stream.closed and not owner.is_forked:
        call_soon_threadsafe(loop, stream.close)
