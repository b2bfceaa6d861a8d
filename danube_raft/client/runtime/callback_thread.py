"""Runs the callbacks of a synchronous client outside its background thread, so that they may block.

- Plain functions run in one thread, one at a time and in order. That thread has no event loop, because libraries such
  as Django reject blocking calls wherever a loop runs. Under gevent, see `callback_greenlet.py`.
- Coroutines run in a second thread, which starts with the first of them.

Only the background thread schedules calls, and it never blocks on them. `aio/subscriber.py` bounds their number.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from danube_raft.client.core.callback import CallbackRunner
from danube_raft.client.runtime.loop_thread import LoopThread, call_soon_threadsafe, start_loop_thread
from danube_raft.client.runtime.poller import Inbox, new_native_inbox
from danube_raft.errors import Rejected
from danube_raft.greenlets import destroy_hub

T = TypeVar("T")


class _Outcome(Generic[T]):
    """The result or exception of a call, which another thread reports to the running loop."""

    def __init__(self) -> None:
        self.future: asyncio.Future[Callable[[], T]] = asyncio.get_running_loop().create_future()
        """Receives a function that returns the result or raises the exception."""

    def report(self, get_result: Callable[[], T]) -> None:
        call_soon_threadsafe(self.future.get_loop(), partial(self.future.set_result, get_result))

    def call_and_report(self, function: Callable[[], T]) -> None:
        try:
            result = function()
        except KeyboardInterrupt:
            self.report(partial(_raise, Rejected("the first call of on_change was interrupted")))
            raise
        except BaseException as error:  # noqa: BLE001 -- the waiting task raises it
            self.report(partial(_raise, error))
        else:
            self.report(lambda: result)


def _raise(error: BaseException) -> Any:
    raise error


class CallbackThread(CallbackRunner):
    """One of the `CallbackRunners` of a synchronous client. Raises RuntimeError if no thread can start."""

    def __init__(self) -> None:
        super().__init__()
        self._coroutine_thread: LoopThread | None = None
        self._stop_event = asyncio.Event()
        self._pid = os.getpid()
        self._calls: Inbox[Callable[[], object] | None] = self._create_inbox()
        """The pending calls, followed by None once the client has stopped."""
        self._start()

    # ---------------------------------------------------------------- for the background thread

    def schedule(self, function: Callable[[], object]) -> None:
        """See `CallbackRunner`."""
        self._calls.put(partial(contextvars.copy_context().run, function))

    async def run_and_wait(self, function: Callable[[], T]) -> T:
        """See `CallbackRunner`."""
        outcome = _Outcome[T]()
        self.schedule(partial(outcome.call_and_report, function))
        get_result = await asyncio.shield(outcome.future)
        return get_result()

    async def run_coroutine(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """See `CallbackRunner`."""
        if self._coroutine_thread is None:
            self._coroutine_thread = start_loop_thread("danube-raft-async-callbacks", self._stop_event.wait)
        loop = self._coroutine_thread.loop
        outcome = _Outcome[T]()
        tasks: list[asyncio.Task[T]] = []

        def start() -> None:
            tasks.append(loop.create_task(coroutine))
            tasks[0].add_done_callback(lambda task: outcome.report(task.result))

        def cancel() -> None:
            tasks[0].cancel()

        loop.call_soon_threadsafe(start)
        try:
            get_result = await asyncio.shield(outcome.future)
        finally:
            while not outcome.future.done():
                loop.call_soon_threadsafe(cancel)
                with suppress(asyncio.CancelledError):
                    await asyncio.shield(outcome.future)
        return get_result()

    def stop(self) -> None:
        """Let both threads exit after their pending calls."""
        self._calls.put(None)
        if self._coroutine_thread is not None:
            call_soon_threadsafe(self._coroutine_thread.loop, self._stop_event.set)

    # ---------------------------------------------------------------- for any thread

    def call_in_loop(self, loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
        """See `CallbackRunner`."""
        call_soon_threadsafe(loop, function)

    def invoke(self, callback: Callable[[Any], object], argument: Any) -> object:
        """Call a callback without timing it, because it delays no request."""
        return callback(argument)

    @property
    def is_current(self) -> bool:
        """Whether the caller is one of the callbacks."""
        return self._is_in_plain_call or self.is_in_coroutine

    @property
    def is_in_coroutine(self) -> bool:
        """Whether the caller is an async callback."""
        return self._coroutine_thread is not None and self._coroutine_thread.is_current

    def is_alive(self) -> bool:
        """Whether a callback may still run."""
        return self._can_make_plain_calls or (self._coroutine_thread is not None and self._coroutine_thread.is_alive())

    # ---------------------------------------------------------------- what gevent replaces

    def _create_inbox(self) -> Inbox[Callable[[], object] | None]:
        return new_native_inbox()

    def _start(self) -> None:
        self._thread = threading.Thread(target=self._run_thread, name="danube-raft-callbacks", daemon=True)
        self._thread.start()

    @property
    def _is_in_plain_call(self) -> bool:
        # gevent may patch `get_ident` while the thread runs.
        return threading.get_native_id() == self._thread.native_id and self._thread.is_alive()

    @property
    def _can_make_plain_calls(self) -> bool:
        return self._thread.is_alive()

    def _make_call(self, call: Callable[[], object]) -> None:
        call()

    # ---------------------------------------------------------------- the thread

    def _run_thread(self) -> None:
        self._make_calls()
        destroy_hub()

    def _make_calls(self) -> None:
        # If a callback forks, the pending calls belong to the parent.
        while os.getpid() == self._pid and (call := self._calls.get()) is not None:
            try:
                self._make_call(call)
            except SystemExit:
                pass
            except BaseException:
                logging.getLogger("asyncio").exception("Exception in a listener or in on_change")
            # The callback may refer to a client that the application has dropped.
            del call
