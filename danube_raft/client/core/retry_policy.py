"""What a request does next after a timeout or an error. No I/O.

The policy only reads: the call's history and time limits, and what the client knows about its nodes. It returns a named
decision, which `Call` carries out.

- Slowness alone must not multiply the load. After a timeout, a request is retried for free if its connection is dead
  (`tcp_state.py`) or mute (`link.py`), if its node has failed (`silence.py`), or if it renews a lease. Any other
  duplicate needs the retry budget (`retry_budget.py`), or the request stays.
- A write with an unsettled attempt never fails as Rejected, unless the rejection applies to every attempt. It is
  retried until the deadline, and then fails as Uncertain.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from danube_raft import errors
from danube_raft.client.core.attempt_history import AttemptHistory
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.hedging import MAX_HEDGED_REQUEST_BYTES
from danube_raft.client.core.large_request import LIMIT_ERRORS
from danube_raft.client.core.operation_traits import OperationTraits
from danube_raft.client.core.retry_budget import REQUEST_OVERHEAD_BYTES
from danube_raft.client.core.silence import CANARY_DELAY_FRACTION
from danube_raft.client.core.time_limits import TimeLimits

RECHECK_INTERVAL_MS = 100
"""A request that may not fail over yet checks again after this time, or once its node may be silent."""
BYTES_PER_BACKOFF_MS = 512
MAX_UPLOAD_BACKOFF_MS = 500
"""A busy node's rejection adds a backoff that grows with the size of the request, because a retry uploads it again."""

BUSY_ERRORS = (errors.Overloaded, errors.Timeout, errors.Uncertain)
"""The errors of a node that has more work than it can complete in time."""

RETRYABLE_ERRORS = (errors.NotLeader, errors.NoLeader, *BUSY_ERRORS)
"""Errors for which a retry may succeed, on another node or later on the same node."""

TRANSIENT_ERRORS = (
    *RETRYABLE_ERRORS, errors.NoConnection, errors.Compacted, errors.FutureRevision, errors.ClusterIdMismatch,
    errors.Fatal,
)  # fmt: skip
"""Errors of a whole request that a mirror, lease, lock or observer outlasts by starting over."""
RETRY_BACKOFF_MIN_MS = 100
MAX_RETRY_BACKOFF_MS = 2_000
"""Bounds of the exponential backoff after such an error."""

NODE_SPECIFIC_ERRORS = (
    errors.Fatal, errors.NoSpace, errors.ProtocolVersion, errors.PermissionDenied, errors.Unauthenticated,
)  # fmt: skip
# Rejections that may be specific to one node, because they depend on its disk, data or version, or on a new permission
# that it has not applied yet. The request tries every endpoint once, and fails only if all of them reject it.

_LAGGING_NODE_ERRORS = (errors.ProtocolVersion, errors.NoLeader)
"""Rejections from a node that has missed a rise of the feature level."""

_DETERMINISTIC_ERRORS = (
    errors.InvalidArgument, errors.KeyEmpty, errors.RequestTooLarge, errors.TooManyOperations,
    errors.DuplicateKey, errors.Compacted, errors.FutureRevision, errors.LeaseNotFound, errors.LeaseExists,
)  # fmt: skip
# Rejections that depend on the command, not on the node. Any earlier attempt with the same serial was therefore either
# never applied or rejected in the same way.


class TimeoutDecision(Enum):
    """What to do with an attempt that has timed out before the deadline."""

    KEEP_WAITING = auto()
    """Send nothing, and decide again at `RetryPolicy.recheck_at`."""
    RECONNECT = auto()
    """Like FAIL_OVER, but on a connection that has been active since the attempt was sent."""
    FAIL_OVER = auto()
    """Retry at another endpoint, at no cost to the retry budget."""
    RETRY_FROM_BUDGET = auto()
    """Retry at the next endpoint, and pay for the duplicate."""


class ErrorDecision(Enum):
    """What to do after a node has responded to the current attempt with an error."""

    FAIL = auto()
    """Raise the error."""
    FAIL_UNCERTAIN = auto()
    """Raise that the outcome of a membership change is unknown."""
    TRY_NEXT_NODE = auto()
    """Retry at the next endpoint immediately."""
    BACK_OFF = auto()
    """Retry at the next endpoint after `RetryPolicy.backoff_ms`."""


