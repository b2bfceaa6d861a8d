"""Keeps in flight only the requests that complete well within their timeout.

A request that has been sent cannot be withdrawn, and its deadline does not run in a socket buffer. The excess of an
overload therefore waits in the client. As in a node's `proposal_window.py`, each request measures the limit:

    permits in use when it was sent × target latency / its latency

The latency is the node's: from the first attempt to the arrival of the reply. It excludes the wait for a busy event
loop (`channel.py`), which would otherwise narrow the window and fail requests at an idle node.

Fewer requests would not shorten the *base latency*: the lowest latency, or a pause between responses, as during an
fsync. Unless requests fail, the target is therefore at least twice that. The window starts fully open, because a burst
on slow disks has no time for a slow start.
"""

from __future__ import annotations

import math

from danube_raft.client.aio.permits import AsyncPermits
from danube_raft.client.core.link import now_ms

MIN_LIMIT = 16
LIGHT_LOAD = MIN_LIMIT // 2
"""A lower load says nothing about the capacity, and shows that an overload has ended."""
TARGET_LATENCY_FRACTION = 0.4
"""The target latency is this part of a request's timeout."""
MIN_TARGET_LATENCY_MS = 500
MAX_TARGET_LATENCY_MS = 3_000
"""The bounds of the target latency, which keep one request's timeout from throttling or delaying the others."""
MAX_GROWTH_FACTOR = 2
MAX_MARGIN_FRACTION = 0.75
"""A request that has waited needs the latency plus half of its queueing delay, or this part of its timeout."""


class Window(AsyncPermits):
    """Permits whose number adapts, between `min_limit` and `max_limit`."""

    def __init__(self, max_limit: int, min_limit: int = MIN_LIMIT) -> None:
        super().__init__(max_limit)
        self.limit = max_limit
        self.max_limit = max_limit
        self._min_limit = min(min_limit, max_limit)
        self._latency_ms = 0.0
        """The latency of the last request that `adapt` has measured."""
        self._ended_at = 0.0
        """When that request ended."""
        self._base_latency_ms = math.inf

    @property
    def load(self) -> int:
        """The permits in use."""
        return self.limit - self._available_count

    async def acquire_in_time(self, timeout_ms: int, count: int) -> bool:
        """Take permits, unless the request would take the capacity of later requests and still miss its deadline."""
        deadline = now_ms() + timeout_ms
        has_permits = await self.acquire(timeout_ms, count)

        queueing_ms = max(0, self._latency_ms - self._base_latency_ms)
        margin_ms = min(self._latency_ms + queueing_ms / 2, MAX_MARGIN_FRACTION * timeout_ms)
        if has_permits and now_ms() + margin_ms > deadline:
            self.release(count)
            return False
        return has_permits

    def adapt(self, load: int, sent_at: float, ended_at: float, timeout_ms: int, has_failed: bool = False) -> None:
        """Adapt to a request that has ended, and that had brought the permits in use to `load`."""
        # The end is an estimate, which can precede the start.
        latency_ms = ended_at - sent_at if ended_at > sent_at else 0
        pause_ms = ended_at - self._ended_at
        self._latency_ms = latency_ms
        self._ended_at = ended_at

        # A longer pause raises the base latency, and a lower latency caps it. The test saves calls of `min` and `max`.
        if not pause_ms <= self._base_latency_ms <= latency_ms:
            self._base_latency_ms = min(latency_ms, max(self._base_latency_ms, pause_ms))

        # A fast response cannot change an open window, and a saturated client would pay for the rest on every request.
        if latency_ms <= MIN_TARGET_LATENCY_MS and self.limit == self.max_limit:
            return

        target_ms = min(max(TARGET_LATENCY_FRACTION * timeout_ms, MIN_TARGET_LATENCY_MS), MAX_TARGET_LATENCY_MS)
        if has_failed and latency_ms > target_ms:
            # Requests fail, so the base latency must no longer raise the target.
            self._base_latency_ms = 0
        tolerated_ms = 2 * self._base_latency_ms
        raised_target_ms = max(target_ms, tolerated_ms)
        growth_factor = min(raised_target_ms / max(latency_ms, 1), MAX_GROWTH_FACTOR)
        measured_limit = int(load * growth_factor)

        # By the time a request misses the target, a spike has queued several times as much.
        is_queueing = latency_ms > max(target_ms / 2, MIN_TARGET_LATENCY_MS, tolerated_ms)
        if load < LIGHT_LOAD:
            wanted_limit = self.max_limit
        elif is_queueing:
            wanted_limit = measured_limit
        else:
            wanted_limit = max(measured_limit, self.limit)

        limit = min(max(wanted_limit, self._min_limit), self.max_limit)
        # The count becomes negative if more permits are in use than the new limit allows.
        self._available_count += limit - self.limit
        self.limit = limit
