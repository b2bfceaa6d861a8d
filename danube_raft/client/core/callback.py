"""Runs the application's callbacks in the event loop of an asyncio client: listeners, and `on_change` of mirrors.

A running callback blocks everything else in that loop, including requests and lease renewals. Each call is timed, so
that the error for a lost lease can name the slow callback instead of blaming the network.

The synchronous client installs a subclass that runs them elsewhere (`runtime/callback_thread.py`).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from functools import partial
from operator import itemgetter
from pathlib import PurePath
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from danube_raft.client.core.link import now_ms
from danube_raft.errors import DanubeRaftError, NoConnection, Timeout, Uncertain

T = TypeVar("T")

SLOW_CALLBACK_THRESHOLD_MS = 50
"""Calls shorter than this are not recorded."""
MAX_SLOW_CALL_HISTORY = 100
"""Maximum number of slow calls to record."""


class _Invocation(NamedTuple):
    callback: Callable[..., object]
    started_at: float
    ended_at: float


class CallbackRunner:
    """The callbacks of one event loop. Any thread may use `find_slowest`."""

    def __init__(self) -> None:
        self._slow_calls: tuple[_Invocation, ...] = ()
        self._running_calls: tuple[_Invocation, ...] = ()
        """The call in progress, if any."""

    def schedule(self, function: Callable[[], object]) -> None:
        """Call a function where callbacks run, after those that were scheduled before. Its exception is logged."""
        asyncio.get_running_loop().call_soon(function)

    def call_in_loop(self, loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:  # noqa: ARG002
        """Return from a scheduled function to the loop that has scheduled it."""
        function()

    async def run_and_wait(self, function: Callable[[], T]) -> T:
        """Call a function where callbacks run, and return its result or raise its exception."""
        return function()

    async def run_coroutine(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine of a callback. After a cancellation, this ends only when the coroutine has."""
        return await coroutine

    def invoke(self, callback: Callable[[Any], object], argument: Any) -> object:
        """Call a callback from a scheduled function."""
        started_at = now_ms()
        self._running_calls = (_Invocation(callback, started_at, math.inf),)
        try:
            return callback(argument)
        finally:
            ended_at = now_ms()
            if ended_at - started_at >= SLOW_CALLBACK_THRESHOLD_MS:
                self._slow_calls = (
                    *self._slow_calls[1 - MAX_SLOW_CALL_HISTORY :],
                    _Invocation(callback, started_at, ended_at),
                )
            self._running_calls = ()

    def find_slowest(self, since: float) -> tuple[str, float]:
        """Return the name and total milliseconds of the slowest callback since a time, or 0 ms if none was slow."""
        now = now_ms()
        total_ms_by_name = {"": 0.0}
        for call in (*self._slow_calls, *self._running_calls):
            overlap_ms = min(call.ended_at, now) - max(call.started_at, since)
            if overlap_ms >= SLOW_CALLBACK_THRESHOLD_MS:
                name = _describe_callback(call.callback)
                total_ms_by_name[name] = total_ms_by_name.get(name, 0.0) + overlap_ms
        return max(total_ms_by_name.items(), key=itemgetter(1))

    def annotate_error(self, error: DanubeRaftError, since: float) -> None:
        """If a slow callback delayed the response to a request, name it in the error."""
        callback_name, duration_ms = self.find_slowest(since)
        if isinstance(error, (NoConnection, Timeout, Uncertain)) and duration_ms > (now_ms() - since) / 2:
            error.message += (
                f"; {callback_name} ran for {duration_ms / 1_000:.3g} s during the wait and blocked the event loop"
            )
            error.args = (error.message,)


class CallbackRunners(NamedTuple):
    """The runners of one event loop. They must not refer to the loop."""

    default: CallbackRunner
    for_leases: CallbackRunner
    """For the listeners of leases and locks, whose report of a loss must not wait behind a slow `on_change`."""


_RUNNERS_BY_LOOP: WeakKeyDictionary[asyncio.AbstractEventLoop, CallbackRunners] = WeakKeyDictionary()


def get_callback_runner(loop: asyncio.AbstractEventLoop | None = None, *, is_for_lease: bool = False) -> CallbackRunner:
    """Return a runner of an event loop (by default the running loop), which all its clients share."""
    loop = loop or asyncio.get_running_loop()
    runners = _RUNNERS_BY_LOOP.get(loop)
    if runners is None:
        runner = CallbackRunner()
        runners = _RUNNERS_BY_LOOP.setdefault(loop, CallbackRunners(runner, runner))
    return runners.for_leases if is_for_lease else runners.default


def set_callback_runners(loop: asyncio.AbstractEventLoop, runners: CallbackRunners) -> None:
    """Replace the runners of an event loop that has not run any callback."""
    _RUNNERS_BY_LOOP[loop] = runners


def _describe_callback(callback: Callable[..., object]) -> str:
    """Return the qualified name and source location of a callback."""
    while isinstance(callback, partial):
        callback = callback.func
    name = getattr(callback, "__qualname__", type(callback).__qualname__)
    code_object = getattr(callback, "__code__", None) or getattr(type(callback).__call__, "__code__", None)
    if code_object is None:
        return name
    return f"{name} ({PurePath(code_object.co_filename).name}:{code_object.co_firstlineno})"
