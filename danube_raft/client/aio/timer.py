"""A timer of an event loop for an object that has several deadlines, and checks all of them whenever it is called."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from danube_raft.client.core.link import now_ms


class Timer:
    """Fires at the earliest time that it was set to. A deadline that moves away therefore costs no new timer."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._handle: asyncio.TimerHandle | None = None
        self._due_at = math.inf

    def set(self, due_at: float, function: Callable[[], None]) -> None:
        """Call the function at `due_at`, unless the timer already fires early enough."""
        if due_at < self._due_at:
            self.cancel()
            self._due_at = due_at
            self._handle = self._loop.call_later(max(0.0, due_at - now_ms()) / 1_000, self._fire, function)

    def cancel(self) -> None:
        """Do not fire until the timer is set again."""
        if self._handle is not None:
            self._handle.cancel()
        self._handle = None
        self._due_at = math.inf

    def _fire(self, function: Callable[[], None]) -> None:
        self.cancel()
        function()
