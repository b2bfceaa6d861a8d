"""The lifecycle of one request, without I/O. The synchronous and asyncio clients share it, so they behave identically.

The caller owns the sockets and the clock (`now` is monotonic milliseconds). It sends what `next_attempt` returns,
reports the outcome with `on_sent` or `on_unreachable`, passes every reply to `receive`, and waits until `wake_at`.
The call is complete when `result` is set or a method raises.

    BETWEEN_ATTEMPTS --next_attempt--> ENCODED --on_sent--> IN_FLIGHT
           ^                              |                     |
           +------------------------------+---------------------+  unreachable, timeout or retryable error

Only the methods of `Call` assign its fields, and `call_states.py` has the transitions. Three callers follow this
protocol: `Multiplexer`, `Channel` of the synchronous client, and the simulator's client.

`Call` holds the current attempt and the timers, and coordinates these parts:

    attempt_history.py    what has happened, and so whether the request may be applied
    retry_policy.py       what to do after a timeout or an error
    operation_traits.py   what differs between operations
    time_limits.py        the deadline, the attempt timeout and the backoff
    request_encoder.py    the bytes of an attempt
    final_errors.py       the error at the deadline, with the causes from handshake_failures.py

- If a connection is refused or lost, the request fails over to the next endpoint immediately. Retries continue until
  the deadline.
- An attempt that times out is retried only if `retry_policy.py` allows it. Otherwise it stays IN_FLIGHT, possibly until
  the deadline.
- Each attempt has its own request ID, which identifies late replies. A late success completes the call. A late
  rejection settles only its own attempt.
- A slow first attempt is hedged (`hedging.py`). At `hedge_at`, the caller calls `start_hedge`, and `on_hedge_sent` if
  it sends the hedge before the next attempt. A hedge may complete the call, but its failure causes no retry or error.
- An *ordering hedge* is sent ahead of a later write, so that the later write cannot overtake it (`write_order.py`).
- At `canary_at`, the caller sends `next_canaries`, which show whether the node has failed (`silence.py`).
- A request above the default limits goes only to a node that has just reported higher limits (`large_request.py`).
- A request belongs to one cluster, and is never retried in another cluster (`cluster.py`).
- A request whose access key is rejected is retried if the key file has a new one (`keyring.py`). Nodes deduplicate per
  access key, so all unsettled attempts of a write have the same. The caller asks `try_bind_key` before it sends.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from danube_raft import errors
from danube_raft.client.core.attempt_history import AttemptHistory
from danube_raft.client.core.call_states import (
    BETWEEN_ATTEMPTS,
    CALL_TRANSITIONS,
    ENCODE_ATTEMPT,
    END_ATTEMPT,
    IN_FLIGHT,
    SEND_ATTEMPT,
    CallState,
)
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.client.core.final_errors import (
    build_sent_error,
    build_unsent_error,
    suggest_stale_read,
    uncertain_member_change_error,
)
from danube_raft.client.core.handshake_failures import HandshakeFailures
from danube_raft.client.core.hedging import MAX_HEDGED_REQUEST_BYTES, LatencyClass, has_omitted_records
from danube_raft.client.core.large_request import LargeRequest
from danube_raft.client.core.link import BYPASS_LINK_PREFIX, Link
from danube_raft.client.core.operation_traits import TRAITS_BY_OP
from danube_raft.client.core.request_encoder import RequestEncoder, parse_lock_args
from danube_raft.client.core.retry_budget import REQUEST_OVERHEAD_BYTES, RETRY_SHARE, RetryBudget
from danube_raft.client.core.retry_policy import RECHECK_INTERVAL_MS, ErrorDecision, RetryPolicy, TimeoutDecision
from danube_raft.client.core.session import ClientSession
from danube_raft.client.core.silence import (
    CANARY_DELAY_FRACTION,
    CANARY_LEVELS,
    LOCAL_READS,
    QUORUM_READS,
    WRITES,
    CanaryRead,
)
from danube_raft.client.core.time_limits import TimeLimits
from danube_raft.client.runtime.claim import Claim
from danube_raft.wire import client as wire
from danube_raft.wire import codec, limits
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.codec import WireArray
from danube_raft.wire.key_operations import EMPTY_RANGE_READ

TIMEOUT_MS = 5_000
"""Default timeout of a request."""
MAX_TIMEOUT_MS = 2**31 - 1
"""The maximum timeout: 24 days, the longest that all relevant system calls accept."""
ATTEMPT_TIMEOUT_MS = 1_000
"""A request may fail over if its endpoint does not respond within this time, or within half of the timeout."""
MAX_SILENCE_MS = 3_000
"""While writes succeed this often, their node is merely overloaded, and moving the backlog would add to that."""
RESPONSE_WAIT_MIN_MS = 1_000
"""A shorter timeout says nothing about a connection."""
RESPONSE_MARGIN_MS = 1_000
"""A busy or distant node may report a timeout this much too late."""
UPLOAD_BYTES_PER_MS_MIN = 1
"""The narrowest link on which a request with a long timeout is uploaded without interruption."""
MIN_TURNS_PER_CALL = 3
"""During an outage (`pacing.py`), a call's timeout has room for at least this many turns."""
MAX_AUTH_FAILURES = 3
"""Failed handshakes after which an endpoint is considered to reject the access key. The first failures may have other
causes: the key file may contain two keys, or the node may have restarted during a handshake."""

