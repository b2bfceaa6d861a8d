"""A listener or `on_change` callback, which is a plain function or a coroutine function.

Both kinds are called in the same way (`core/callback.py`). If a call returns a coroutine, a task awaits it after the
earlier coroutines of that callback. While it waits, lease renewals and other callbacks continue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from danube_raft.client.core.callback import CoroutineCatcher, call_soon, get_callback_timer

T = TypeVar("T")

MAX_PENDING_COROUTINES = 1_024
"""A mirror stops reading changes while this many calls of `on_change` are unfinished."""

_running_tasks: set[asyncio.Task[None]] = set()
"""An event loop refers to its tasks only weakly, and a listener may outlive its lease."""


class Subscriber(Generic[T]):
    """Delivers values to one callback, in order. Call its methods in the event loop."""

    def __init__(self, callback: Callable[[T], object]) -> None:
        self._callback = callback
        self._coroutines: deque[Coroutine[Any, Any, Any]] = deque()
        """The unfinished calls. `_task` runs the first."""
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    async def call(self, value: T) -> None:
        """Deliver the first value, wait for the callback, and raise its exception."""
        coroutines: list[Coroutine[Any, Any, Any]] = []
        await get_callback_timer().run_and_wait(CoroutineCatcher(self._callback, coroutines.append), value)
        if coroutines:
            await coroutines[0]

    def notify(self, value: T) -> None:
        """Deliver a value soon. An exception of the callback is logged."""
        loop = asyncio.get_running_loop()

        def enqueue(coroutine: Coroutine[Any, Any, Any]) -> None:
            # Under gevent, this runs in another thread.
            loop.call_soon_threadsafe(self._enqueue, coroutine)

        call_soon(CoroutineCatcher(self._callback, enqueue), value)

    async def wait_for_capacity(self) -> None:
        """Wait until fewer than MAX_PENDING_COROUTINES calls are unfinished."""
        while self._task is not None and len(self._coroutines) >= MAX_PENDING_COROUTINES:
            await asyncio.wait([self._task])

    def close(self) -> None:
        """Start no further coroutine, and cancel the running coroutine unless it is the caller."""
        self._is_closed = True
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()

    def _enqueue(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._coroutines.append(coroutine)
        if self._task is None:
            self._start_next()

    def _start_next(self) -> None:
        while self._is_closed and self._coroutines:
            self._coroutines.pop().close()
        if self._coroutines:
            self._task = asyncio.create_task(self._coroutines[0], name="danube-raft-callback")
            _running_tasks.add(self._task)
            self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        _running_tasks.discard(task)
        self._task = None
        del self._coroutines[0]
        if task.cancelled():
            # A loop that shuts down cancels its tasks once, and would leave a new task unfinished.
            while task.cancelling() and self._coroutines:
                self._coroutines.pop().close()
        elif (error := task.exception()) is not None:
            task.get_loop().call_exception_handler(
                {"message": f"Exception in callback {self._callback!r}", "exception": error}
            )
        self._start_next()
