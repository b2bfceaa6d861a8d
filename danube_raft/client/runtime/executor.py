"""Runs the blocking calls of the asyncio client outside its event loop.

The loop's thread pool is unusable under most subsets of gevent's patches (see `greenlets.py`), so each call then gets a
worker of its own.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from danube_raft.greenlets import has_any_patch, start_worker

T = TypeVar("T")


def run_blocking(loop: asyncio.AbstractEventLoop, function: Callable[..., T], *args: Any) -> asyncio.Future[T]:
    """Call a function in another thread, with the caller's context variables. Raises RuntimeError if none can start."""
    call = partial(contextvars.copy_context().run, function, *args)
    if not has_any_patch():
        return loop.run_in_executor(None, call)
    future: asyncio.Future[T] = loop.create_future()

    def resolve(set_outcome: Callable[[Any], None], outcome: object) -> None:
        if not future.cancelled():
            set_outcome(outcome)

    def call_and_report() -> None:
        try:
            report = partial(resolve, future.set_result, call())
        except Exception as error:  # noqa: BLE001 -- the future raises it
            report = partial(resolve, future.set_exception, error)
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(report)

    start_worker(call_and_report, "danube-raft-worker")
    return future
