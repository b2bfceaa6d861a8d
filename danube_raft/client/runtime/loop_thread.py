"""A thread with an event loop, for a synchronous client. Under gevent, see `native_thread.py`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from danube_raft.greenlets import has_any_patch


class LoopThread(Protocol):
    """A thread that has been started with a new event loop."""

    loop: asyncio.AbstractEventLoop

    def is_alive(self) -> bool:
        """Whether the thread runs."""

    @property
    def is_current(self) -> bool:
        """Whether the caller is the thread."""


class _StandardThread:
    """The `LoopThread` of an application that gevent has not patched."""

    def __init__(self, name: str, run_loop: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        # The default loop of Windows cannot wait for the sockets of ZeroMQ.
        self.loop: asyncio.AbstractEventLoop = asyncio.SelectorEventLoop()
        self._thread = threading.Thread(target=run_loop, args=(self.loop,), name=name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            self.loop.close()
            raise

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def is_current(self) -> bool:
        # gevent may patch `get_ident` while the thread runs.
        return threading.get_native_id() == self._thread.native_id and not self.loop.is_closed()


def start_loop_thread(
    name: str, main: Callable[[], Coroutine[Any, Any, object]], on_exit: Callable[[], None] = lambda: None
) -> LoopThread:
    """Run `main` in a new thread, and `on_exit` once its loop is closed. Raises RuntimeError if no thread can start."""
    run_loop = partial(_run_loop, main, on_exit)
    if not has_any_patch():
        return _StandardThread(name, run_loop)
    from danube_raft.client.runtime.native_thread import NativeThread  # noqa: PLC0415 -- it needs gevent

    return NativeThread(run_loop)


def _run_loop(
    main: Callable[[], Coroutine[Any, Any, object]], on_exit: Callable[[], None], loop: asyncio.AbstractEventLoop
) -> None:
    runner = asyncio.Runner(loop_factory=lambda: loop)
    try:
        main_task = runner.get_loop().create_task(main())
        while not main_task.done():
            # A callback that calls sys.exit must not stop the loop.
            with suppress(SystemExit):
                loop.run_until_complete(main_task)
    finally:
        # asyncio starts a thread to stop its executor, which Python 3.12 rejects once the main thread has exited.
        with suppress(RuntimeError):
            runner.close()
    on_exit()


def call_soon_threadsafe(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> bool:
    """Schedule a function from any thread. Returns False if the loop is closed."""
    try:
        loop.call_soon_threadsafe(function)
    except RuntimeError:
        return False
    return True
