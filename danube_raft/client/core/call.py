"""The lifecycle of one request: all retry, failover and timeout decisions of the client, without I/O.

The caller owns the sockets and the clock (`now` is monotonic milliseconds). It sends what `next_attempt` returns,
reports the outcome with `on_sent` or `on_unreachable`, passes every reply to `receive`, and waits until `wake_at`.
The call is complete when `result` is set or `next_attempt` raises. The synchronous and asyncio clients share this code,
so they behave identically.

- If a connection is refused or lost, the request fails over to the next endpoint immediately. Retries continue until
  the deadline.
- After 1 s without a response, the request fails over if its connection is dead (`tcp_state.py`) or mute (`link.py`),
  if the budget covers that (`retry_budget.py`), or if its node has failed (`silence.py`). Each such retry waits longer.
  Otherwise the request stays. At `canary_at`, the caller sends `next_canaries`.
- A slow first attempt is hedged (`hedging.py`). At `hedge_at`, the caller calls `start_hedge`, and `on_hedge_sent` if
  it sends the hedge before the next attempt. A hedge may complete the call, but its failure causes no retry or error.
- All attempts of a write carry the same serial, so the nodes deduplicate them. While an attempt is unsettled, the
  later ones repeat its `min_revision`, which identifies them as duplicates after any pause (`kv/expired_sessions.py`).
- Each attempt has its own request ID, which identifies late replies. A late success completes the call. A late
  rejection settles only its own attempt.
- A write with an unsettled attempt never fails as Rejected, unless the rejection applies to every attempt. At the
  deadline, it fails as Uncertain.
- A request above the default limits goes only to a node that has just reported higher limits (`large_request.py`).
- A request belongs to one cluster, and is never retried in another cluster (`cluster.py`).
"""

from __future__ import annotations

import math
from typing import NamedTuple, cast

from danube_raft import errors
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.hedging import MAX_HEDGED_REQUEST_BYTES, has_omitted_records
from danube_raft.client.core.large_request import LIMIT_ERRORS, LargeRequest
from danube_raft.client.core.link import BYPASS_LINK_PREFIX, Link
from danube_raft.client.core.retry_budget import REQUEST_OVERHEAD_BYTES, RETRY_SHARE, RetryBudget
from danube_raft.client.core.session import ClientSession, SessionToken
from danube_raft.client.core.silence import (
    CANARY_DELAY_FRACTION,
    CANARY_LEVELS,
    LOCAL_READS,
    QUORUM_READS,
    WRITES,
    CanaryRead,
)
from danube_raft.client.runtime.claim import Claim
from danube_raft.net import describe_dns_failures
from danube_raft.wire import client as wire
from danube_raft.wire import codec, limits
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.lease_operations import LockOp
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.transactions import TXN, longest_list_length, parse_nested_txn

TIMEOUT_MS = 5_000
"""Default timeout of a request."""
MAX_TIMEOUT_MS = 2**31 - 1
"""The maximum timeout: 24 days, the longest that all relevant system calls accept."""
ATTEMPT_TIMEOUT_MS = 1_000
"""A request may fail over if its endpoint does not respond within this time, or within half of the timeout."""
ATTEMPT_TIMEOUT_GROWTH_FACTOR, MAX_ATTEMPT_TIMEOUT_MS = 1.5, 5_000
LATENCY_FACTOR, MAX_LATENCY_FRACTION = 2, 0.6
"""At a node that completes others, a request is late after this multiple of the last latency or part of its timeout."""
RECHECK_INTERVAL_MS = 100
"""A request that may not fail over yet checks again after this time, or once its node may be silent."""
MAX_SILENCE_MS = 3_000
"""While writes succeed this often, their node is merely overloaded, and moving the backlog would add to that."""
RENEWAL_OPS = ("lease_keep_alive", "lease_confirm")
DEADLINE_SAFETY_MARGIN_MS = 50
"""The node must respond this long before the deadline, so that the client can learn that a write was not applied."""
RESPONSE_WAIT_MIN_MS = 1_000
"""A shorter timeout says nothing about a connection."""
RESPONSE_MARGIN_MS = 1_000
"""A busy or distant node may report a timeout this much too late."""
UPLOAD_BYTES_PER_MS_MIN = 1
"""The narrowest link on which a request with a long timeout is uploaded without interruption."""
BACKOFF_MIN_MS = 10
MAX_BACKOFF_MS = 500
"""Bounds of the exponential backoff, with jitter, after a retryable rejection."""
BYTES_PER_BACKOFF_MS = 512
MAX_UPLOAD_BACKOFF_MS = 500
"""A busy node's rejection adds a backoff that grows with the size of the request, because a retry uploads it again."""

MIN_TURNS_PER_CALL = 3
MAX_AUTH_FAILURES = 3
"""Failed handshakes after which an endpoint is considered to reject the access key. The first failures may have other
causes: the key file may contain two keys, or the node may have restarted during a handshake."""

SERIAL_WINDOW_FULL_MESSAGE = (
    "the write was not sent: too many writes have started since the oldest one still in flight; try again shortly"
)
"""The error message for a write whose session has no free serial (see `ClientSession`)."""

BUSY_ERRORS = (errors.Overloaded, errors.Timeout, errors.Uncertain)
"""The errors of a node that has more work than it can complete in time."""

RETRYABLE_ERRORS = (errors.NotLeader, errors.NoLeader, *BUSY_ERRORS)
"""Errors for which a retry may succeed, on another node or later on the same node."""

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

DELETE_PROGRESS_INTERVAL_MS = 2_000
"""After this time, a node that is still deleting a large prefix reports how many keys it has deleted. The deadline is
extended while that number grows."""