class RetryPolicy(NamedTuple):
    """The decisions for one call at one moment. It has no state of its own, so a call builds one when it needs one."""

    traits: OperationTraits
    history: AttemptHistory
    time_limits: TimeLimits
    endpoints: Endpoints
    request_kind: str
    """The similar requests, whose successes show that a node works (`silence.py`)."""
    cost_bytes: int
    """What a duplicate costs."""
    is_large: bool
    """Whether the request exceeds the default limits (`large_request.py`)."""

    # ---------------------------------------------------------------- after a timeout

    def decide_after_timeout(
        self, request_id: int, is_link_dead: bool, is_movable: bool, now: float
    ) -> TimeoutDecision:
        """Decide about the current attempt, which was sent and has timed out."""
        if is_link_dead:
            return TimeoutDecision.RECONNECT
        if self.find_replacement(self.history.endpoint_index_by_id[request_id], now) is not None:
            return TimeoutDecision.FAIL_OVER
        if self.traits.is_renewal:
            # A lease bounds its own renewals, which must not depend on the budget that other requests have left.
            return TimeoutDecision.FAIL_OVER
        if request_id not in self.history.unsettled_ids:
            # The attempt is only a query of the node's limits, or a rejection has settled it.
            return TimeoutDecision.FAIL_OVER
        if self._is_late(request_id, now) and self._is_retry_covered(is_movable, now):
            return TimeoutDecision.RETRY_FROM_BUDGET
        return TimeoutDecision.KEEP_WAITING

    def recheck_at(self, endpoint_index: int, now: float) -> float:
        """Return when to decide again after KEEP_WAITING."""
        half_silent_at = self._succeeded_at(endpoint_index) + CANARY_DELAY_FRACTION * self.time_limits.silence_ms
        return max(now + RECHECK_INTERVAL_MS, half_silent_at)

    def find_replacement(self, endpoint_index: int, now: float) -> int | None:
        """Return the endpoint to use instead of a node that has failed, or None if it has not (`silence.py`)."""
        silence_ms = self.time_limits.silence_ms
        if now < self._last_success_sent_at(endpoint_index) + silence_ms:
            return None
        busy_until = self._succeeded_at(endpoint_index) + max(silence_ms, self.time_limits.estimate_busy_wait_ms())
        return self.endpoints.silence.find_replacement(endpoint_index, is_busy=now < busy_until, now=now)

    def _is_late(self, request_id: int, now: float) -> bool:
        """Whether an attempt has taken much longer than the last request, or its node is silent."""
        overdue_at = self.history.sent_at_by_id[request_id] + self.time_limits.estimate_busy_wait_ms()
        silent_at = self._succeeded_at(self.history.endpoint_index_by_id[request_id]) + self.time_limits.silence_ms
        return now >= overdue_at or now >= silent_at

    def _is_retry_covered(self, is_movable: bool, now: float) -> bool:
        """Whether the retry budget allows a duplicate of the request. For `is_movable`, see `write_routing.py`."""
        if not is_movable:
            return False
        if not self.traits.has_side_effects and self.history.is_newest_unsettled_a_hedge:
            # The size of a read's response is unknown, and a hedge is already fetching a second copy.
            return False
        return self.cost_bytes <= self.endpoints.retry_budget.read_balance(now)

    def _succeeded_at(self, endpoint_index: int) -> float:
        """When a node last completed a similar request."""
        return self.endpoints.silence.succeeded_at[endpoint_index, self.request_kind]

    def _last_success_sent_at(self, endpoint_index: int) -> float:
        """When that request was sent."""
        return self.endpoints.silence.last_success_sent_at[endpoint_index, self.request_kind]

    # ---------------------------------------------------------------- canaries

    def canaries_due_at(self, endpoint_index: int) -> float:
        """Return from when a node is suspect enough for canaries."""
        delay_ms = CANARY_DELAY_FRACTION * self.time_limits.silence_ms
        suspect_at = self._last_success_sent_at(endpoint_index) + delay_ms
        # Without the grace, a slow moment would multiply the connections of a fleet.
        return max(suspect_at, self.time_limits.started_at + 2 * self.time_limits.grace_ms)

    def needs_canaries(self, is_movable: bool, now: float) -> bool:
        """Whether the request is too expensive to test its node by a retry."""
        return self.cost_bytes > MAX_HEDGED_REQUEST_BYTES or not self._is_retry_covered(is_movable, now)

    # ---------------------------------------------------------------- after an error

    def decide_after_error(self, error: errors.DanubeRaftError) -> ErrorDecision:
        """Decide about the current attempt. The history must already show what the error has settled."""
        if isinstance(error, errors.StaleSerial):
            # All attempts have the same serial, and the nodes have forgotten its result.
            return ErrorDecision.FAIL
        has_untried_node = self.history.node_specific_failover_count + 1 < len(self.endpoints.addresses)
        if has_untried_node and self._is_node_specific(error):
            return ErrorDecision.TRY_NEXT_NODE
        if isinstance(error, RETRYABLE_ERRORS):
            return ErrorDecision.BACK_OFF
        if not self.history.may_be_applied:
            return ErrorDecision.FAIL

        # The error would claim that the request was not applied, but an earlier attempt is unsettled.
        if self.traits.is_write or isinstance(error, errors.ClusterIdMismatch):
            return ErrorDecision.BACK_OFF
        if self.traits.is_member_change:
            return ErrorDecision.FAIL_UNCERTAIN
        return ErrorDecision.FAIL

    def backoff_ms(self, error: errors.DanubeRaftError) -> int:
        """Return the delay of BACK_OFF, before jitter."""
        backoff_ms = self.time_limits.backoff_ms + self.time_limits.grace_ms
        if isinstance(error, BUSY_ERRORS):
            upload_bytes = self.cost_bytes - REQUEST_OVERHEAD_BYTES
            backoff_ms += min(upload_bytes // BYTES_PER_BACKOFF_MS, MAX_UPLOAD_BACKOFF_MS)
        return backoff_ms

    def rejects_every_attempt(self, error: errors.DanubeRaftError) -> bool:
        """Whether the rejection of one attempt shows that no other attempt of the write was applied."""
        return self.traits.is_write and isinstance(error, _DETERMINISTIC_ERRORS) and not self._is_node_specific(error)

    def select_cause(self, error: errors.DanubeRaftError) -> errors.DanubeRaftError:
        """Return the error to decide on and to report: `error`, or the last error if `error` would hide it."""
        last_error = self.history.last_error
        is_from_awaited_member = self.history.is_awaiting_feature_level and isinstance(error, _LAGGING_NODE_ERRORS)
        if last_error is not None and is_from_awaited_member:
            return last_error
        return error

    def _is_node_specific(self, error: errors.DanubeRaftError) -> bool:
        """Whether another node may serve a request that this node rejected with `error`."""
        if self.is_large and isinstance(error, LIMIT_ERRORS):
            return True
        if isinstance(error, errors.FutureRevision) and not self.traits.has_side_effects:
            # A revision that this node has not applied yet may exist on other nodes.
            return True
        return isinstance(error, NODE_SPECIFIC_ERRORS)
