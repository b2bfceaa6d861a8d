"""Group commit for the etcd process: requests wait for each other only while the host is short of CPU.

However small it is, each batch costs about a dozen event-loop iterations across the cluster. With idle CPUs, small
batches are fastest because they keep all processes busy. On an overloaded host that overhead takes CPU time from the
requests, so larger batches are faster.

- Each request that was in flight with the last batch counts as one client, which will probably send again.
- A batch is sent when most of these clients have sent their next request.
- Requests may be stuck, so the client count is capped below twice the size of the last batch. After a batch of one
  request, nothing waits.
- The wait grows with the number of clients and with the CPU contention, up to `max_s`.
- The wait is measured from the last batch, so the first request after an idle period is sent immediately.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

CONTENDED: Final = 0.3
"""Below this contention, batches do not wait."""
CLIENT_S: Final = 0.004
"""The wait per additional client, which is multiplied by the contention in excess of `CONTENDED`."""
MOST: Final = 0.6
"""The share of the clients that a batch waits for. The last ones may not return."""
MEASURE_S: Final = 0.1

ProcessorTimes = Callable[[], tuple[int, int]]
"""Returns this thread's CPU time and its run-queue wait time."""


class BatchWindow:
    """Decides how long the next batch waits, and for how many requests."""

    def __init__(self, max_s: float, times: ProcessorTimes) -> None:
        self.enough = 0
        """The number of requests at which the next batch is sent immediately."""
        self.closes_at = 0.0
        """The deadline for sending the next batch."""
        self._max_s = max_s
        self._times = times
        self._clients = 0
        self._contention = 0.0
        self._measured = times()
        self._measure_at = 0.0

    def count(self, under_way: int) -> None:
        """Record the number of requests in flight. The maximum between two batches is used."""
        self._clients = max(self._clients, under_way)

    def sent(self, requests: int, now: float) -> None:
        """Record that a batch of `requests` requests was sent, and open the window for the next batch."""
        clients, self._clients = min(self._clients, 2 * requests - 1), 0
        wait_s = 0.0
        if clients > 1:
            wait_s = min(self._max_s, CLIENT_S * (clients - 1) * (self._measure(now) - CONTENDED))
        self.enough = math.ceil(MOST * clients) if wait_s > 0 else 0
        self.closes_at = now + wait_s

    def _measure(self, now: float) -> float:
        """Return the contention: the fraction of this thread's runnable time that it spent waiting for a CPU."""
        if now >= self._measure_at:
            self._measure_at = now + MEASURE_S
            before, self._measured = self._measured, self._times()
            ran, waited = self._measured[0] - before[0], self._measured[1] - before[1]
            self._contention = waited / (ran + waited) if min(ran, waited) > 0 else 0.0
        return self._contention