_CLUSTER_AGNOSTIC_OPS = ("status", "leadership_poll")
"""Operations that describe a node, regardless of which cluster it belongs to."""


class Attempt(NamedTuple):
    """Send `body` to `endpoint`. If there is no connection until `connect_deadline`, the endpoint is unreachable."""

    endpoint: str
    body: bytes
    connect_deadline: float
    request_id: int
    min_active_at: float = -math.inf
    """A link with an older `active_at` must be replaced, because what has killed one connection may have killed all."""


class Call:
    """One request and its attempts.

    With `single_attempt`, there is a single attempt, which may take until the deadline. A nonzero `cluster_id` pins the
    request to that cluster. For `is_idle`, see `Endpoints.select_initial_index`. With a `claim`, a write uses the
    claim's reserved serial, and no attempt starts after the claim has become inactive.
    """

    __slots__ = (
        "_args",
        "_attempt_timeout_ms",
        "_auth_failed_endpoints",
        "_auth_failure",
        "_backoff_ms",
        "_claim",
        "_consistency",
        "_cost_bytes",
        "_current_request_id",
        "_deadline",
        "_deleted_count",
        "_endpoint_by_request_id",
        "_endpoint_index",
        "_endpoints",
        "_grace_ms",
        "_has_reply",
        "_has_side_effects",
        "_has_started",
        "_hedge_endpoint_index",
        "_hedge_request_ids",
        "_initial_endpoint_index",
        "_kind",
        "_large_request",
        "_last_error",
        "_last_progress_at",
        "_late_endpoint_index",
        "_latency_class",
        "_link",
        "_lock_wait_deadline",
        "_min_link_active_at",
        "_node_specific_failovers",
        "_op",
        "_port_failure",
        "_sent_at_by_request_id",
        "_serial",
        "_session",
        "_session_token",
        "_single_attempt",
        "_started_at",
        "_timeout_count",
        "_timeout_ms",
        "_unsettled_request_ids",
        "canary_at",
        "canary_reads",
        "cluster_id",
        "first_sent_at",
        "hedge_at",
        "is_movable",
        "is_renewal",
        "is_write",
        "node_id",
        "result",
        "revision",
        "unanswered_since",
        "wait_until",
    )  # fmt: skip

    def __init__(  # noqa: PLR0915 -- only fields and their documentation
        self,
        session: ClientSession,
        endpoints: Endpoints,
        op: str,
        args: WireArray,
        now: float,
        timeout_ms: int = TIMEOUT_MS,
        consistency: str | None = None,
        single_attempt: bool = False,
        cluster_id: int = 0,
        is_idle: bool = False,
        claim: Claim | None = None,
    ) -> None:
        wire.validate_before_sending(op, args, timeout_ms, consistency)
        self.result: WireArray | None = None
        """The result fields of the reply."""
        self.revision = 0
        """The store revision at the time of the reply."""
        self.node_id = 0
        """The node that replied."""
        self.cluster_id = cluster_id
        """The cluster that the request is for, or 0 if it is not known yet."""
        self.first_sent_at: float | None = None
        """When the first attempt was sent, or None if no attempt was."""
        self.wait_until = now
        self.hedge_at = self.canary_at = math.inf
        """When to call `start_hedge` and `next_canaries`."""
        self.canary_reads: dict[int, CanaryRead] = {}
        """The reads without a response, by request ID."""
        self._cost_bytes = 0
        """What a duplicate costs."""
        self.is_movable = True
        """Set by the caller: whether the budget covers the other unfinished writes."""
        self._link: Link | None = None
        self._late_endpoint_index = 0
        """Where an attempt has first timed out."""
        self._min_link_active_at = -math.inf
        self.unanswered_since: float | None = None
        """When the call started, if two attempts and two seconds have passed without any response."""
        self.is_renewal = op in RENEWAL_OPS
        self.is_write = wire.needs_deduplication_serial(op)
        self._has_side_effects = self.is_write or OPERATIONS[op].kind == WRITE or op == "change_members"
        read_kind = QUORUM_READS if consistency == wire.LINEARIZABLE else LOCAL_READS
        self._kind = WRITES if self._has_side_effects else read_kind
        self._session, self._endpoints = session, endpoints
        self._session_token: SessionToken | None = None
        """The `min_revision` of the last attempt."""
        self._op = op
        self._args = args
        self._large_request: LargeRequest | None = None
        self._consistency = consistency
        self._claim = claim
        self._serial = session.begin_write(claim) if self.is_write else None
        self._started_at = self._last_progress_at = now
        lock_wait_ms = min(_parse_lock_args(args).wait_ms, limits.MAX_REQUEST_DURATION_MS) if op == "lock" else 0
        self._timeout_ms = timeout_ms
        self._deadline = now + timeout_ms + lock_wait_ms
        self._deleted_count = 0
        """How many keys a `delete_prefix` has deleted so far."""
        self._lock_wait_deadline = now + lock_wait_ms
        """When the wait for a lock ends. Each attempt sends the remaining time, so its response is not late."""
        self._single_attempt = single_attempt
        self._grace_ms = endpoints.pacing.announced_slack_ms and min(endpoints.pacing.grace_ms(now), timeout_ms // 4)
        """The grace (`pacing.py`), limited so that the call can still fail over."""
        self._attempt_timeout_ms = timeout_ms if single_attempt else ATTEMPT_TIMEOUT_MS + self._grace_ms
        if timeout_ms < 2 * self._attempt_timeout_ms and not single_attempt and len(endpoints.addresses) > 1:
            # Even a short timeout leaves time for a second endpoint, since the first one may be frozen.
            self._attempt_timeout_ms = max(1, timeout_ms // 2)
        # `members` goes to the node that serves reads, to detect whether that node is partitioned.
        self._endpoint_index = (
            endpoints.preferred_index
            if op == "members"
            else endpoints.select_initial_index(self.is_write, is_idle, now)
        )
        self._initial_endpoint_index = self._endpoint_index
        self._latency_class = (
            None if single_attempt or len(endpoints.addresses) == 1 else endpoints.hedging.classify(op, consistency)
        )
        """None if the request is never hedged."""
        self._hedge_request_ids: tuple[int, ...] = ()
        self._hedge_endpoint_index = 0
        self._sent_at_by_request_id: dict[int, float] = {}
        self._endpoint_by_request_id: dict[int, int] = {}
        """The endpoint index of every attempt that was sent, by request ID."""
        self._unsettled_request_ids: tuple[int, ...] = ()
        """The request ids of the attempts that were sent and not rejected."""
        self._current_request_id = 0
        """Request ID of the current attempt, which may not have been sent yet. 0 during a backoff."""
        self._has_started = self._has_reply = False
        self._backoff_ms = BACKOFF_MIN_MS
        self._timeout_count = self._node_specific_failovers = 0
        """The failovers after a timeout, and after rejections that may be specific to one node."""
        self._auth_failed_endpoints: tuple[int, ...] = ()
        """The endpoint index of each rejection of the access key."""
        self._auth_failure = self._port_failure = ""
        """The reason for the last rejection of the access key."""
        self._last_error: errors.DanubeRaftError | None = None

    @property
    def wake_at(self) -> float:
        """When the call needs attention if no reply arrives."""
        if self.hedge_at <= self.canary_at <= self.wait_until:
            return self.hedge_at  # the usual order, for which `min` is too slow
        return min(self.wait_until, self.hedge_at, self.canary_at)

    @property
    def fields(self) -> WireArray:
        """The `result` of a call that has succeeded."""
        assert self.result is not None
        return self.result

    def close(self) -> int:
        """Release the call's serial, and return the number of freed write permits."""
        return 0 if self._serial is None else self._session.end_write(self._serial)

    @property
    def retry_budget(self) -> RetryBudget:
        """The budget that this call shares with the client's other calls."""
        return self._endpoints.retry_budget

    @property
    def endpoint(self) -> str:
        """The endpoint of the current attempt, or of the next attempt during a backoff."""
        return self._endpoints.addresses[self._endpoint_index]

    @property
    def is_unanswered(self) -> bool:
        """Whether two attempts have timed out without any response, as behind a proxy that drops them."""
        return not self._has_reply and self._timeout_count >= 2

    @property
    def is_lock(self) -> bool:
        """Whether the node may hold the request for a long time, while it responds to later requests."""
        return self._op == "lock"

    def response_due_at(self, now: float) -> float:
        """Return by when a working connection has delivered the response to anything that this call sends now."""
        wait_ms = max(self._deadline - now, RESPONSE_WAIT_MIN_MS)
        if wait_ms > limits.MAX_REQUEST_DURATION_MS:
            wait_ms = min(wait_ms, self._estimate_max_response_ms(now))
        pacing = self._endpoints.pacing
        if pacing.announced_slack_ms:
            wait_ms += pacing.slack_ms(now)
        return now + wait_ms + RESPONSE_MARGIN_MS

    def _estimate_max_response_ms(self, now: float) -> float:
        """How long a response may take, however long the call's timeout is."""
        upload_ms = self._cost_bytes / UPLOAD_BYTES_PER_MS_MIN
        # The size of the response is unknown, so each new connection gets more time for it than the last.
        download_ms = now - self._started_at
        return upload_ms + limits.MAX_REQUEST_DURATION_MS + download_ms

    def is_stuck_write(self, now: float) -> bool:
        """Whether this is a write whose node has completed no write for a long time."""
        succeeded_at = self._endpoints.silence.succeeded_at[self._endpoint_index, WRITES]
        return self.is_write and now > succeeded_at + MAX_SILENCE_MS

    def on_link_replaced(self, now: float) -> None:
        """Stop waiting for the current attempt, whose connection was closed."""
        if self._current_request_id in self._endpoint_by_request_id:
            self.wait_until = min(self.wait_until, now)

    def follow_write(self, endpoint: str, is_movable: bool, now: float) -> None:
        """Send the next attempt where an earlier write waits, unless the writes should and can leave that endpoint.

        At any other endpoint, this write would be preceded by hedges of all unfinished writes (`write_order.py`).
        """
        endpoints = self._endpoints
        if self._current_request_id or endpoint not in endpoints.addresses:
            return
        index = endpoints.addresses.index(endpoint)
        if self._find_replacement(index, now) is not None:
            return
        if not is_movable or index == endpoints.select_initial_index(is_write=True, is_idle=True, now=now):
            self._endpoint_index = self._initial_endpoint_index = index

    def next_attempt(self, now: float) -> Attempt | None:
        """Return the attempt to send now, or None to wait until `wake_at`. Raises the error of a failed request."""
        if self._current_request_id in self._endpoint_by_request_id and now >= min(self.wait_until, self._deadline):
            if now < self._deadline and not self._try_leave_node(now):
                recheck_at = max(
                    now + RECHECK_INTERVAL_MS, self._silent_at(self._endpoint_index, CANARY_DELAY_FRACTION)
                )
                self.hedge_at, self.wait_until = math.inf, min(recheck_at, self._deadline)
                if self.canary_at == math.inf and len(self._endpoints.addresses) > 1:
                    self.canary_at = recheck_at
                return None
            self._on_attempt_timeout(now)
        if now >= self._deadline:
            raise self._build_final_error()
        if now < self.wait_until:
            return None
        if (self._single_attempt and self._has_started) or (self._claim is not None and not self._claim.is_active):
            raise self._build_final_error()
        if self.cluster_id:
            self._check_cluster_id(self.cluster_id)
        if self._current_request_id:
            self._schedule_retry(now, 0)
            self._rotate_endpoint(self._find_replacement(self._endpoint_index, now))
        if (
            self.is_write
            and self._endpoint_by_request_id
            and now - self._last_progress_at > limits.WRITE_RETRY_WINDOW_MS
        ):
            raise self._build_final_error()
        self._has_started = True
        turn_at = None if self._endpoints.pacing.outage is None else self._take_turn(now)
        endpoint_index = None if turn_at else self._endpoints.next_available_index(self._endpoint_index, now)
        if endpoint_index is None:
            self.wait_until = min(turn_at or self._endpoints.retry_at, self._deadline)
            return None
        self._endpoint_index = endpoint_index
        self._current_request_id = self._session.next_request_id()
        connect_deadline = min(now + self._endpoints.connect_timeout_ms + self._grace_ms, self._deadline)
        body = self._encode_request(self._current_request_id, now, self._consistency)
        self._cost_bytes = (size_bytes := len(body)) + REQUEST_OVERHEAD_BYTES
        if size_bytes > MAX_HEDGED_REQUEST_BYTES or self._large_request is not None:
            self._latency_class = None
        if (large_request := self._large_request) is not None:
            if endpoint_index != large_request.admitting_endpoint_index:
                large_request.query_ids.append(self._current_request_id)
                body = wire.pack_operation(StatusOp(), self._current_request_id)
            large_request.admitting_endpoint_index = None
        fields = (self.endpoint, body, connect_deadline, self._current_request_id, self._min_link_active_at)
        return codec.new_tuple(Attempt, fields)

    def _on_attempt_timeout(self, now: float) -> None:
        if not self._timeout_count:
            self._late_endpoint_index = self._endpoint_index
        self._timeout_count += 1
        if self.is_unanswered and now >= self._started_at + 2 * ATTEMPT_TIMEOUT_MS:
            self.unanswered_since = self._started_at
        longer_ms = min(round(ATTEMPT_TIMEOUT_GROWTH_FACTOR * self._attempt_timeout_ms), MAX_ATTEMPT_TIMEOUT_MS)
        self._attempt_timeout_ms = max(self._attempt_timeout_ms, longer_ms)
        self._endpoints.deprioritize(self._endpoint_index)

    def on_sent(self, now: float, link: Link | None = None) -> None:
        """Record that the last `Attempt` was sent."""
        if self.first_sent_at is None:
            self.first_sent_at = now
        self._link = link
        self._endpoint_by_request_id[self._current_request_id] = self._endpoint_index
        timeout_ms: float = self._attempt_timeout_ms
        if self._large_request is None:
            self._unsettled_request_ids += (self._current_request_id,)
        elif self._current_request_id not in self._large_request.query_ids:
            self._unsettled_request_ids += (self._current_request_id,)
            timeout_ms = self._large_attempt_timeout_ms(now)
        self.wait_until = (max(now, self._lock_wait_deadline) if self._op == "lock" else now) + timeout_ms
        if self.wait_until >= self._deadline:
            self.wait_until = self._deadline
        elif len(self._endpoints.addresses) > 1:
            self.canary_at = self.wait_until - (1 - CANARY_DELAY_FRACTION) * self._attempt_timeout_ms
        if self._latency_class is not None and not self._sent_at_by_request_id:
            self.hedge_at = now + self._grace_ms + self._endpoints.hedging.select_delay_ms(self._latency_class, now)
        self._sent_at_by_request_id[self._current_request_id] = now

    def _try_leave_node(self, now: float) -> bool:
        """Whether to retry the current attempt, which has timed out. This spends what the retry needs."""
        sent_at = self._sent_at_by_request_id[self._current_request_id]
        if self._link is not None and self._link.is_dead(now):
            self._min_link_active_at = sent_at
            return True
        has_node_failed = self._find_replacement(self._endpoint_index, now) is not None
        # A lease bounds its own renewals, which must not depend on the budget that other requests have left.
        if has_node_failed or self.is_renewal or self._current_request_id not in self._unsettled_request_ids:
            return True
        is_late = now >= min(sent_at + self._estimate_busy_wait_ms(), self._silent_at(self._endpoint_index))
        if may_retry := is_late and self._is_retry_covered(now):
            self.retry_budget.spend(self._cost_bytes, now)
        return may_retry

    def _estimate_busy_wait_ms(self) -> float:
        usual_ms = self._endpoints.estimate_latency_ms(self._has_side_effects)
        return min(LATENCY_FACTOR * usual_ms, MAX_LATENCY_FRACTION * self._timeout_ms)

    def _is_retry_covered(self, now: float) -> bool:
        # The size of a read's response is unknown, and a hedge is already fetching a second copy.
        is_hedged = max(self._unsettled_request_ids, default=0) in self._hedge_request_ids
        is_hedged_read = is_hedged and not self._has_side_effects
        return self.is_movable and not is_hedged_read and self._cost_bytes <= self.retry_budget.read_balance(now)

    def _silent_at(self, index: int, fraction: float = 1) -> float:
        return self._endpoints.silence.succeeded_at[index, self._kind] + fraction * self._silence_ms

    def _suspect_at(self, index: int, fraction: float = 1) -> float:
        return self._endpoints.silence.last_success_sent_at[index, self._kind] + fraction * self._silence_ms

    @property
    def _silence_ms(self) -> int:
        return min(self._attempt_timeout_ms, ATTEMPT_TIMEOUT_MS)

    def _find_replacement(self, index: int, now: float) -> int | None:
        if now < self._suspect_at(index):
            return None
        silence = self._endpoints.silence
        busy_until = silence.succeeded_at[index, self._kind] + max(self._silence_ms, self._estimate_busy_wait_ms())
        return silence.find_replacement(index, now < busy_until, now)

    def next_canaries(self, now: float) -> dict[str, bytes]:
        """Return the canaries to send once each link is connected, by link name. Moves `canary_at` past `now`."""
        silence, suspect_index, timeout_ms = self._endpoints.silence, self._endpoint_index, self._attempt_timeout_ms
        # Without the grace, a slow moment would multiply the connections of a fleet.
        due_at = max(self._suspect_at(suspect_index, CANARY_DELAY_FRACTION), self._started_at + 2 * self._grace_ms)
        if now < max(due_at, silence.next_canary_at[suspect_index]):
            # While another call sends canaries, a timer for each call of a backlog would take the client's CPU time.
            self.canary_at = due_at if now < due_at else math.inf
            return {}
        self.canary_at = now + CANARY_DELAY_FRACTION * timeout_ms
        if self._cost_bytes <= MAX_HEDGED_REQUEST_BYTES and self._is_retry_covered(now):
            return {}
        silence.next_canary_at[suspect_index], self.canary_at, canaries = self.canary_at, now + timeout_ms, {}
        for index, address in enumerate(self._endpoints.addresses):
            body = b""
            for level in CANARY_LEVELS:
                request_id = self._session.next_request_id()
                self.canary_reads[request_id] = CanaryRead(suspect_index, index, level, now)
                body += wire.pack_operation(EMPTY_RANGE_READ, request_id, timeout_ms, level)
            canaries[BYPASS_LINK_PREFIX + address if index == suspect_index else address] = body
        return canaries

    def start_hedge(self, now: float) -> Attempt | None:
        """Return the hedge to send, if any. Requires `now` ≥ `hedge_at`, and moves `hedge_at` past `now`."""
        self.hedge_at = math.inf
        if now >= self.wait_until or not self._can_hedge():
            return None
        endpoint_index = self._endpoints.reserve_hedge(self._endpoint_index, now)
        if endpoint_index is None:
            # By the time the attempt is twice as old, another request's hedge may have found a faster node.
            self.hedge_at = 2 * now - self._sent_at_by_request_id[self._current_request_id]
            return None
        return self._build_hedge(endpoint_index, now)

    def start_hedge_at(self, endpoint: str, now: float) -> Attempt | None:
        """Return a hedge of this write to send ahead of a later write, if possible. It replaces an unsent hedge."""
        addresses = self._endpoints.addresses
        expires_at = min(self._deadline, self._last_progress_at + limits.WRITE_RETRY_WINDOW_MS)
        if now >= expires_at or endpoint not in addresses or self._single_attempt or not self._can_hedge():
            return None
        try:
            # Only its encoding shows whether a write that has had no attempt is a large request.
            hedge = None if self._large_request else self._build_hedge(addresses.index(endpoint), now)
        except errors.DanubeRaftError:
            return None
        return None if self._large_request else hedge

    def _can_hedge(self) -> bool:
        if self._claim is not None and not self._claim.is_active:
            return False
        if self.cluster_id:
            return self.cluster_id == self._session.cluster_id
        # Only the cluster ID in its attempts keeps a write from being applied in two clusters.
        return not self._unsettled_request_ids and self._session.cluster_id != 0 and not self._current_request_id

    def _build_hedge(self, endpoint_index: int, now: float) -> Attempt:
        request_id = self._session.next_request_id()
        # A partitioned or lagging node may serve a session read sooner than any other, but must not win the client.
        needs_current_node = not self._has_side_effects and self._consistency != wire.STALE
        body = self._encode_request(request_id, now, wire.LINEARIZABLE if needs_current_node else self._consistency)
        self._hedge_endpoint_index = endpoint_index
        self._hedge_request_ids += (request_id,)
        return Attempt(self._endpoints.addresses[endpoint_index], body, self.wait_until, request_id)

    def on_hedge_sent(self, now: float) -> None:
        """Record that the last hedge was sent."""
        request_id = self._hedge_request_ids[-1]
        self._endpoint_by_request_id[request_id] = self._hedge_endpoint_index
        self._sent_at_by_request_id[request_id] = now
        self._unsettled_request_ids += (request_id,)
        self.retry_budget.spend(self._cost_bytes, now)

    def _large_attempt_timeout_ms(self, now: float) -> float:
        """A large request can take seconds, and each retry would add as much work. Its node has just responded."""
        return max(self._attempt_timeout_ms, min(self._deadline - now, limits.MAX_REQUEST_DURATION_MS) / 2)

    def on_unreachable(self, link_name: str, now: float, auth_failure: str = "", port_failure: str = "") -> None:
        """Record that the connection to an endpoint was refused or lost, or was not established in time.

        The last two arguments are the fields of `HandshakeFailure`. Raises Unauthenticated if no endpoint is left to
        try.
        """
        endpoint = link_name.removeprefix(BYPASS_LINK_PREFIX)
        # A handshake can fail long after its attempt, while the call waits for its turn.
        self._port_failure = port_failure or self._port_failure
        addresses, pacing = self._endpoints.addresses, self._endpoints.pacing
        if auth_failure:
            self._auth_failure = auth_failure
            pacing.end_outage()
        elif port_failure and all(addresses[index] == endpoint for index in self._auth_failed_endpoints):
            # During a key rotation, this endpoint may have failed the handshake with the client's other key.
            self._auth_failure = ""
        if not self._current_request_id or self.endpoint != endpoint:
            return
        if auth_failure:
            if self._record_auth_failure(auth_failure):
                self._endpoints.mark_down(self._endpoint_index, now)
        elif link_name == endpoint or self._endpoints.silence.is_silent(self._endpoint_index, now - self._silence_ms):
            # A node that serves on the first connection is up, even if no second one opens.
            pacing.record_failure(self._endpoint_index, len(addresses), self._session.random, now)
            self._endpoints.mark_down(self._endpoint_index, now)
        self._rotate_endpoint()
        self._schedule_retry(now, 0)

    def _record_auth_failure(self, auth_failure: str) -> bool:
        """Count a failed handshake, and return whether the endpoint rejects the access key.

        Raises Unauthenticated if no other endpoint can be expected to accept it.
        """
        self._auth_failed_endpoints += (self._endpoint_index,)
        if self._auth_failed_endpoints.count(self._endpoint_index) < MAX_AUTH_FAILURES:
            return False
        # If the access key has worked before, keep trying, because an endpoint that is down may recover.
        endpoint_indexes = range(len(self._endpoints.addresses))
        if not self._endpoints.has_responded or all(
            self._auth_failed_endpoints.count(endpoint_index) >= MAX_AUTH_FAILURES
            for endpoint_index in endpoint_indexes
        ):
            raise self.classify_local_error(errors.Unauthenticated(auth_failure))
        return True

    def classify_local_error(self, error: errors.DanubeRaftError) -> errors.DanubeRaftError:
        """Return the error for a local failure: `error`, or Uncertain if a write has an unsettled attempt."""
        return self._build_final_error() if self._has_side_effects and self._unsettled_request_ids else error

    def receive(self, reply: wire.WireReply, now: float) -> None:
        """Process one reply. Ignores replies to other requests, and replies after the call has completed."""
        request_id = reply[wire.REPLY_REQUEST_ID]
        if request_id not in self._endpoint_by_request_id or self.result is not None:
            read = self.canary_reads.pop(request_id, None)
            # A node whose read queue is full is busy, and has not failed.
            is_serving = reply[wire.REPLY_STATUS] in (wire.STATUS_OK, errors.Overloaded.code)
            if read is not None and is_serving and self._session.cluster_id in (0, reply[wire.REPLY_CLUSTER_ID]):
                self._endpoints.silence.record_response(read, now, self._attempt_timeout_ms)
            return
        self._has_reply = True
        self._endpoints.mark_up(self._endpoint_by_request_id[request_id])
        if reply[wire.REPLY_STATUS] == wire.STATUS_OK:
            if self._large_request is not None and request_id in self._large_request.query_ids:
                if request_id == self._current_request_id:
                    self._on_node_limits(self._large_request, reply, now)
                return
            self._check_cluster_id(reply[wire.REPLY_CLUSTER_ID])
            if self._hedge_request_ids and self._should_await_full_result(reply):
                return
            self.cluster_id = reply[wire.REPLY_CLUSTER_ID]
            self.result = reply[wire.REPLY_RESULT :]
            self.revision = reply[wire.REPLY_REVISION]
            self.node_id = reply[wire.REPLY_NODE_ID]
            endpoint_index = self._endpoint_by_request_id[request_id]
            self._endpoints.record_success(
                endpoint_index, self._initial_endpoint_index, self.is_write, now - self._started_at, now
            )
            silence, key = self._endpoints.silence, (endpoint_index, self._kind)
            silence.succeeded_at[key] = now
            silence.last_success_sent_at[key] = sent_at = self._sent_at_by_request_id[request_id]
            if self._timeout_count and self._kind != LOCAL_READS and self._late_endpoint_index != endpoint_index:
                # The retry has served as a canary for the requests that it has left without a budget.
                read = CanaryRead(self._late_endpoint_index, endpoint_index, wire.LINEARIZABLE, self._started_at)
                silence.record_response(read, now, self._silence_ms)
            self._endpoints.retry_budget.deposit(RETRY_SHARE * self._cost_bytes)
            if len(self._unsettled_request_ids) > 1 and not self.is_write:
                self.retry_budget.spend((len(self._unsettled_request_ids) - 1) * len(codec.pack(self.result)), now)
            if self._latency_class is not None:
                self._endpoints.hedging.record_latency(self._latency_class, now - sent_at)
            if self._op not in _CLUSTER_AGNOSTIC_OPS:
                self._session.revisions.observe(self.cluster_id, self.revision)
            return
        if self._session.token is not None:
            # A `lock` or a write may have been rejected because its revision was too old.
            self._session.observe(reply[wire.REPLY_CLUSTER_ID], reply[wire.REPLY_REVISION])
        self._on_error_reply(request_id, decode_error(reply), now)

    def _should_await_full_result(self, reply: wire.WireReply) -> bool:
        """Whether a hedged write lacks records that its other attempt will return. A retry ends the wait."""
        return (
            self.is_write
            and max(self._endpoint_by_request_id) in self._hedge_request_ids
            and has_omitted_records(self._op, self._args, reply[wire.REPLY_RESULT :])
        )

    def _on_node_limits(self, large_request: LargeRequest, reply: wire.WireReply, now: float) -> None:
        """Send a large request to the node that has reported its limits, or reject the attempt on the node's behalf."""
        error = large_request.find_exceeded_limit(StatusOp.read_result(reply[wire.REPLY_RESULT :]).status)
        if error is None:
            large_request.admitting_endpoint_index = self._endpoint_index
            self._schedule_retry(now, 0)
        else:
            self._on_error_reply(self._current_request_id, error, now)

    def _check_cluster_id(self, cluster_id: int) -> None:
        """Raise an error if the client has switched from the given cluster to another."""
        session_token = self._session.revisions.token
        current_cluster_id = 0 if session_token is None else session_token.cluster_id
        if (
            cluster_id == current_cluster_id
            or not cluster_id
            or not current_cluster_id
            or self._op in _CLUSTER_AGNOSTIC_OPS
        ):
            return
        message = (
            f"{self._op} was for cluster {cluster_id}, but the client has switched to cluster {current_cluster_id}"
        )
        if self._has_side_effects and self._unsettled_request_ids:
            raise errors.Uncertain(f"{message}; it may have been applied in the old cluster")
        raise errors.ClusterIdMismatch(message)

    def _encode_request(self, request_id: int, now: float, consistency: str | None) -> bytes:
        remaining_ms = self._deadline - now
        # A response to a read is not needed after the attempt times out. A write may be acknowledged until shortly
        # before the deadline, because a late success completes the call.
        args, lock_wait_ms = self._args, 0
        if self._op == "lock":
            lock_wait_ms = max(0, round(self._lock_wait_deadline - now))
            args = _parse_lock_args(args)._replace(wait_ms=lock_wait_ms).to_wire(len(args))
        if self.is_write:
            is_short = remaining_ms < 10 * DEADLINE_SAFETY_MARGIN_MS
            margin_ms = remaining_ms / 10 if is_short else DEADLINE_SAFETY_MARGIN_MS
            remaining_ms = min(remaining_ms - margin_ms, limits.MAX_REQUEST_DURATION_MS)
        elif self.is_renewal:
            # A late success counts too, but a working node must respond before `is_unanswered` holds.
            usual_ms = max(self._attempt_timeout_ms, self._endpoints.estimate_latency_ms(is_write=True))
            remaining_ms = min(remaining_ms, LATENCY_FACTOR * usual_ms)
        elif self._large_request is None:
            remaining_ms = min(remaining_ms, self._attempt_timeout_ms + lock_wait_ms)
        else:
            remaining_ms = min(remaining_ms, self._large_attempt_timeout_ms(now) + lock_wait_ms)
        if self._op == "delete_prefix":
            remaining_ms = min(remaining_ms / 2, DELETE_PROGRESS_INTERVAL_MS)
        session_token = self._session_token
        # A hedge may precede the current attempt, which is already encoded.
        has_other_attempt = self._unsettled_request_ids or self._current_request_id not in (0, request_id)
        if session_token is None or not (self.is_write and has_other_attempt):
            session_token = None if self._op in _CLUSTER_AGNOSTIC_OPS else self._session.revisions.token
            self._session_token = session_token
        if session_token is not None:
            self.cluster_id = session_token.cluster_id
        session_fields: tuple[int | None, ...] = (None, None, None)
        if self._serial is not None:
            session_fields = (self._session.client_id, self._serial, self._session.low_water)
        header = (wire.VERSION, self._op, request_id, round(remaining_ms) or 1, consistency, session_token)
        body = codec.pack((*header, *session_fields, *args))
        if self._large_request is None:
            txn_op_count = longest_list_length(parse_nested_txn((TXN, *args))) if self._op in ("txn", "read_txn") else 0
            if len(body) > limits.DEFAULT_MAX_REQUEST_BYTES or txn_op_count > limits.DEFAULT_MAX_TXN_STEPS:
                self._large_request = LargeRequest(len(body), txn_op_count)
        if len(body) > limits.MAX_REQUEST_BYTES:
            # An earlier attempt may have been sent, because its lower request ID may have needed fewer bytes.
            raise self.classify_local_error(
                errors.RequestTooLarge(f"the request is too large: {len(body)} bytes, limit {limits.MAX_REQUEST_BYTES}")
            )
        return body

    def _on_error_reply(self, request_id: int, error: errors.DanubeRaftError, now: float) -> None:
        if isinstance(error, errors.Rejected):
            self._unsettled_request_ids = tuple(
                [other_request_id for other_request_id in self._unsettled_request_ids if other_request_id != request_id]
            )
        elif type(error.details) is int and self._op == "delete_prefix" and error.details > self._deleted_count:
            self._deleted_count = error.details
            # The delete was not complete before this reply, so every node still has its session.
            self._last_progress_at = now
            self._deadline = max(self._deadline, now + self._timeout_ms)
            self._backoff_ms = BACKOFF_MIN_MS
            # Wait for the next progress report instead of also sending the request to another node.
            self._attempt_timeout_ms = DELETE_PROGRESS_INTERVAL_MS + ATTEMPT_TIMEOUT_MS
        if request_id in self._hedge_request_ids:
            return
        if self.is_write and isinstance(error, _DETERMINISTIC_ERRORS) and not self._is_node_specific_error(error):
            self._unsettled_request_ids = ()
        if request_id != self._current_request_id:
            return
        if (
            self._last_error is not None
            and self._is_awaiting_feature_level()
            and isinstance(error, _LAGGING_NODE_ERRORS)
        ):
            # This node is probably an awaited member, and its error would hide the cause.
            error = self._last_error
        self._last_error = error
        if isinstance(error, errors.StaleSerial):
            # All attempts have the same serial, and the nodes have forgotten its result.
            raise error
        must_retry_if_uncertain = self.is_write
        if isinstance(error, errors.ClusterIdMismatch):
            self._endpoints.is_cluster_selected = False
            must_retry_if_uncertain = self._has_side_effects
        if self._is_node_specific_error(error) and self._node_specific_failovers + 1 < len(self._endpoints.addresses):
            self._node_specific_failovers += 1
            if self._endpoint_index == self._endpoints.leader_index:
                self._endpoints.leader_index = None
            self._rotate_endpoint()
            self._schedule_retry(now, 0)
        elif isinstance(error, RETRYABLE_ERRORS) or (must_retry_if_uncertain and self._unsettled_request_ids):
            # Avoid this node for new requests. With a short timeout, its rejection may leave no time for a retry.
            self._endpoints.deprioritize(self._endpoint_index)
            self._rotate_endpoint()
            backoff_ms = self._backoff_ms + self._grace_ms
            if isinstance(error, BUSY_ERRORS):
                upload_bytes = self._cost_bytes - REQUEST_OVERHEAD_BYTES
                backoff_ms += min(upload_bytes // BYTES_PER_BACKOFF_MS, MAX_UPLOAD_BACKOFF_MS)
            self._schedule_retry(now, backoff_ms * self._session.random.uniform(0.5, 1.0))
            self._backoff_ms = min(2 * self._backoff_ms, MAX_BACKOFF_MS)
        elif self._op == "change_members" and self._unsettled_request_ids:
            raise uncertain_member_change_error(error)
        else:
            raise error

    @property
    def has_unanswered_attempt(self) -> bool:
        """Whether, besides the attempt that completed the call, another attempt may have taken effect."""
        return len(self._unsettled_request_ids) > 1

    def _is_awaiting_feature_level(self) -> bool:
        """Whether the last error says that `auth_enable` waits for members to confirm the feature level."""
        return self._last_error is not None and self._last_error.details == wire.UNCONFIRMED_FEATURE_LEVEL

    def _is_node_specific_error(self, error: errors.DanubeRaftError) -> bool:
        """Whether another node may serve a request that this node rejected with `error`."""
        if self._large_request is not None and isinstance(error, LIMIT_ERRORS):
            return True
        # A revision that this node has not applied yet may exist on other nodes.
        return isinstance(error, NODE_SPECIFIC_ERRORS) or (
            isinstance(error, errors.FutureRevision) and not self._has_side_effects
        )

    def _take_turn(self, now: float) -> float | None:
        """See `Pacing.take_turn`. Even during an outage, a call has the time to try every endpoint."""
        max_delay_ms = (self._deadline - self._started_at) / max(MIN_TURNS_PER_CALL, len(self._endpoints.addresses))
        return self._endpoints.pacing.take_turn(self._session.random, now, max_delay_ms, self._deadline)

    def _schedule_retry(self, now: float, delay_ms: float) -> None:
        self._current_request_id, self.hedge_at, self.canary_at = 0, math.inf, math.inf
        self.wait_until = min(now + delay_ms, self._deadline)

    def _rotate_endpoint(self, replacement_index: int | None = None) -> None:
        next_index = (self._endpoint_index + 1) % len(self._endpoints.addresses)
        self._endpoint_index = next_index if replacement_index is None else replacement_index

    def _build_final_error(self) -> errors.DanubeRaftError:
        timeout_text = f"within {round(self._deadline - self._started_at)} ms"
        endpoint_list = ", ".join(self._endpoints.addresses)
        if not self._has_started:
            return errors.Overloaded(
                f"{self._op} was not sent {timeout_text}: this client has too many requests in flight"
            )
        if not self._endpoint_by_request_id and self._auth_failure:
            return errors.Unauthenticated(self._auth_failure)
        # An endpoint that has never responded may be the wrong port, such as the Raft port or the etcd port.
        hint = "" if self._endpoints.has_responded else "; check that the endpoints are client ports"
        if not self._endpoint_by_request_id:
            cause = self._port_failure or describe_dns_failures(self._endpoints.addresses)
            hint = f": {cause}" if cause else hint and f"{hint} of running nodes"
            return errors.NoConnection(
                f"no connection to {endpoint_list} {timeout_text}; the request was not sent{hint}"
            )
        if self._has_side_effects and self._unsettled_request_ids:
            details = {"client_id": self._session.client_id, "serial": self._serial} if self.is_write else None
            hint = hint and "; check that the cluster has a leader and that the endpoints are client ports"
            if self._is_awaiting_feature_level():
                hint = f". The last response was: {self._last_error}"
            return errors.Uncertain(
                f"no response to {self._op} from {endpoint_list} {timeout_text}; it may have been applied{hint}",
                details,
            )
        if self._last_error is not None:
            return self._last_error
        return errors.Timeout(f"no response to {self._op} from {endpoint_list} {timeout_text}{hint}")


def _parse_lock_args(args: WireArray) -> LockOp:
    return cast("LockOp", LockOp.declaration.parse(args))


def uncertain_member_change_error(error: errors.DanubeRaftError) -> errors.DanubeRaftError:
    """Return the error for a membership change that was rejected after an earlier request may have started it."""
    if isinstance(error, errors.MemberNotFound):
        # No request can change a member that does not exist.
        return error
    return errors.Uncertain(
        "the outcome of the membership change is unknown, because an earlier request may have started it: "
        f"{error.message}"
    )


def decode_error(reply: wire.WireReply) -> errors.DanubeRaftError:
    """The error in a reply whose status is not 0."""
    result = wire.read_error(reply)
    return errors.from_wire(reply[wire.REPLY_STATUS], str(result.message), result.details)
