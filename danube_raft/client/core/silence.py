"""Distinguishes a failed node from a busy cluster or a narrow link, without sending a payload again. No I/O.

A *silent* node has completed none of the client's similar requests in the last second. That proves nothing, because all
nodes are silent while their disks stall. A request that is too expensive to retry therefore sends each node a *canary*
of two empty reads: a stale read shows that the node runs, and a linearizable read that it is up to date. The silent
node has *failed* if it does not complete a read that another node has completed.

A *busy* node completes requests, but none that was sent in the last second. It has failed only if the other node is up
to date and *prompt*. In an overload, the nodes take turns at lagging, and each move would resend the client's backlog.

Durations are fractions of the attempt timeout. Threads share this state without a lock, like the retry budget.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import NamedTuple

from danube_raft.wire.client import LINEARIZABLE, STALE

WRITES, QUORUM_READS, LOCAL_READS = "writes", "quorum reads", "local reads"
"""The kinds of similar requests. A partitioned node still serves the last."""
CANARY_LEVELS = (STALE, LINEARIZABLE)
CANARY_DELAY_FRACTION = 0.5
"""Canaries start halfway through an attempt, so that their result is ready when the attempt times out."""
RESPONSE_TIME_FRACTION, GRACE_FRACTION, GRACE_LATENCY_FACTOR = 0.4, 0.1, 4
"""The silent node has the response time from the canary, and the grace period from another node's response. That period
grows with the other node's latency, because a congested link also loses packets of the canaries."""
PROMPT_FRACTION = 0.05
"""A prompt node completes the linearizable read within this time."""


def _never() -> float:
    return -math.inf


class CanaryRead(NamedTuple):
    """A read that was sent to `endpoint_index`, because `suspect_index` was silent or busy."""

    suspect_index: int
    endpoint_index: int
    level: str
    sent_at: float


class Silence:
    """What one client knows about its nodes' responses."""

    def __init__(self) -> None:
        self.succeeded_at: dict[tuple[int, str], float] = defaultdict(_never)
        """By endpoint index, and by kind of request or level of a canary's read."""
        self.last_success_sent_at: dict[tuple[int, str], float] = defaultdict(_never)
        """When that request was sent, because a node that falls ever further behind keeps completing old requests."""
        self.next_canary_at: dict[int, float] = defaultdict(_never)
        self._latency_ms: dict[int, float] = defaultdict(float)
        self._is_prompt: dict[int, bool] = {}
        self._replacements: dict[tuple[int, str], tuple[int, float, float]] = {}
        """By suspect index and level: the endpoint that has responded, and the period in which that counts."""

    def record_response(self, read: CanaryRead, now: float, timeout_ms: int) -> None:
        """Record that a node has completed a read."""
        key, index = (read.suspect_index, read.level), read.endpoint_index
        self.succeeded_at[index, read.level] = now
        self._replacements.pop((index, read.level), None)
        if read.level == STALE:
            self._latency_ms[index] = now - read.sent_at
        else:
            self._is_prompt[index] = now - read.sent_at <= PROMPT_FRACTION * timeout_ms
        if self.succeeded_at[key] < read.sent_at:
            grace_ms = max(GRACE_FRACTION * timeout_ms, GRACE_LATENCY_FACTOR * self._latency_ms[index])
            starts_at = max(read.sent_at + RESPONSE_TIME_FRACTION * timeout_ms, now + grace_ms)
            _, old_starts_at, old_ends_at = self._replacements.get(key, (0, now, now))
            if now >= old_ends_at or starts_at < old_starts_at:
                self._replacements[key] = index, starts_at, starts_at + timeout_ms

    def is_silent(self, index: int, since: float) -> bool:
        """Whether a node has completed no request of any kind since that time."""
        return all(self.succeeded_at[index, kind] < since for kind in (WRITES, QUORUM_READS, LOCAL_READS))

    def find_replacement(self, suspect_index: int, is_busy: bool, now: float) -> int | None:
        """Return the endpoint to use instead of a silent or busy node, or None if that node has not failed."""
        for level in reversed(CANARY_LEVELS):
            index, starts_at, ends_at = self._replacements.get((suspect_index, level), (0, now, now))
            if starts_at <= now < ends_at and (not is_busy or self._is_prompt.get(index)):
                return index
        return None