SERIAL_WINDOW_FULL_MESSAGE = (
    "the write was not sent: too many writes have started since the oldest one still in flight; try again shortly"
)
"""The error message for a write whose session has no free serial (see `ClientSession`)."""

KEY_CHANGED_MESSAGE = "the write cannot be retried, because the access key has changed; it may have been applied"
"""The error message for an attempt for which `Call.try_bind_key` fails."""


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

    With `single_attempt`, there is a single attempt, which may take until the deadline, and needs no serial. A nonzero
    `cluster_id` pins the request to that cluster. For `is_idle`, see `Endpoints.select_initial_index`. With a `claim`,
    a write uses the claim's reserved serial, and no attempt starts after the claim has become inactive.
    """

    __slots__ = (
        "_claim",
        "_consistency",
        "_cost_bytes",
        "_current_request_id",
        "_encoder",
        "_endpoint_index",
        "_endpoints",
        "_handshake_failures",
        "_hedge_endpoint_index",
        "_hedge_request_id",
        "_history",
        "_initial_endpoint_index",
        "_key_link",
        "_latency_class",
        "_link",
        "_min_link_active_at",
        "_request_kind",
        "_session",
        "_single_attempt",
        "_state",
        "_time_limits",
        "_traits",
        "canary_at",
        "canary_reads",
        "cluster_id",
        "first_sent_at",
        "hedge_at",
        "is_lock",
        "is_read",
        "is_renewal",
        "is_write",
        "links_suspect_since",
        "node_id",
        "result",
        "revision",
        "wait_until",
    )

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

        # The request.
        traits = TRAITS_BY_OP[op]
        if single_attempt:
            traits = traits._replace(is_write=False)
        self._traits = traits
        self.is_write = traits.is_write
        self.is_read = traits.is_read
        self.is_renewal = traits.is_renewal
        self.is_lock = traits.is_lock
        self._session = session
        self._endpoints = endpoints
        self._consistency = consistency
        self._single_attempt = single_attempt
        self._claim = claim
        self.cluster_id = cluster_id
        """The cluster that the request is for, or 0 if it is not known yet."""
        if traits.has_side_effects:
            self._request_kind = WRITES
            self._consistency = None
        elif traits.is_read and consistency == wire.LINEARIZABLE:
            self._request_kind = QUORUM_READS
        else:
            self._request_kind = LOCAL_READS

        # The parts.
        serial = session.begin_write(claim) if traits.is_write else None
        lock_wait_ms = min(parse_lock_args(args).wait_ms, limits.MAX_REQUEST_DURATION_MS) if traits.is_lock else 0
        self._encoder = RequestEncoder(session, op, traits, args, serial)
        self._history = AttemptHistory(traits.has_side_effects)
        self._time_limits = TimeLimits(
            traits, endpoints, now, timeout_ms, lock_wait_ms, ATTEMPT_TIMEOUT_MS, single_attempt
        )
        self._handshake_failures: HandshakeFailures | None = None
        """None until a connection fails."""

        # The current attempt.
        self._state: CallState = BETWEEN_ATTEMPTS
        if traits.starts_at_preferred_node:
            self._endpoint_index = endpoints.preferred_index
        else:
            self._endpoint_index = endpoints.select_initial_index(traits.is_write, is_idle, now)
        self._initial_endpoint_index = self._endpoint_index
        self._current_request_id = 0
        """Tells the replies to the current attempt from late replies. 0, which no request has, between attempts."""
        self._cost_bytes = 0
        """What a duplicate costs the retry budget: the encoded size plus an overhead. 0 before the first attempt."""
        self._link: Link | None = None
        """The link of the last attempt that was sent."""
        self._key_link: Link | None = None
        """A link with the access key of a write's unsettled attempts and hedges."""
        self._min_link_active_at = -math.inf
        """See `Attempt.min_active_at`."""
        self.wait_until = now
        """When the attempt in flight times out, or when the next attempt may start."""

        # Hedges and canaries.
        self._latency_class: LatencyClass | None = None
        """None if the request is not hedged for being slow."""
        if traits.latency_kind is not None and not single_attempt and len(endpoints.addresses) > 1:
            self._latency_class = endpoints.hedging.classify(traits.latency_kind, consistency)
        self.hedge_at = math.inf
        """When to call `start_hedge`."""
        self._hedge_request_id = 0
        """The last hedge that was encoded. It enters the history once it is sent."""
        self._hedge_endpoint_index = 0
        self.canary_at = math.inf
        """When to call `next_canaries`."""
        self.canary_reads: dict[int, CanaryRead] = {}
        """The reads without a response, by request ID."""

        # The outcome.
        self.result: WireArray | None = None
        """The result fields of the reply."""
        self.revision = 0
        """The store revision at the time of the reply."""
        self.node_id = 0
        """The node that replied."""
        self.first_sent_at: float | None = None
        """When the first attempt was sent, or None if no attempt was."""
        self.links_suspect_since: float | None = None
        """When the call started, if two attempts and two seconds have passed without any response. If the call then
        fails, the caller has a reason to replace its links."""

    def close(self) -> int:
        """Release the call's serial, and return the number of freed write permits."""
        serial = self._encoder.serial
        return 0 if serial is None else self._session.end_write(serial)

    # ---------------------------------------------------------------- what the caller may ask

    @property
    def wake_at(self) -> float:
        """When the call needs attention if no reply arrives."""
        # This is the earliest of the three timers. Every request comes here, and `min` is slower.
        extra_send_at = self.hedge_at if self.hedge_at < self.canary_at else self.canary_at
        return extra_send_at if extra_send_at < self.wait_until else self.wait_until

    @property
    def fields(self) -> WireArray:
        """The `result` of a call that has succeeded."""
        assert self.result is not None
        return self.result

    @property
    def retry_budget(self) -> RetryBudget:
        """The budget that this call shares with the client's other calls."""
        return self._endpoints.retry_budget

    @property
    def endpoint(self) -> str:
        """The endpoint of the current attempt, or of the next attempt during a backoff."""
        return self._endpoints.addresses[self._endpoint_index]

    @property
    def has_timed_out_twice_without_reply(self) -> bool:
        """See `AttemptHistory`."""
        return self._history.has_timed_out_twice_without_reply

    @property
    def has_other_unsettled_attempt(self) -> bool:
        """Whether, besides the attempt that completed a successful call, another attempt may have taken effect."""
        return len(self._history.unsettled_ids) > 1

    def is_in_flight_on(self, link: Link) -> bool:
        """Whether the current attempt was sent on this link, and has had no response."""
        return self._state == IN_FLIGHT and self._link is link

    def is_stuck_write(self, now: float) -> bool:
        """Whether this is a write whose node has completed no write for a long time."""
        succeeded_at = self._endpoints.silence.succeeded_at[self._endpoint_index, WRITES]
        return self.is_write and now > succeeded_at + MAX_SILENCE_MS

    def response_due_at(self, now: float) -> float:
        """Return by when a working connection has delivered the response to anything that this call sends now."""
        wait_ms = self._time_limits.deadline - now
        if wait_ms < RESPONSE_WAIT_MIN_MS:  # noqa: PLR1730 -- `max` is slower, and every request comes here
            wait_ms = RESPONSE_WAIT_MIN_MS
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
        download_ms = now - self._time_limits.started_at
        return upload_ms + limits.MAX_REQUEST_DURATION_MS + download_ms

    # ---------------------------------------------------------------- sending an attempt

    def next_attempt(self, now: float, is_movable: bool = True) -> Attempt | None:
        """Return the attempt to send now, or None to wait until `wake_at`. Raises the error of a failed request.

        Unless the call `is_movable` (`write_routing.py`), the budget pays for no retry after a timeout.
        """
        history = self._history
        is_in_flight = self._state == IN_FLIGHT
        if now >= self._time_limits.deadline:
            if is_in_flight:
                self._record_timeout(now)
            raise self._build_final_error()
        if is_in_flight and now >= self.wait_until:
            self._on_attempt_timeout(is_movable, now)
        if now < self.wait_until:
            return None

        is_abandoned = self._claim is not None and not self._claim.is_active
        if is_abandoned or (self._single_attempt and history.has_started):
            raise self._build_final_error()
        if self.cluster_id:
            self._check_cluster_id(self.cluster_id)
        if self._state != BETWEEN_ATTEMPTS:
            # An error or a lost connection would have ended the attempt, so this is a retry after a timeout.
            self._fail_over(now)
        if history.sent_at_by_id and self._is_too_old_to_retry(now):
            raise self._build_final_error()
        if self._key_link is not None and history.may_be_applied and self._key_link.has_old_key:
            # Only a late reply can still complete or settle the write.
            self.wait_until = min(now + RECHECK_INTERVAL_MS, self._time_limits.deadline)
            return None

        history.has_started = True
        if not self._select_endpoint(now):
            return None
        return self._build_attempt(now)

    def _is_too_old_to_retry(self, now: float) -> bool:
        """Whether the nodes may have forgotten the session of this write, and so cannot deduplicate a retry."""
        return self.is_write and now - self._time_limits.last_progress_at > limits.WRITE_RETRY_WINDOW_MS

    def _select_endpoint(self, now: float) -> bool:
        """Move on to an endpoint that may be tried now. If there is none, set `wait_until` and return False."""
        endpoints = self._endpoints
        if endpoints.pacing.outage is not None:
            turn_at = self._take_turn(now)
            if turn_at is not None:
                self.wait_until = min(turn_at, self._time_limits.deadline)
                return False

        endpoint_index = endpoints.next_available_index(self._endpoint_index, now)
        if endpoint_index is None:
            self.wait_until = min(endpoints.retry_at, self._time_limits.deadline)
            return False
        self._endpoint_index = endpoint_index
        return True

    def _take_turn(self, now: float) -> float | None:
        """See `Pacing.take_turn`. Even during an outage, a call has the time to try every endpoint."""
        deadline = self._time_limits.deadline
        turn_count = max(MIN_TURNS_PER_CALL, len(self._endpoints.addresses))
        max_delay_ms = (deadline - self._time_limits.started_at) / turn_count
        return self._endpoints.pacing.take_turn(self._session.random, now, max_delay_ms, deadline)

    def _build_attempt(self, now: float) -> Attempt:
        """Encode a new attempt for the selected endpoint, and make it the current attempt."""
        request_id = self._session.next_request_id()
        self._state, self._current_request_id = CALL_TRANSITIONS[self._state, ENCODE_ATTEMPT], request_id
        body = self._encode_request(request_id, now, self._consistency)

        encoder = self._encoder
        self._cost_bytes = encoder.size_bytes + REQUEST_OVERHEAD_BYTES
        if encoder.size_bytes > MAX_HEDGED_REQUEST_BYTES or encoder.large_request is not None:
            self._latency_class = None
        if encoder.large_request is not None:
            body = encoder.large_request.select_body(body, request_id, self._endpoint_index)

        time_limits = self._time_limits
        connect_deadline = now + self._endpoints.connect_timeout_ms + time_limits.grace_ms
        if connect_deadline > time_limits.deadline:  # noqa: PLR1730 -- `min` is slower, and every request comes here
            connect_deadline = time_limits.deadline
        endpoint = self._endpoints.addresses[self._endpoint_index]
        return codec.new_tuple(Attempt, (endpoint, body, connect_deadline, request_id, self._min_link_active_at))

    def _encode_request(self, request_id: int, now: float, consistency: str | None) -> bytes:
        """Encode an attempt or hedge, which pins the call to the client's cluster. Raises if no node can accept it."""
        encoder = self._encoder
        lock_wait_ms = max(0, round(self._time_limits.lock_wait_deadline - now)) if self.is_lock else 0
        is_large = encoder.large_request is not None
        timeout_ms = self._time_limits.node_timeout_ms(now, lock_wait_ms, is_large, self._request_kind == QUORUM_READS)

        # A hedge may precede the current attempt, which is already encoded.
        is_hedge_of_attempt = self._state != BETWEEN_ATTEMPTS and request_id != self._current_request_id
        is_duplicate = self.is_write and (bool(self._history.unsettled_ids) or is_hedge_of_attempt)
        body = encoder.encode(request_id, timeout_ms, lock_wait_ms, consistency, is_duplicate)
        if encoder.session_token is not None:
            self.cluster_id = encoder.session_token.cluster_id

        if encoder.size_bytes > limits.MAX_REQUEST_BYTES:
            message = f"the request is too large: {encoder.size_bytes} bytes, limit {limits.MAX_REQUEST_BYTES}"
            # An earlier attempt may have been sent, because its lower request ID may have needed fewer bytes.
            raise self.classify_local_error(errors.RequestTooLarge(message))
        return body

    def try_bind_key(self, link: Link) -> bool:
        """Record that an attempt or hedge is about to use a link. Returns False if that could apply a write twice."""
        if not self.is_write:
            return True
        if self._key_link is not None and self._history.may_be_applied:
            return link.has_same_key(self._key_link)
        self._key_link = link
        return True

    def on_sent(self, now: float, link: Link | None = None) -> None:
        """Record that the last `Attempt` was sent, and start its timers."""
        large_request = self._encoder.large_request
        is_query = large_request is not None and self._current_request_id in large_request.query_ids
        is_first = not self._history.sent_at_by_id
        self._history.record_attempt(self._current_request_id, self._endpoint_index, now, is_query)
        self._state, self._link = CALL_TRANSITIONS[self._state, SEND_ATTEMPT], link
        if self.first_sent_at is None:
            self.first_sent_at = now

        time_limits = self._time_limits
        timeout_starts_at = max(now, time_limits.lock_wait_deadline) if self.is_lock else now
        if large_request is None or is_query:
            self.wait_until = timeout_starts_at + time_limits.attempt_timeout_ms
        else:
            self.wait_until = timeout_starts_at + time_limits.large_attempt_timeout_ms(now)

        if self.wait_until >= time_limits.deadline:
            self.wait_until = time_limits.deadline
        elif len(self._endpoints.addresses) > 1:
            self.canary_at = self.wait_until - (1 - CANARY_DELAY_FRACTION) * time_limits.attempt_timeout_ms
        if is_first and self._latency_class is not None:
            hedge_delay_ms = self._endpoints.hedging.select_delay_ms(self._latency_class, now)
            self.hedge_at = now + time_limits.grace_ms + hedge_delay_ms

    def follow_write(self, endpoint: str, is_movable: bool, now: float) -> None:
        """Send the next attempt where an earlier write waits, unless the writes should and can leave that endpoint.

        At any other endpoint, this write would be preceded by hedges of all unfinished writes (`write_order.py`).
        """
        endpoints = self._endpoints
        if self._state != BETWEEN_ATTEMPTS or endpoint not in endpoints.addresses:
            return
        index = endpoints.addresses.index(endpoint)
        has_node_failed = self._build_policy().find_replacement(index, now) is not None
        if has_node_failed:
            return
        # Movable writes stay only at the node that an idle client would choose anyway.
        if not is_movable or index == endpoints.select_initial_index(is_write=True, is_idle=True, now=now):
            self._endpoint_index = index
            self._initial_endpoint_index = index

    # ---------------------------------------------------------------- timeouts and lost connections

    def _on_attempt_timeout(self, is_movable: bool, now: float) -> None:
        """Carry out the policy's decision. Unless that moves `wait_until`, `next_attempt` goes on to a retry."""
        policy = self._build_policy()
        is_link_dead = self._link is not None and self._link.is_dead(now)
        match policy.decide_after_timeout(self._current_request_id, is_link_dead, is_movable, now):
            case TimeoutDecision.KEEP_WAITING:
                self._keep_waiting(policy.recheck_at(self._endpoint_index, now))
            case TimeoutDecision.RECONNECT:
                self._min_link_active_at = self._history.sent_at_by_id[self._current_request_id]
                self._record_timeout(now)
            case TimeoutDecision.FAIL_OVER:
                self._record_timeout(now)
            case TimeoutDecision.RETRY_FROM_BUDGET:
                self.retry_budget.spend(self._cost_bytes, now)
                self._record_timeout(now)

    def _keep_waiting(self, recheck_at: float) -> None:
        self.hedge_at = math.inf
        self.wait_until = min(recheck_at, self._time_limits.deadline)
        if self.canary_at == math.inf and len(self._endpoints.addresses) > 1:
            self.canary_at = recheck_at

    def _record_timeout(self, now: float) -> None:
        """Record that the call has stopped waiting for the current attempt."""
        time_limits = self._time_limits
        self._history.record_timeout(self._endpoint_index)
        if self.has_timed_out_twice_without_reply and now >= time_limits.started_at + 2 * ATTEMPT_TIMEOUT_MS:
            self.links_suspect_since = time_limits.started_at
        time_limits.lengthen_attempt_timeout()
        self._endpoints.deprioritize(self._endpoint_index)

    def _fail_over(self, now: float) -> None:
        """Leave the current attempt for the node that the canaries have found, or else for the next endpoint."""
        self._end_attempt(now)
        replacement_index = self._build_policy().find_replacement(self._endpoint_index, now)
        if replacement_index is None:
            self._rotate_endpoint()
        else:
            self._endpoint_index = replacement_index

    def on_link_replaced(self, now: float) -> None:
        """Stop waiting for the current attempt, whose connection was closed."""
        if self._state == IN_FLIGHT:
            self.wait_until = min(self.wait_until, now)

    def on_unreachable(
        self, link_name: str, now: float, auth_failure: str = "", port_failure: str = "", has_new_key: bool = False
    ) -> None:
        """Record that a link was refused or lost, or was not established in time. It may be a bypass (`bypass.py`).

        The last three arguments are the fields of `HandshakeFailure`. Raises Unauthenticated if no endpoint is left to
        try.
        """
        endpoint = link_name.removeprefix(BYPASS_LINK_PREFIX)
        if self._handshake_failures is None:
            self._handshake_failures = HandshakeFailures()
        # A handshake can fail long after its attempt, while the call waits for its turn.
        self._handshake_failures.record_reasons(endpoint, self._endpoints.addresses, auth_failure, port_failure)
        if auth_failure:
            self._endpoints.pacing.end_outage()

        concerns_current_attempt = self._state != BETWEEN_ATTEMPTS and self.endpoint == endpoint
        if not concerns_current_attempt:
            return
        if has_new_key:
            self._retry_with_new_key(now)
            return
        if auth_failure:
            self._on_auth_failure(self._handshake_failures, now)
        else:
            self._on_connection_failure(is_bypass=link_name != endpoint, now=now)
        self._rotate_endpoint()
        self._end_attempt(now)

    def _retry_with_new_key(self, now: float) -> None:
        """Retry at the same endpoint, which keeps the order of writes. The rejected attempt is not a single attempt."""
        if self._single_attempt:
            self._history.has_started = False
        self._end_attempt(now)

    def _on_auth_failure(self, failures: HandshakeFailures, now: float) -> None:
        """Count a rejection of the access key. Raises Unauthenticated if no endpoint can be expected to accept it."""
        endpoints = self._endpoints
        counts = failures.auth_failure_counts
        counts[self._endpoint_index] += 1
        if counts[self._endpoint_index] < MAX_AUTH_FAILURES:
            return

        # If the access key has worked before, keep trying, because an endpoint that is down may recover.
        is_rejected_everywhere = all(counts[index] >= MAX_AUTH_FAILURES for index in range(len(endpoints.addresses)))
        if is_rejected_everywhere or not endpoints.has_responded:
            raise self.classify_local_error(errors.Unauthenticated(failures.auth_failure))
        endpoints.mark_down(self._endpoint_index, now)

    def _on_connection_failure(self, is_bypass: bool, now: float) -> None:
        endpoints = self._endpoints
        if is_bypass and not endpoints.silence.is_silent(self._endpoint_index, now - self._time_limits.silence_ms):
            # A node that serves on the first connection is up, even if no second one opens.
            return
        endpoints.pacing.record_failure(self._endpoint_index, len(endpoints.addresses), self._session.random, now)
        endpoints.mark_down(self._endpoint_index, now)

    # ---------------------------------------------------------------- hedges

    def start_hedge(self, now: float, is_movable: bool = True) -> Attempt | None:
        """Return the hedge of a slow attempt, if any. Requires `now` ≥ `hedge_at`, and moves `hedge_at` past `now`.

        Unless the call `is_movable` (`write_routing.py`), it forgoes this hedge.
        """
        self.hedge_at = math.inf
        if not is_movable or now >= self.wait_until or not self._can_hedge():
            return None
        endpoint_index = self._endpoints.reserve_hedge(self._endpoint_index, now)
        if endpoint_index is None:
            # By the time the attempt is twice as old, another request's hedge may have found a faster node.
            self.hedge_at = 2 * now - self._history.sent_at_by_id[self._current_request_id]
            return None
        return self._build_hedge(endpoint_index, now)

    def start_ordering_hedge(self, endpoint: str, now: float) -> Attempt | None:
        """Return a hedge of this write to send ahead of a later write, if possible. It replaces an unsent hedge."""
        addresses = self._endpoints.addresses
        time_limits = self._time_limits
        expires_at = min(time_limits.deadline, time_limits.last_progress_at + limits.WRITE_RETRY_WINDOW_MS)
        if now >= expires_at or endpoint not in addresses:
            return None
        if self._single_attempt or not self._can_hedge() or self._is_large():
            return None

        try:
            hedge = self._build_hedge(addresses.index(endpoint), now)
        except errors.DanubeRaftError:
            return None
        # Only its encoding shows whether a write that has had no attempt is a large request.
        return None if self._is_large() else hedge

    def _can_hedge(self) -> bool:
        """Whether the request is still wanted, and a hedge would go to the same cluster as every other attempt."""
        if self._claim is not None and not self._claim.is_active:
            return False
        if self.cluster_id:
            return self.cluster_id == self._session.cluster_id
        # Only the cluster ID in its attempts keeps a write from being applied in two clusters.
        has_attempt_without_cluster_id = bool(self._history.unsettled_ids) or self._state != BETWEEN_ATTEMPTS
        return not has_attempt_without_cluster_id and self._session.cluster_id != 0

    def _build_hedge(self, endpoint_index: int, now: float) -> Attempt:
        request_id = self._session.next_request_id()
        # A partitioned or lagging node may serve a session read sooner than any other, but must not win the client.
        needs_current_node = not self._traits.has_side_effects and self._consistency != wire.STALE
        consistency = wire.LINEARIZABLE if needs_current_node else self._consistency
        body = self._encode_request(request_id, now, consistency)
        self._hedge_endpoint_index = endpoint_index
        self._hedge_request_id = request_id
        return Attempt(self._endpoints.addresses[endpoint_index], body, self.wait_until, request_id)

    def on_hedge_sent(self, now: float) -> None:
        """Record that the last hedge was sent."""
        self._history.record_hedge(self._hedge_request_id, self._hedge_endpoint_index, now)
        self.retry_budget.spend(self._cost_bytes, now)

    # ---------------------------------------------------------------- canaries

    def next_canaries(self, now: float, is_movable: bool = True) -> dict[str, bytes]:
        """Return the canaries to send once each link is connected, by link name. Moves `canary_at` past `now`.

        Unless the call `is_movable` (`write_routing.py`), it depends on canaries to leave a failed node.
        """
        policy = self._build_policy()
        due_at = policy.canaries_due_at(self._endpoint_index)
        if now < due_at:
            self.canary_at = due_at
            return {}
        silence = self._endpoints.silence
        if now < silence.next_canary_at[self._endpoint_index]:
            # While another call sends canaries, a timer for each call of a backlog would take the client's CPU time.
            self.canary_at = math.inf
            return {}

        timeout_ms = self._time_limits.attempt_timeout_ms
        next_round_at = now + CANARY_DELAY_FRACTION * timeout_ms
        if not policy.needs_canaries(is_movable, now):
            self.canary_at = next_round_at
            return {}
        silence.next_canary_at[self._endpoint_index] = next_round_at
        self.canary_at = now + timeout_ms
        return self._build_canaries(timeout_ms, now)

    def _build_canaries(self, timeout_ms: int, now: float) -> dict[str, bytes]:
        suspect_index = self._endpoint_index
        canaries = {}
        for index, address in enumerate(self._endpoints.addresses):
            body = b""
            for level in CANARY_LEVELS:
                request_id = self._session.next_request_id()
                self.canary_reads[request_id] = CanaryRead(suspect_index, index, level, now)
                body += wire.pack_operation(EMPTY_RANGE_READ, request_id, timeout_ms, level)
            # On the suspect node's first connection, the canary would wait behind the request.
            link_name = BYPASS_LINK_PREFIX + address if index == suspect_index else address
            canaries[link_name] = body
        return canaries

    def _on_canary_reply(self, read: CanaryRead, reply: wire.WireReply, now: float) -> None:
        # A node whose read queue is full is busy, and has not failed.
        is_serving = reply[wire.REPLY_STATUS] in (wire.STATUS_OK, errors.Overloaded.code)
        if is_serving and self._session.cluster_id in (0, reply[wire.REPLY_CLUSTER_ID]):
            self._endpoints.silence.record_response(read, now, self._time_limits.attempt_timeout_ms)

    # ---------------------------------------------------------------- replies

    def receive(self, reply: wire.WireReply, now: float) -> None:
        """Process one reply. Ignores replies to other requests, and to attempts after the call has completed."""
        request_id = reply[wire.REPLY_REQUEST_ID]
        history = self._history
        if request_id in self.canary_reads:
            self._on_canary_reply(self.canary_reads.pop(request_id), reply, now)
            return
        if request_id not in history.endpoint_index_by_id or self.result is not None:
            return

        history.has_reply = True
        self._endpoints.mark_up(history.endpoint_index_by_id[request_id])

        large_request = self._encoder.large_request
        if reply[wire.REPLY_STATUS] != wire.STATUS_OK:
            if self._session.token is not None:
                # A `lock` or a write may have been rejected because its revision was too old.
                self._session.observe(reply[wire.REPLY_CLUSTER_ID], reply[wire.REPLY_REVISION])
            self._on_error(request_id, decode_error(reply), now)
        elif large_request is None or request_id not in large_request.query_ids:
            self._on_success(request_id, reply, now)
        elif request_id == self._current_request_id:
            self._on_node_limits(large_request, reply, now)

    def _on_success(self, request_id: int, reply: wire.WireReply, now: float) -> None:
        """Complete the call with the result of any of its attempts or hedges."""
        self._check_cluster_id(reply[wire.REPLY_CLUSTER_ID])
        result = reply[wire.REPLY_RESULT :]
        if self._history.hedge_ids and self._should_await_full_result(result):
            return

        self.cluster_id = reply[wire.REPLY_CLUSTER_ID]
        self.result = result
        self.revision = reply[wire.REPLY_REVISION]
        self.node_id = reply[wire.REPLY_NODE_ID]

        self._report_success(request_id, now)
        if not self._traits.is_cluster_agnostic:
            self._session.revisions.observe(self.cluster_id, self.revision)

    def _should_await_full_result(self, result: WireArray) -> bool:
        """Whether a hedged write lacks records that its other attempt will return. A retry ends the wait."""
        return (
            self.is_write
            and self._history.is_newest_sent_a_hedge
            and has_omitted_records(self._encoder.op, self._encoder.args, result)
        )

    def _report_success(self, request_id: int, now: float) -> None:
        """Update what the client's other calls know: where to start, which nodes work, the budget, the hedge delay."""
        endpoints = self._endpoints
        history = self._history
        endpoint_index = history.endpoint_index_by_id[request_id]
        sent_at = history.sent_at_by_id[request_id]
        call_latency_ms = now - self._time_limits.started_at
        endpoints.record_success(endpoint_index, self._initial_endpoint_index, self.is_write, call_latency_ms, now)

        silence_key = (endpoint_index, self._request_kind)
        endpoints.silence.succeeded_at[silence_key] = now
        endpoints.silence.last_success_sent_at[silence_key] = sent_at
        if history.timeout_count:
            self._report_retry_as_canary(endpoint_index, now)

        endpoints.retry_budget.deposit(RETRY_SHARE * self._cost_bytes)
        has_other_unsettled = history.unsettled_ids != (request_id,)
        if has_other_unsettled and not self.is_write:
            self._pay_for_duplicate_responses(now)

        if self._latency_class is not None:
            endpoints.hedging.record_latency(self._latency_class, now - sent_at)

    def _report_retry_as_canary(self, endpoint_index: int, now: float) -> None:
        """A retry that succeeds elsewhere serves as a canary for the requests that it has left without a budget."""
        suspect_index = self._history.first_timeout_endpoint_index
        if self._request_kind != LOCAL_READS and endpoint_index != suspect_index:
            read = CanaryRead(suspect_index, endpoint_index, wire.LINEARIZABLE, self._time_limits.started_at)
            self._endpoints.silence.record_response(read, now, self._time_limits.silence_ms)

    def _pay_for_duplicate_responses(self, now: float) -> None:
        """Each other unsettled attempt of a read fetches a copy of the result, whose size is known only now."""
        duplicate_count = len(self._history.unsettled_ids) - 1
        if duplicate_count > 0:
            self.retry_budget.spend(duplicate_count * len(codec.pack(self.fields)), now)

    def _on_node_limits(self, large_request: LargeRequest, reply: wire.WireReply, now: float) -> None:
        """Send a large request to the node that has reported its limits, or reject the attempt on the node's behalf."""
        error = large_request.find_exceeded_limit(StatusOp.read_result(reply[wire.REPLY_RESULT :]).status)
        if error is None:
            large_request.admitting_endpoint_index = self._endpoint_index
            self._end_attempt(now)
        else:
            self._on_error(self._current_request_id, error, now)

    def _on_error(self, request_id: int, error: errors.DanubeRaftError, now: float) -> None:
        """Record the error of any attempt or hedge. Only an error of the current attempt leads to a decision."""
        history = self._history
        if isinstance(error, errors.Rejected):
            history.settle(request_id)
        elif self._traits.reports_progress and type(error.details) is int:
            self._time_limits.record_progress(error.details, now)
        if self._request_kind == QUORUM_READS and isinstance(error, errors.NoLeader):
            # This response comes just before the deadline, when the current attempt may be waiting at a frozen node.
            history.last_error = error
        if request_id in history.hedge_ids:
            return

        policy = self._build_policy()
        if policy.rejects_every_attempt(error):
            history.settle_all()
        if request_id != self._current_request_id:
            return
        if isinstance(error, errors.Unauthenticated) and self._link is not None and self._link.find_new_key():
            self._retry_with_new_key(now)
        else:
            self._retry_or_fail(policy, policy.select_cause(error), now)

    def _retry_or_fail(self, policy: RetryPolicy, error: errors.DanubeRaftError, now: float) -> None:
        """Carry out the policy's decision about an error of the current attempt."""
        endpoints = self._endpoints
        self._history.last_error = error
        if isinstance(error, errors.ClusterIdMismatch):
            endpoints.is_cluster_selected = False

        match policy.decide_after_error(error):
            case ErrorDecision.FAIL:
                # The node's own error may be Uncertain too: StaleSerial is a subclass.
                raise error
            case ErrorDecision.FAIL_UNCERTAIN:
                raise uncertain_member_change_error(error)
            case ErrorDecision.TRY_NEXT_NODE:
                self._history.node_specific_failover_count += 1
                if self._endpoint_index == endpoints.leader_index:
                    endpoints.leader_index = None
                self._rotate_endpoint()
                self._end_attempt(now)
            case ErrorDecision.BACK_OFF:
                # Avoid this node for new requests. With a short timeout, its rejection may leave no time for a retry.
                endpoints.deprioritize(self._endpoint_index)
                self._rotate_endpoint()
                self._end_attempt(now, delay_ms=policy.backoff_ms(error) * self._session.random.uniform(0.5, 1.0))
                self._time_limits.lengthen_backoff()

    # ---------------------------------------------------------------- errors for the application

    def classify_local_error(self, error: errors.DanubeRaftError) -> errors.DanubeRaftError:
        """Return the error for a local failure: `error`, or Uncertain if a write has an unsettled attempt."""
        return self._build_final_error() if self._history.may_be_applied else error

    def _check_cluster_id(self, cluster_id: int) -> None:
        """Raise an error if the client has switched from the given cluster to another. 0 means an unknown cluster."""
        session_token = self._session.revisions.token
        current_cluster_id = 0 if session_token is None else session_token.cluster_id
        has_switched = cluster_id != current_cluster_id and cluster_id and current_cluster_id
        if not has_switched or self._traits.is_cluster_agnostic:
            return

        op = self._encoder.op
        message = f"{op} was for cluster {cluster_id}, but the client has switched to cluster {current_cluster_id}"
        if self._history.may_be_applied:
            raise errors.Uncertain(f"{message}; it may have been applied in the old cluster")
        raise errors.ClusterIdMismatch(message)

    def _build_final_error(self) -> errors.DanubeRaftError:
        """Return the error of a call that can make no further attempt.

        `_check_cluster_id` and `_retry_or_fail` also raise Uncertain, without coming here.
        """
        op = self._encoder.op
        timeout_ms = round(self._time_limits.deadline - self._time_limits.started_at)
        if not self._history.has_started:
            return errors.Overloaded(
                f"{op} was not sent within {timeout_ms} ms: this client has too many requests in flight"
            )
        if not self._history.sent_at_by_id:
            return build_unsent_error(self._endpoints, self._handshake_failures or HandshakeFailures(), timeout_ms)

        serial = self._encoder.serial
        write_id = None if serial is None else {"client_id": self._session.client_id, "serial": serial}
        error = build_sent_error(op, self._history, self._endpoints, timeout_ms, write_id)
        may_lack_quorum = isinstance(error, errors.NoLeader) or (
            self._history.last_error is None and self._endpoints.has_responded
        )
        return suggest_stale_read(error) if may_lack_quorum and self._request_kind == QUORUM_READS else error

    # ---------------------------------------------------------------- shared steps

    def _build_policy(self) -> RetryPolicy:
        return RetryPolicy(
            traits=self._traits,
            history=self._history,
            time_limits=self._time_limits,
            endpoints=self._endpoints,
            request_kind=self._request_kind,
            cost_bytes=self._cost_bytes,
            is_large=self._is_large(),
        )

    def _is_large(self) -> bool:
        return self._encoder.large_request is not None

    def _end_attempt(self, now: float, delay_ms: float = 0) -> None:
        """End the current attempt and its timers, and allow the next one after a delay. A late reply still counts."""
        self.hedge_at = math.inf
        self.canary_at = math.inf
        # These timers need a current attempt, so an interrupt must not leave them set after this line.
        self._state, self._current_request_id = CALL_TRANSITIONS[self._state, END_ATTEMPT], 0
        self.wait_until = min(now + delay_ms, self._time_limits.deadline)

    def _rotate_endpoint(self) -> None:
        self._endpoint_index = (self._endpoint_index + 1) % len(self._endpoints.addresses)


def decode_error(reply: wire.WireReply) -> errors.DanubeRaftError:
    """The error in a reply whose status is not 0."""
    result = wire.read_error(reply)
    return errors.from_wire(reply[wire.REPLY_STATUS], str(result.message), result.details)
