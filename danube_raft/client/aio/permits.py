"""A semaphore for tasks, which limits the requests of a store that are in flight.

Unlike `asyncio.Semaphore`, it has a non-blocking `try_take`, and a request can take several permits according to its
size. Waiters are served in order, so small requests do not starve a large one.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict


class AsyncPermits:
    """A weighted semaphore."""

    def __init__(self, number: int) -> None:
        self._free = number
        self._waiters: OrderedDict[asyncio.Future[bool], int] = OrderedDict()
        """The number of permits that each waiter needs."""

    def try_take(self, number: int = 1) -> bool:
        """Take permits if they are free and no task is waiting."""
        if self._free < number or self._waiters:
            return False
        self._free -= number
        return True

    async def take(self, timeout_ms: float, number: int = 1) -> bool:
        """Take permits. Returns False if they are not free in time."""
        if self.try_take(number):
            return True
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiters[waiter] = number
        timer = loop.call_later(max(0.0, timeout_ms) / 1000, self._leave, waiter)
        try:
            return await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled() and waiter.result():
                self.give(number)
            self._leave(waiter)
            raise
        finally:
            timer.cancel()

    def give(self, number: int = 1) -> None:
        """Return permits."""
        self._free += number
        while self._waiters:
            waiter, needed = next(iter(self._waiters.items()))
            if not waiter.done():
                if needed > self._free:
                    return
                self._free -= needed
                waiter.set_result(True)
            del self._waiters[waiter]

    def _leave(self, waiter: asyncio.Future[bool]) -> None:
        if not waiter.done():
            waiter.set_result(False)
        self._waiters.pop(waiter, None)
        self.give(0)
