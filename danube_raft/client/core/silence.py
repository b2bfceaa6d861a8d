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

# The kinds of similar requests.
WRITES = "writes"
QUORUM_READS = "quorum reads"
LOCAL_READS = "local reads"
"""A partitioned node still serves these."""

CANARY_LEVELS = (STALE, LINEARIZABLE)
CANARY_DELAY_FRACTION = 0.5
"""Canaries start halfway through an attempt, so that their result is ready when the attempt times out."""
RESPONSE_TIME_FRACTION = 0.4
"""The silent node has at least this long to respond to its canary."""
LAG_TOLERANCE_FRACTION = 0.1
"""The *lag tolerance*: the silent node may also respond this much later than another node."""
LAG_TOLERANCE_LATENCY_FACTOR = 4
"""The tolerance grows with the other node's latency, because a congested link also loses packets of the canaries."""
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


class _Replacement(NamedTuple):
    """A node that has completed a read which the suspect node has not, and the period in which that counts."""

    endpoint_index: int
    starts_at: float
    ends_at: float


class Silence:
    """What one client knows about its nodes' responses."""

    def __init__(self) -> None:
        self.succeeded_at: dict[tuple[int, str], float] = defaultdict(_never)
        """By endpoint index, and by kind of request or level of a canary's read."""
        self.last_success_sent_at: dict[tuple[int, str], float] = defaultdict(_never)
        """When that request was sent, because a node that falls ever further behind keeps completing old requests."""
        self.next_canary_at: dict[int, float] = defaultdict(_never)
        """By suspect index: the earliest time of the next canaries, whichever call sends them."""
        self._latency_ms: dict[int, float] = defaultdict(float)
        """By endpoint index: how long the last stale read took."""
        self._is_prompt: dict[int, bool] = {}
        """By endpoint index: whether the last linearizable read was prompt."""
        self._replacements: dict[tuple[int, str], _Replacement] = {}
        """By suspect index and level."""

    def record_response(self, read: CanaryRead, now: float, timeout_ms: int) -> None:
        """Record that a node has completed a read. That clears this node, and counts against the suspect node."""
        index = read.endpoint_index
        self.succeeded_at[index, read.level] = now
        self._replacements.pop((index, read.level), None)

        latency_ms = now - read.sent_at
        if read.level == STALE:
            self._latency_ms[index] = latency_ms
        else:
            self._is_prompt[index] = latency_ms <= PROMPT_FRACTION * timeout_ms

        has_suspect_responded = self.succeeded_at[read.suspect_index, read.level] >= read.sent_at
        if not has_suspect_responded:
            self._offer_replacement(read, now, timeout_ms)

    def _offer_replacement(self, read: CanaryRead, now: float, timeout_ms: int) -> None:
        """Let the node that has completed a read replace the suspect node, unless another node can do so sooner."""
        index = read.endpoint_index
        lag_tolerance_ms = max(
            LAG_TOLERANCE_FRACTION * timeout_ms, LAG_TOLERANCE_LATENCY_FACTOR * self._latency_ms[index]
        )
        starts_at = max(read.sent_at + RESPONSE_TIME_FRACTION * timeout_ms, now + lag_tolerance_ms)

        key = (read.suspect_index, read.level)
        previous = self._replacements.get(key)
        if previous is None or now >= previous.ends_at or starts_at < previous.starts_at:
            self._replacements[key] = _Replacement(index, starts_at, ends_at=starts_at + timeout_ms)

    def is_silent(self, index: int, since: float) -> bool:
        """Whether a node has completed no request of any kind since that time."""
        return all(self.succeeded_at[index, kind] < since for kind in (WRITES, QUORUM_READS, LOCAL_READS))

    def find_replacement(self, suspect_index: int, is_busy: bool, now: float) -> int | None:
        """Return the endpoint to use instead of a silent or busy node, or None if that node has not failed."""
        # A node that has completed the linearizable read is preferred, because it is up to date.
        for level in reversed(CANARY_LEVELS):
            replacement = self._replacements.get((suspect_index, level))
            if replacement is None or not replacement.starts_at <= now < replacement.ends_at:
                continue
            if not is_busy or self._is_prompt.get(replacement.endpoint_index):
                return replacement.endpoint_index
        return None
