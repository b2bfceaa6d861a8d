"""The thread of an event loop under gevent: a thread of the operating system, even if `threading` creates greenlets.

asyncio records the running loop per thread, and since Python 3.14 also the running task. If the loop ran in a greenlet,
it would seem to run in all of them: Django would reject every query, and no second loop could start. A fork would also
copy it into the child.

    application's thread                          native thread, with its own hub
    greenlets ──── call_soon_threadsafe ────────► event loop
    greenlets ◄─── results, through an inbox ──── event loop
    callback greenlet ◄─── through an inbox ───── event loop

Before Python 3.14, an exiting interpreter ends the remaining threads by unwinding their stacks. If a thread is in its
hub, greenlet's destructors then run without the GIL and crash the process. The thread is therefore parked before that.

The threads share no queue, event or socket of gevent, because each belongs to one hub. This module needs gevent, so
`loop_thread.py` imports it on demand.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import queue
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, TypeVar, TypeVarTuple
from weakref import WeakKeyDictionary

from gevent import monkey
from gevent.selectors import GeventSelector

from danube_raft.client.runtime.executor import run_blocking
from danube_raft.client.runtime.poller import Inbox, new_native_inbox
from danube_raft.greenlets import destroy_hub

T = TypeVar("T")
Args = TypeVarTuple("Args")

PARK_TIMEOUT_S = 1
"""How long an exiting interpreter waits for a thread to be parked."""

_start_native_thread = monkey.get_original("_thread", "start_new_thread")
_get_native_thread_id = monkey.get_original("_thread", "get_ident")


class _NativeThreadLoop(asyncio.SelectorEventLoop):
    """An event loop without a thread pool, whose workers the main thread could not join at exit from another hub."""

    def __init__(self) -> None:
        super().__init__(GeventSelector())
        self._permits_by_pool: WeakKeyDictionary[ThreadPoolExecutor, asyncio.Semaphore] = WeakKeyDictionary()

    def run_in_executor(self, executor: Any, func: Callable[[*Args], T], *args: *Args) -> asyncio.Future[T]:
        """Call a function in a worker of its own. Of an application's thread pool, only the size applies."""
        if isinstance(executor, ThreadPoolExecutor):
            return self.create_task(self._run_within_limit(executor, func, *args))
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        return run_blocking(self, func, *args)

    async def _run_within_limit(self, pool: ThreadPoolExecutor, function: Callable[[*Args], T], *args: *Args) -> T:
        worker_count = pool._max_workers  # noqa: SLF001 -- the size is not public
        async with self._permits_by_pool.setdefault(pool, asyncio.Semaphore(worker_count)):
            return await run_blocking(self, function, *args)


class NativeThread:
    """See `loop_thread.LoopThread`."""

    def __init__(self, run_loop: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        self._thread_id: int | None = None
        """The ID of the thread, while it runs."""
        self._pid = os.getpid()
        self._left_hub: Inbox[None] = new_native_inbox()
        """Receives an item once the thread will not enter its hub again."""
        startup_outcome: Inbox[Any] = new_native_inbox()
        _start_native_thread(self._run, (run_loop, startup_outcome))
        outcome = startup_outcome.get()
        if isinstance(outcome, Exception):
            raise outcome
        self.loop: asyncio.AbstractEventLoop = outcome

    def is_alive(self) -> bool:
        """Whether the thread runs."""
        return self._thread_id is not None

    @property
    def is_current(self) -> bool:
        """Whether the caller is the thread."""
        return bool(_get_native_thread_id() == self._thread_id)

    def park(self) -> None:
        """Stop the thread outside its hub, without releasing anything."""
        if self._pid != os.getpid():
            return
        with suppress(RuntimeError):  # the loop is closed, so the thread is exiting
            self.loop.call_soon_threadsafe(self._block_forever)
        with suppress(queue.Empty):
            self._left_hub.get(timeout=PARK_TIMEOUT_S)

    def _block_forever(self) -> None:
        self._left_hub.put(None)
        new_native_inbox().get()

    def _run(self, run_loop: Callable[[asyncio.AbstractEventLoop], None], outcome: Inbox[Any]) -> None:
        try:
            # The loop's selector and sockets belong to the hub of the thread that creates them.
            loop = _NativeThreadLoop()
        except Exception as error:  # noqa: BLE001 -- the constructor raises it
            outcome.put(error)
            return

        self._thread_id = _get_native_thread_id()
        _running_threads.add(self)
        outcome.put(loop)

        try:
            run_loop(loop)
        finally:
            destroy_hub()
            self._thread_id = None
            _running_threads.discard(self)
            self._left_hub.put(None)


_running_threads: set[NativeThread] = set()


class _ThreadParker:
    """Parks the threads after the last exit handler, because any handler may still release a lock.

    `atexit` releases its handlers when it has called them all, just before the interpreter stops its threads.
    """

    def __init__(self) -> None:
        self._is_exiting = False

    def __call__(self) -> None:
        self._is_exiting = True

    def __del__(self) -> None:
        if self._is_exiting:
            for thread in list(_running_threads):
                thread.park()


atexit.register(_ThreadParker())
