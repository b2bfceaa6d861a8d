"""The start of an asyncio watch that has no start revision.

`store.watch(…)` is no coroutine, so it cannot read the current revision before it returns, as the synchronous client
does. A task reads it instead, and the client's writes wait for that task.

Invariant: start revision ≤ the revision of every write that the client sends after `store.watch(…)` has returned.
If the read fails, the watch raises its error, because a later start could skip events.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from danube_raft.client.aio.cancel_scope import CancelScope
from danube_raft.client.core.watch_protocol import WatchPosition
from danube_raft.errors import Timeout


class WatchStart:
    """The read of one watch's start revision."""

    def __init__(self, barrier: WriteBarrier, find_start: Callable[[], Coroutine[Any, Any, WatchPosition]]) -> None:
        self._barrier = barrier
        self._find_start = find_start
        self._task: asyncio.Task[WatchPosition] | None = None
        barrier.add(self)

    def run(self) -> asyncio.Task[WatchPosition]:
        """Return the task of the read, and create it if necessary. It needs the client's event loop."""
        if self._task is None:
            self._task = asyncio.create_task(self._find_start(), name="danube-raft-watch")
            self._task.add_done_callback(self._on_done)
        return self._task

    async def cancel(self) -> None:
        """Stop the read."""
        self._barrier.remove(self)
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    def _on_done(self, task: asyncio.Task[WatchPosition]) -> None:
        self._barrier.remove(self)
        if not task.cancelled():
            # Otherwise asyncio would log the error of a watch that the application never reads.
            task.exception()


class WriteBarrier:
    """Holds back the writes of a client while its watches start. The writes continue in the order of their arrival."""

    def __init__(self) -> None:
        self.is_closed = False
        """Whether a write must call `wait`."""
        self._starts: set[WatchStart] = set()
        self._waiting_write_count = 0
        self._turn = asyncio.Lock()

    def add(self, start: WatchStart) -> None:
        """Hold back later writes until `remove` is called."""
        self._starts.add(start)
        self._update()

    def remove(self, start: WatchStart) -> None:
        """Record that a watch has started, failed or been closed."""
        self._starts.discard(start)
        self._update()

    async def wait(self, timeout_ms: float) -> None:
        """Wait for the watches that were created before this call. Raises Timeout."""
        tasks = [start.run() for start in self._starts]
        self._waiting_write_count += 1
        try:
            with CancelScope(timeout_ms / 1_000):
                async with self._turn:
                    if unfinished_tasks := [task for task in tasks if not task.done()]:
                        await asyncio.wait(unfinished_tasks)
        except TimeoutError:
            raise Timeout("timed out behind the start of a watch; the write was not sent") from None
        finally:
            self._waiting_write_count -= 1
            self._update()

    def _update(self) -> None:
        self.is_closed = bool(self._starts or self._waiting_write_count)
