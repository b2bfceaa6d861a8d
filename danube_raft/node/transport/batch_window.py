"""Group commit for the etcd process: requests wait for each other only while the host is short of processor time.

Each batch costs about a dozen process turns across the cluster, however small it is. With free processors, small batches are fastest, since they keep
all processes busy. On an overloaded host those turns take time from the requests, so larger batches are faster.

Rules:
- Each request that was under way with the last batch counts as one client, which will probably send again.
- A batch leaves when most of these clients have sent again.
- Requests may be stuck, so the clients count as fewer than twice the size of the last batch. After a batch of one request, nothing waits.
- The wait grows with the number of clients and with the contention, up to `max_s`.
- The wait counts from the last batch, so the first request after a pause leaves at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

CONTENDED: Final = 0.3
"""Below this contention, batches do not wait."""
CLIENT_S: Final = 0.004
"""The wait for each other client, times the contention above `CONTENDED`."""
MOST: Final = 0.6
"""The share of the clients that a batch waits for. The last ones may not return."""
MEASURE_S: Final = 0.1

ProcessorTimes = Callable[[], tuple[int, int]]
"""Returns how long this thread has run, and how long it has waited for a processor."""


class BatchWindow:
    """Decides how long the next batch waits, and for how many requests."""

    def __init__(self, max_s: float, times: ProcessorTimes) -> None:
        self.enough = 0
        """With so many requests, the next batch leaves at once."""
        self.closes_at = 0.0
        """When it leaves at the latest."""
        self._max_s = max_s
        self._times = times
        self._clients = 0
        self._contention = 0.0
        self._measured = times()
        self._measure_at = 0.0

    def count(self, under_way: int) -> None:
        """Note how many requests are under way. The highest number between two batches counts."""
        self._clients = max(self._clients, under_way)

    def sent(self, requests: int, now: float) -> None:
        """A batch of so many requests has left: open the window for the next one."""
        clients, self._clients = min(self._clients, 2 * requests - 1), 0
        wait_s = 0.0
        if clients > 1:
            wait_s = min(self._max_s, CLIENT_S * (clients - 1) * (self._measure(now) - CONTENDED))
        self.enough = math.ceil(MOST * clients) if wait_s > 0 else 0
        self.closes_at = now + wait_s

    def _measure(self, now: float) -> float:
        """The contention: of the time in which this thread was ready to run, the share in which it had no processor."""
        if now >= self._measure_at:
            self._measure_at = now + MEASURE_S
            before, self._measured = self._measured, self._times()
            ran, waited = self._measured[0] - before[0], self._measured[1] - before[1]
            self._contention = waited / (ran + waited) if min(ran, waited) > 0 else 0.0
        return self._contention
