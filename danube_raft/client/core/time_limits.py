"""How long one request and each of its attempts may take. No I/O.

    started_at                                                               deadline
    |-- attempt timeout --|-- 1.5 times as long --|  backoff  |-- ... -------|

The attempt timeout only says when to reconsider an attempt. Whether it is then retried is up to `retry_policy.py`.
"""

from __future__ import annotations

from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.operation_traits import OperationTraits
from danube_raft.wire import limits

ATTEMPT_TIMEOUT_GROWTH_FACTOR = 1.5
MAX_ATTEMPT_TIMEOUT_MS = 5_000
LATENCY_FACTOR = 2
"""At a node that completes other requests, a request is late after this multiple of the last latency."""
MAX_LATENCY_FRACTION = 0.6
"""It is late after this part of its timeout at the latest."""
DEADLINE_SAFETY_MARGIN_MS = 50
"""The node must respond this long before the deadline, so that the client can learn that a write was not applied."""
BACKOFF_MIN_MS = 10
MAX_BACKOFF_MS = 500
"""Bounds of the exponential backoff, with jitter, after a retryable rejection."""
DELETE_PROGRESS_INTERVAL_MS = 2_000
"""After this time, a node that is still deleting a large prefix reports how many keys it has deleted. The deadline is
extended while that number grows."""


class TimeLimits:
    """The deadline, the attempt timeout and the backoff of one call."""

    __slots__ = (
        "_deleted_count",
        "_endpoints",
        "_timeout_ms",
        "_traits",
        "attempt_timeout_ms",
        "backoff_ms",
        "base_attempt_timeout_ms",
        "deadline",
        "grace_ms",
        "last_progress_at",
        "lock_wait_deadline",
        "started_at",
    )

    def __init__(
        self,
        traits: OperationTraits,
        endpoints: Endpoints,
        now: float,
        timeout_ms: int,
        lock_wait_ms: int,
        base_attempt_timeout_ms: int,
        single_attempt: bool,
    ) -> None:
        self._traits = traits
        self._endpoints = endpoints
        self._timeout_ms = timeout_ms
        self.started_at = now
        self.deadline = now + timeout_ms + lock_wait_ms
        self.lock_wait_deadline = now + lock_wait_ms
        """When the wait for a lock ends. Each attempt sends the remaining time, so its response is not late."""
        self.last_progress_at = now
        """The start of the call, or its last progress report. A write is retried only for a limited time from here."""
        self._deleted_count = 0
        """How many keys a `delete_prefix` has deleted so far."""
        self.backoff_ms = BACKOFF_MIN_MS

        self.grace_ms = 0
        """The grace (`pacing.py`), limited so that the call can still fail over."""
        if endpoints.pacing.announced_slack_ms:
            self.grace_ms = min(endpoints.pacing.grace_ms(now), timeout_ms // 4)

        self.base_attempt_timeout_ms = base_attempt_timeout_ms
        self.attempt_timeout_ms = base_attempt_timeout_ms + self.grace_ms
        if single_attempt:
            self.attempt_timeout_ms = timeout_ms
        elif timeout_ms < 2 * self.attempt_timeout_ms and len(endpoints.addresses) > 1:
            # Even a short timeout leaves time for a second endpoint, since the first one may be frozen.
            self.attempt_timeout_ms = max(1, timeout_ms // 2)

    @property
    def silence_ms(self) -> int:
        """After this time without a success, a node is silent (`silence.py`). It does not grow with the retries."""
        return min(self.attempt_timeout_ms, self.base_attempt_timeout_ms)

    def estimate_busy_wait_ms(self) -> float:
        """Return how long an attempt may take at a node that completes other requests."""
        usual_ms = self._endpoints.estimate_latency_ms(self._traits.has_side_effects)
        return min(LATENCY_FACTOR * usual_ms, MAX_LATENCY_FRACTION * self._timeout_ms)

    def large_attempt_timeout_ms(self, now: float) -> float:
        """A large request can take seconds, and each retry would add as much work. Its node has just responded."""
        return max(self.attempt_timeout_ms, min(self.deadline - now, limits.MAX_REQUEST_DURATION_MS) / 2)

    def node_timeout_ms(self, now: float, lock_wait_ms: int, is_large: bool, is_quorum_read: bool) -> float:
        """Return the timeout that an attempt carries, after which the node stops working on it."""
        traits = self._traits
        remaining_ms = self.deadline - now
        max_ms: float
        if traits.is_write or is_quorum_read:
            # The request waits at its node through an election, and a late success completes the call. The node may
            # therefore respond until shortly before the deadline.
            is_short = remaining_ms < 10 * DEADLINE_SAFETY_MARGIN_MS
            remaining_ms -= remaining_ms / 10 if is_short else DEADLINE_SAFETY_MARGIN_MS
            max_ms = limits.MAX_REQUEST_DURATION_MS
        elif traits.is_renewal:
            # A late success counts too, but a working node must respond before two attempts have timed out.
            usual_ms = max(self.attempt_timeout_ms, self._endpoints.estimate_latency_ms(is_write=True))
            max_ms = LATENCY_FACTOR * usual_ms
        elif is_large:
            max_ms = self.large_attempt_timeout_ms(now) + lock_wait_ms
        else:
            # Any other response is not needed after the attempt times out.
            max_ms = self.attempt_timeout_ms + lock_wait_ms

        timeout_ms = max_ms if max_ms < remaining_ms else remaining_ms  # `min` is slower
        if traits.reports_progress:
            return min(timeout_ms / 2, DELETE_PROGRESS_INTERVAL_MS)
        return timeout_ms

    def lengthen_attempt_timeout(self) -> None:
        """Give the next attempt more time than the one that has timed out."""
        longer_ms = min(round(ATTEMPT_TIMEOUT_GROWTH_FACTOR * self.attempt_timeout_ms), MAX_ATTEMPT_TIMEOUT_MS)
        self.attempt_timeout_ms = max(self.attempt_timeout_ms, longer_ms)

    def lengthen_backoff(self) -> None:
        """Double the backoff for the next rejection."""
        self.backoff_ms = min(2 * self.backoff_ms, MAX_BACKOFF_MS)

    def record_progress(self, deleted_count: int, now: float) -> None:
        """Restart the timeout of a `delete_prefix`, if it has deleted more keys since its last report."""
        if deleted_count <= self._deleted_count:
            return
        self._deleted_count = deleted_count
        # The delete was not complete before this report, so every node still has its session.
        self.last_progress_at = now
        self.deadline = max(self.deadline, now + self._timeout_ms)
        self.backoff_ms = BACKOFF_MIN_MS
        # Wait for the next progress report instead of also sending the request to another node.
        self.attempt_timeout_ms = DELETE_PROGRESS_INTERVAL_MS + self.base_attempt_timeout_ms
