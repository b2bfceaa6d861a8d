"""Reads the input of a bulk call, so that a slow async iterable does not hold back the items that it has yielded.

The call must send a batch and report its results while the next `__anext__` is still pending. A timeout on that
`__anext__` would end an async generator, and a task for each item would break a generator that uses context variables
or `asyncio.timeout` across a `yield`. One task therefore runs an async iterable from start to end.

- The task starts an `__anext__` only while the call waits for a batch, and stores each item in the backlog at once.
- The call does not end before the task, so no item is taken from the input afterwards.
- A call that stops early leaves the iterable resumable, as a plain loop does. Cancelling a pending `__anext__` ends an
  async generator, so the call first waits for it, unless the call itself is cancelled or interrupted.
- Exceptions of the iterable, including `KeyboardInterrupt`, are raised in the caller's task.

A synchronous iterable runs in the caller's task.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import suppress
from itertools import chain, count
from typing import Any, Self

from danube_raft.client.aio.channel import AsyncItems, resolve_future, sleep_ms
from danube_raft.client.core.backlog import BulkBacklog
from danube_raft.client.core.link import ITEMS_PER_YIELD, now_ms
from danube_raft.client.core.pipeline import Job

INPUT_IDLE_TIMEOUT_MS = 5
BATCH_LINGER_MS = 100
"""A partial batch is sent when the input has been idle for the timeout, or BATCH_LINGER_MS after its first item."""
INPUT_CANCEL_GRACE_MS = 2_000
"""How long a failed call waits for a pending `__anext__` before it cancels it."""

_READER_TASKS: set[asyncio.Task[None]] = set()
"""Keeps the task of an abandoned `get_many` alive until the event loop closes that generator."""


class AsyncInputReader:
    """Moves the items of an iterable or an async iterable into a backlog. Leaving its block stops the reading."""

    def __init__(self, items: AsyncItems[Any], backlog: BulkBacklog) -> None:
        self._backlog = backlog
        self._items = items if isinstance(items, AsyncIterable) else chain(items)
        self._task: asyncio.Task[None] | None = None
        self._items_needed_event = asyncio.Event()
        """Set while the call waits for a batch that is not full."""
        self._wakeup_future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Completed at the first item of a batch, when the batch is full, and when the input ends."""
        self._is_closing = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _exc_type: object, cause: BaseException | None, _traceback: object) -> None:
        # The traceback of a failed job may keep this reader alive, so release the iterable.
        self._is_closing = True
        self._items = chain()

        interrupt_error: BaseException | None = None
        is_interrupted = cause is not None and not isinstance(cause, Exception)
        cancel_grace_s = 0 if is_interrupted else INPUT_CANCEL_GRACE_MS / 1000
        self._items_needed_event.set()
        while self._task is not None and not self._task.done():
            if not cancel_grace_s:
                self._task.cancel()
            try:
                await asyncio.wait([self._task], timeout=cancel_grace_s or None)
            except asyncio.CancelledError as error:
                interrupt_error = error
            cancel_grace_s = 0

        if isinstance(self._backlog.input_error, KeyboardInterrupt | SystemExit):
            interrupt_error = self._backlog.input_error
        if interrupt_error is not None:
            raise interrupt_error

    async def read_batch(self) -> list[Job]:
        """Return the next batch, or no jobs at the end of the input."""
        backlog = self._backlog
        if not isinstance(self._items, AsyncIterable):
            while backlog.needs_items:
                backlog.read(self._items, ITEMS_PER_YIELD)
                if backlog.needs_items:
                    await sleep_ms(0)
        elif backlog.needs_items:
            await self._wait_for_batch(self._items)
        return backlog.pop_batch()

    async def _wait_for_batch(self, items: AsyncIterable[Any]) -> None:
        backlog = self._backlog
        if self._task is None:
            self._task = asyncio.create_task(self._run(items), name="danube-raft-bulk-input")
            _READER_TASKS.add(self._task)
            self._task.add_done_callback(self._on_task_done)

        self._items_needed_event.set()
        try:
            while backlog.needs_items and not backlog.items:
                await self._wait_for_wakeup(None)

            flush_deadline = now_ms() + BATCH_LINGER_MS
            last_item_count = 0
            while backlog.needs_items and last_item_count < len(backlog.items) and now_ms() < flush_deadline:
                last_item_count = len(backlog.items)
                await self._wait_for_wakeup(INPUT_IDLE_TIMEOUT_MS)
        finally:
            self._items_needed_event.clear()

    async def _wait_for_wakeup(self, timeout_ms: float | None) -> None:
        loop = asyncio.get_running_loop()
        self._wakeup_future = loop.create_future()
        if timeout_ms is not None:
            loop.call_later(timeout_ms / 1000, resolve_future, self._wakeup_future)
        await self._wakeup_future

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        _READER_TASKS.discard(task)
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if self._is_closing and isinstance(error, Exception):
            message = "the input of a bulk call raised an exception after the call had stopped"
            task.get_loop().call_exception_handler({"message": message, "exception": error})
        elif not self._backlog.is_input_exhausted:
            self._backlog.end_input(error)
        resolve_future(self._wakeup_future)

    async def _run(self, items: AsyncIterable[Any]) -> None:
        try:
            with suppress(StopAsyncIteration):
                await self._read_items(aiter(items))
        except (KeyboardInterrupt, SystemExit) as error:
            # If these exceptions left the task, they would stop the event loop instead of reaching the caller.
            self._backlog.end_input(error)

    async def _read_items(self, items: AsyncIterator[Any]) -> None:
        backlog = self._backlog
        items_needed_event = self._items_needed_event
        for item_count in count(1):
            try:
                if not item_count % ITEMS_PER_YIELD:
                    await sleep_ms(0)
                while not items_needed_event.is_set():
                    await items_needed_event.wait()
            except asyncio.CancelledError as error:
                if self._is_closing or not inspect.isasyncgen(items):
                    raise
                if items.ag_frame is None:  # the generator has finished
                    raise
                # The cancellation may come from a timeout that the generator has opened, and handles.
                item = await items.athrow(error)
            else:
                if self._is_closing:
                    return
                item = await anext(items)

            backlog.items.append(item)
            if self._is_closing:
                return
            is_batch_full = backlog.add_job(item)
            if is_batch_full:
                items_needed_event.clear()
                resolve_future(self._wakeup_future)
            elif len(backlog.items) == 1:
                resolve_future(self._wakeup_future)
