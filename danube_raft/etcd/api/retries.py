"""Recognizes the Go client's retries of redirected calls, which carry no attempt number.

A call is taken for a retry if it soon follows the redirect of an equal call on the same connection, and its timeout is
shorter by at least the time for which that call was held. The client computes both timeouts, so network delays do not
affect the comparison. Each redirect accounts for at most one retry.

An equal call without a deadline of its own can be mistaken for a retry. The result must therefore decide only how long
a call waits, never whether it was applied.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Hashable
from itertools import count
from time import monotonic
from typing import Final, NamedTuple

from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

MAX_EXPECTED_RETRIES: Final = 20_000
"""Beyond this, the oldest is forgotten, because its call has most likely been served elsewhere."""
MAX_EXACT_TIMEOUT_MS: Final = 99_999_999
"""gRPC rounds a longer timeout to seconds or more."""
ROUNDING_MS: Final = 2
MAX_DELAY_VARIATION_MS: Final = 500
"""A retry has the deadline of the previous attempt, but that deadline seems later if the retry was slower to arrive."""
RETRY_WINDOW_HOLDS: Final = 8
"""Before a retry returns, other nodes may hold it several times, each about as long as this node did."""


class Attempt(NamedTuple):
    """One arrival of a call at this node."""

    call_key: Hashable
    timeout_ms: float
    arrived_at: float
    redirect_count: int
    """How often this node has redirected the call before."""


class _ExpectedRetry(NamedTuple):
    max_timeout_ms: float
    serial: int
    previous: Attempt


class Retries:
    """The redirected calls that may return."""

    def __init__(self) -> None:
        self._expected_by_call: dict[Hashable, list[_ExpectedRetry]] = {}
        """Each list is sorted."""
        self._expiry_timers: OrderedDict[_ExpectedRetry, asyncio.TimerHandle] = OrderedDict()
        self._serials = count()

    def identify(self, exchange: Exchange, message: bytes = b"") -> Attempt:
        """Return the attempt that has just arrived. Call this once per exchange."""
        now = monotonic()
        headers = exchange.headers
        call_key = id(exchange.connection), headers.fields[":path"], hash(message)
        timeout_ms = headers.timeout_ms or math.inf
        if timeout_ms > MAX_EXACT_TIMEOUT_MS:
            timeout_ms = math.inf

        candidates = self._expected_by_call.get(call_key, [])
        position = bisect_left(candidates, (timeout_ms,))
        if position == len(candidates):
            return Attempt(call_key, timeout_ms, now, redirect_count=0)
        previous = candidates[position].previous
        expected_timeout_ms = previous.timeout_ms - 1_000 * (now - previous.arrived_at)
        if timeout_ms > expected_timeout_ms + MAX_DELAY_VARIATION_MS:
            return Attempt(call_key, timeout_ms, now, redirect_count=0)

        self._forget(candidates[position])
        return Attempt(call_key, timeout_ms, now, previous.redirect_count + 1)

    def expect_retry(self, attempt: Attempt, gap_s: float) -> None:
        """Record that `attempt` is being redirected, and that its client needs up to `gap_s` to retry."""
        held_s = monotonic() - attempt.arrived_at
        retry = _ExpectedRetry(attempt.timeout_ms - 1_000 * held_s + ROUNDING_MS, next(self._serials), attempt)
        insort(self._expected_by_call.setdefault(attempt.call_key, []), retry)

        window_s = gap_s + RETRY_WINDOW_HOLDS * held_s
        if attempt.redirect_count and attempt.timeout_ms <= MAX_REQUEST_DURATION_MS:
            # If no node has a leader, a call that is forgotten while the others hold it could use up its attempts.
            window_s = attempt.timeout_ms / 1_000

        self._expiry_timers[retry] = asyncio.get_running_loop().call_later(window_s, self._forget, retry)
        if len(self._expiry_timers) > MAX_EXPECTED_RETRIES:
            self._forget(next(iter(self._expiry_timers)))

    def _forget(self, retry: _ExpectedRetry) -> None:
        self._expiry_timers.pop(retry).cancel()
        candidates = self._expected_by_call[retry.previous.call_key]
        del candidates[bisect_left(candidates, retry)]
        if not candidates:
            del self._expected_by_call[retry.previous.call_key]
