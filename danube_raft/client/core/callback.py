"""Timing of the application callbacks that the event loop runs: listeners, and `on_change` of mirrors.

A running callback blocks everything else in the event loop, including requests and lease renewals. Each call is timed,
so that the error for a lost lease can name the slow callback instead of blaming the network.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from pathlib import PurePath
from typing import Any, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from danube_raft.client.core.link import now_ms
from danube_raft.errors import DanubeRaftError, NoConnection, Timeout, Uncertain

T = TypeVar("T")

SLOW_MS = 50
"""Calls shorter than this are not recorded."""
SLOW_MAX = 100
"""Maximum number of slow calls to record."""


class _Call(NamedTuple):
    callback: Callable[..., object]
    began: float
    ended: float


class Callbacks:
    """The callbacks of one event loop. Any thread may use `slowest`."""

    def __init__(self) -> None:
        self._slow: tuple[_Call, ...] = ()
        self._running: tuple[_Call, ...] = ()
        """The call in progress, if any."""

    def run(self, callback: Callable[[Any], object], argument: Any) -> None:
        """Call a callback, in the event loop."""
        began = now_ms()
        self._running = (_Call(callback, began, math.inf),)
        try:
            callback(argument)
        finally:
            ended = now_ms()
            if ended - began >= SLOW_MS:
                self._slow = (*self._slow[1 - SLOW_MAX :], _Call(callback, began, ended))
            self._running = ()

    def slowest(self, since: float) -> tuple[str, float]:
        """Return the name and total milliseconds of the slowest callback since a time, or 0 ms if none was slow."""
        now = now_ms()
        times = {"": 0.0}
        for call in (*self._slow, *self._running):
            left = min(call.ended, now) - max(call.began, since)
            if left >= SLOW_MS:
                name = _name(call.callback)
                times[name] = times.get(name, 0.0) + left
        return max(times.items(), key=itemgetter(1))

    def explain(self, error: DanubeRaftError, since: float) -> None:
        """If a slow callback delayed the response to a request, name it in the error."""
        callback, ran_ms = self.slowest(since)
        if isinstance(error, (NoConnection, Timeout, Uncertain)) and ran_ms > (now_ms() - since) / 2:
            error.message += f"; {callback} ran for {ran_ms / 1_000:.3g} s during the wait and blocked the event loop"
            error.args = (error.message,)


_OF_LOOPS: WeakKeyDictionary[asyncio.AbstractEventLoop, Callbacks] = WeakKeyDictionary()


def callbacks(loop: asyncio.AbstractEventLoop | None = None) -> Callbacks:
    """Return the callback timings of an event loop (by default the running loop), which all its clients share."""
    return _OF_LOOPS.setdefault(loop or asyncio.get_running_loop(), Callbacks())


def call_soon(callback: Callable[[T], object], argument: T) -> None:
    """Schedule a timed callback on the running event loop."""
    asyncio.get_running_loop().call_soon(callbacks().run, callback, argument)


def _name(callback: Callable[..., object]) -> str:
    """Return the qualified name and source location of a callback."""
    while isinstance(callback, partial):
        callback = callback.func
    name = getattr(callback, "__qualname__", type(callback).__qualname__)
    code = getattr(callback, "__code__", None) or getattr(type(callback).__call__, "__code__", None)
    return name if code is None else f"{name} ({PurePath(code.co_filename).name}:{code.co_firstlineno})"
