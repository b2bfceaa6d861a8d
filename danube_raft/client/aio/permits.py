"""A semaphore for tasks, which limits the requests of a store that are in flight.

Unlike `asyncio.Semaphore`, it has a non-blocking `try_acquire`, and a request can take several permits according to its
size. Tasks continue in the order of their arrival, so a small request neither starves nor overtakes a large one.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict


class AsyncPermits:
    """A weighted semaphore."""

    def __init__(self, count: int) -> None:
        self._available_count = count
        self._waiters: OrderedDict[asyncio.Future[bool], int] = OrderedDict()
        """The number of permits that each waiter needs."""
        self._suspended_count = 0
        """The tasks in `acquire`, including those that have their permits but have not run yet."""

    def try_acquire(self, count: int = 1) -> bool:
        """Take permits if they are free and no task is waiting."""
        if self._available_count < count or self._suspended_count:
            return False
        self._available_count -= count
        return True

    async def acquire(self, timeout_ms: float, count: int = 1) -> bool:
        """Take permits. Returns False if they are not free in time."""
        if self.try_acquire(count):
            return True

        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiters[waiter] = count
        timer = loop.call_later(max(0.0, timeout_ms) / 1000, self._remove_waiter, waiter)
        self._suspended_count += 1

        try:
            # `try_acquire` also fails if permits are free, but earlier tasks have yet to run.
            self.release(0)
            if waiter.done():
                # The earlier tasks are ready to run.
                await asyncio.sleep(0)
            return await waiter
        except asyncio.CancelledError:
            has_permits = waiter.done() and not waiter.cancelled() and waiter.result()
            if has_permits:
                self.release(count)
            self._remove_waiter(waiter)
            raise
        finally:
            self._suspended_count -= 1
            timer.cancel()

    def release(self, count: int = 1) -> None:
        """Return permits, and pass the free permits to the waiters. A `count` of 0 does only the latter."""
        self._available_count += count
        while self._waiters:
            waiter, needed_count = next(iter(self._waiters.items()))
            if not waiter.done():
                if needed_count > self._available_count:
                    return
                self._available_count -= needed_count
                waiter.set_result(True)
            del self._waiters[waiter]

    def _remove_waiter(self, waiter: asyncio.Future[bool]) -> None:
        if not waiter.done():
            waiter.set_result(False)
        self._waiters.pop(waiter, None)
        self.release(0)
