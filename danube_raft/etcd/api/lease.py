"""LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive and LeaseLeases. TTLs in the etcd API are in seconds."""

from __future__ import annotations

import asyncio
import math
import secrets
from collections import deque
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from time import monotonic
from typing import Any, Final
from weakref import WeakKeyDictionary

from danube_raft.errors import (
    LeaseExists,
    LeaseNotFound,
    NoLeader,
    Overloaded,
    PermissionDenied,
    Timeout,
    Uncertain,
)
from danube_raft.etcd.api import messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import NODE_REQUEST_TIMEOUT_MS, NodeRequest, Procedure
from danube_raft.etcd.api.records import EtcdError, server_error, to_etcd_lease_id, to_node_lease_id, with_header
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, Rpc, Status
from danube_raft.kv.limits import LEASE_PAGE_SIZE
from danube_raft.node.renewal_delay import HoldBackoff, choose_renewal_delay_ms
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import REPLY_RESULT, STALE, WireReply
from danube_raft.wire.cluster_operations import LeadershipPollOp, StatusOp
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.key_operations import EMPTY_RANGE_READ
from danube_raft.wire.lease_operations import (
    LeaseGrantOp,
    LeaseKeepAliveOp,
    LeaseListOp,
    LeaseRevokeOp,
    LeaseRow,
    LeaseTimeToLiveOp,
)
from danube_raft.wire.limits import MAX_ETCD_TTL_S, MAX_INTEGER, MAX_LEASE_ID, MAX_LEASES_PER_COMMAND

TTL_MIN_S: Final = 2
"""As in etcd, because a shorter lease could expire during an election."""
RETRY_DELAY_S: Final = 0.1
"""Delay before a keep-alive is retried."""
LEADER_WAIT_TIMEOUT_MS: Final = 1_000
"""How long an overdue keep-alive still waits for a leader."""
_TRANSIENT_ERRORS: Final = (NoLeader.code, Timeout.code, Overloaded.code, Uncertain.code)
MISSING_LEASE_TTL: Final = -1
"""The time to live of a lease that does not exist."""
MAX_PENDING_RENEWALS: Final = 100_000
"""Maximum pending keep-alive requests per call."""
ROUND_INTERVAL_S: Final = 0.3
"""The interval between the rounds of idle calls. The Go client repeats a request that has no response after 0.5 s."""
MAX_TRACKED_LEASES: Final = 64
"""Maximum leases per call whose due time is tracked. The renewal of any other lease does not wait."""
MAX_LEASES_PER_STEP = 2_000
"""How much of a listing is encoded before other requests are served."""
_LEASE_ID_COUNT: Final = MAX_LEASE_ID + 1
_HEADER_ONLY_REQUEST: Final = NodeRequest(StatusOp())
"""A request that is sent only for its response header. It needs no permission."""


def grant(request: Any) -> Procedure:
    """Serve LeaseGrant."""
    if request.TTL > MAX_ETCD_TTL_S:
        raise server_error(Status.OUT_OF_RANGE, "too large lease TTL")
    ttl_s = max(request.TTL, TTL_MIN_S)
    lease, reply = yield from new_lease(ttl_s * 1_000, request.ID)
    return with_header(messages.LeaseGrantResponse(ID=to_etcd_lease_id(lease), TTL=ttl_s), reply)


def new_lease(ttl_ms: int, requested_id: int = 0) -> Generator[NodeRequest, WireReply, tuple[int, WireReply]]:
    """Grant a lease with the requested ID, or with a random ID. Returns the ID and the reply.

    etcd's clients do not notice when the cluster is replaced or restored. If a new lease got the ID of an old one, the
    old owner would renew it and share its locks. The random IDs are below 2^53, so every native client can use them.
    """
    while True:
        lease_id = to_node_lease_id(requested_id) or MAX_INTEGER // 2 + secrets.randbelow(MAX_INTEGER // 2)
        try:
            reply = yield NodeRequest(LeaseGrantOp(ttl_ms=ttl_ms, id=lease_id))
            return LeaseGrantOp.read_result(reply[REPLY_RESULT:]).lease, reply
        except EtcdError as error:
            if requested_id or error.code != LeaseExists.code:
                raise


def revoke(request: Any) -> Procedure:
    """Serve LeaseRevoke."""
    if not request.ID:
        yield _HEADER_ONLY_REQUEST
        raise server_error(Status.NOT_FOUND, "requested lease not found")
    reply = yield NodeRequest(LeaseRevokeOp(lease=to_node_lease_id(request.ID)))
    return with_header(messages.LeaseRevokeResponse(), reply)


def time_to_live(request: Any) -> Procedure:
    """Serve LeaseTimeToLive."""
    response = messages.LeaseTimeToLiveResponse(ID=request.ID, TTL=MISSING_LEASE_TTL)
    if not request.ID:
        return with_header(response, (yield _HEADER_ONLY_REQUEST))
    try:
        reply = yield NodeRequest(LeaseTimeToLiveOp(lease=to_node_lease_id(request.ID), keys=request.keys))
    except EtcdError as error:
        if error.code != LeaseNotFound.code:
            raise
        return with_header(response, (yield _HEADER_ONLY_REQUEST))

    result = LeaseTimeToLiveOp.read_result(reply[REPLY_RESULT:])
    response.grantedTTL = result.ttl_ms // 1_000
    response.TTL = result.remaining_ms // 1_000
    response.keys.extend(map(key_bytes, result.keys))
    return with_header(response, reply)


def list_leases(request: Any) -> Procedure:  # noqa: ARG001 -- it is empty
    """Serve LeaseLeases: list all leases, earliest expiry first."""
    sort_keys: list[int] = []
    while True:
        # The last ID is requested again, because its successor may be out of range.
        first_lease = sort_keys.pop() % _LEASE_ID_COUNT if sort_keys else 0
        reply = yield NodeRequest(LeaseListOp(first=first_lease))
        page = [as_named_tuple(LeaseRow, row) for row in LeaseListOp.read_result(reply[REPLY_RESULT:]).rows]
        # Integers take less memory than rows, and sort faster.
        sort_keys += [row.remaining_ms * _LEASE_ID_COUNT + row.lease for row in page]
        if len(page) < LEASE_PAGE_SIZE:
            break

    sort_keys.sort()
    response = messages.LeaseLeasesResponse()
    for start in range(0, len(sort_keys), MAX_LEASES_PER_STEP):
        if start:
            # Concurrent listings end together, and other clients would wait for all of them.
            yield NodeRequest(EMPTY_RANGE_READ, STALE)
        for sort_key in sort_keys[start : start + MAX_LEASES_PER_STEP]:
            response.leases.add(ID=to_etcd_lease_id(sort_key % _LEASE_ID_COUNT))
    return with_header(response, reply)


class ConnectionActivity:
    """Shared by the keep-alive calls of a connection, because a client may serve them in turn in one loop."""

    def __init__(self) -> None:
        self.responded_at = 0.0


class KeepAliveCalls:
    """Starts the rounds of all keep-alive calls together, so that they share a log entry.

    They start `ROUND_INTERVAL_S` after the previous rounds, or when any call cannot wait (`node/renewal_delay.py`).

    The rounds of equal clients share operations, because the node checks the same credentials for all of them. A shared
    operation belongs to no call, so closing a call does not affect it. Its retries are shared too.
    """

    def __init__(self) -> None:
        self._ready_streams: dict[Client, dict[KeepAlive, None]] = {}
        """The calls that wait for the start of their next round, as ordered sets."""
        self._activities: WeakKeyDictionary[object, ConnectionActivity] = WeakKeyDictionary()
        self._backoff = HoldBackoff()
        self._started_at = -math.inf
        self._starts_at = math.inf
        self._timer: asyncio.Handle | None = None

    def serve(self, call: Rpc, client: Client) -> None:
        """Serve LeaseKeepAlive."""
        call.open()
        activity = self._activities.setdefault(call.exchange.connection, ConnectionActivity())
        stream = KeepAlive(call, client, activity, partial(self._schedule_round, client))
        call.on_message = stream.on_request
        call.on_end = stream.on_end

    def _schedule_round(self, client: Client, stream: KeepAlive, max_delay_s: float) -> None:
        self._ready_streams.setdefault(client, {})[stream] = None
        now = monotonic()
        delay_s = max(0.0, min(max_delay_s, self._started_at + ROUND_INTERVAL_S - now))
        is_hold_running = now < self._starts_at < math.inf
        if not self._backoff.try_hold(delay_s, now, joins_hold=is_hold_running):
            delay_s = 0.0

        if now + delay_s < self._starts_at:
            if self._timer is not None:
                self._timer.cancel()
            loop = asyncio.get_running_loop()
            self._starts_at = now + delay_s
            if delay_s:
                self._timer = loop.call_later(delay_s, self._start_rounds)
            else:
                self._timer = loop.call_soon(self._start_rounds)

    def _start_rounds(self) -> None:
        ready_streams = self._ready_streams
        self._ready_streams = {}
        now = monotonic()
        self._started_at = now
        self._starts_at = math.inf
        self._timer = None

        for client, streams in ready_streams.items():
            batch_by_stream: dict[KeepAlive, list[int]] = {}
            lease_count = 0
            for stream in streams:
                for batch in stream.start_round():
                    if not any(batch):
                        # Lease 0 needs neither a permission nor a quorum.
                        stream.renew([batch], now)
                        continue

                    if lease_count + len(batch) > MAX_LEASES_PER_COMMAND:
                        _renew_together(client, batch_by_stream, now)
                        batch_by_stream = {}
                        lease_count = 0
                    batch_by_stream[stream] = batch
                    lease_count += len(batch)
            _renew_together(client, batch_by_stream, now)


def _renew_together(client: Client, batch_by_stream: Mapping[KeepAlive, list[int]], requested_at: float) -> None:
    """Renew one batch of leases of each call with a single operation."""
    batch_by_stream = {stream: batch for stream, batch in batch_by_stream.items() if stream.is_open}
    if not batch_by_stream:
        return

    def on_renewal(responses: Mapping[int, bytes]) -> None:
        for stream, batch in batch_by_stream.items():
            stream.respond({lease: responses[lease] for lease in batch})

    def on_error(error: EtcdError) -> None:
        if error.code in _TRANSIENT_ERRORS:
            asyncio.get_running_loop().call_later(RETRY_DELAY_S, _renew_together, client, batch_by_stream, requested_at)
            return
        for stream, batch in batch_by_stream.items():
            if error.code == PermissionDenied.code and len(batch_by_stream) > 1:
                stream.renew([batch], requested_at)
            else:
                stream.on_renewal_error([batch], requested_at, error)

    leases = list(dict.fromkeys(chain.from_iterable(batch_by_stream.values())))
    client.run(_try_renewal(leases, requested_at), on_renewal, on_error)


@dataclass(eq=False, repr=False)
class KeepAlive:
    """The renewals of one call. As in etcd, responses are in the order of the requests, and an error ends the call.

    A response is never older than its request, because the client counts the TTL from the moment it sent the request.
    The call therefore renews in *rounds*. Requests that arrive during a round wait, and together form the next round.
    A round renews each of its leases once, with as few operations as possible.

    Danube's brokers up to 0.7.3 never reopen the call, so a renewal is retried through elections and pauses of the
    node. The call fails only if the node still has no leader after `NODE_REQUEST_TIMEOUT_MS`. `redirects.py` ends a
    call of the Go client sooner.
    """

    _call: Rpc
    _client: Client
    _activity: ConnectionActivity
    _schedule_round: Callable[[KeepAlive, float], None]
    _round_requests: deque[int] = field(default_factory=deque)
    """The lease of each request of the current round that has no response yet."""
    _waiting_requests: deque[int] = field(default_factory=deque)
    """The lease of each request that arrived after the current round had started."""
    _outcomes: dict[int, bytes | EtcdError] = field(default_factory=dict)
    """By lease: the serialized response, or the final error, in the current round."""
    _is_half_closed: bool = False
    _can_wait: bool = True
    """False once a waiting request has made the next round start immediately."""
    _round_started_at: float = 0.0
    _due_at_by_lease: dict[int, float] = field(default_factory=dict)
    """When half of the TTL has passed since this call last renewed each lease."""

    def on_request(self, request: Any) -> None:
        """Renew a lease."""
        if len(self._round_requests) + len(self._waiting_requests) >= MAX_PENDING_RENEWALS:
            self._call.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)
            return

        if not self._round_requests and self._can_wait:
            delay_s = self._choose_delay_s(request.ID)
            self._can_wait = delay_s > 0
            self._schedule_round(self, delay_s)
        self._waiting_requests.append(request.ID)

    def _choose_delay_s(self, lease: int) -> float:
        now = monotonic()
        deadline = min(self._due_at_by_lease.get(lease, now), self._call.exchange.deadline or math.inf)
        return choose_renewal_delay_ms(1_000 * (now - self._activity.responded_at), 1_000 * (deadline - now)) / 1_000

    def on_end(self) -> None:
        """Handle the end of the client's request stream."""
        self._is_half_closed = True
        if not (self._round_requests or self._waiting_requests):
            self._call.finish()

    @property
    def is_open(self) -> bool:
        return not self._call.exchange.is_finished

    def start_round(self) -> list[list[int]]:
        """Start a round with the waiting requests. Returns its leases in batches; all but the last are full."""
        if not self.is_open:
            return []
        self._round_requests, self._waiting_requests = self._waiting_requests, self._round_requests
        self._round_started_at = monotonic()
        self._can_wait = True
        leases = list(dict.fromkeys(self._round_requests))
        offsets = range(0, len(leases), MAX_LEASES_PER_COMMAND)
        return [leases[offset : offset + MAX_LEASES_PER_COMMAND] for offset in offsets]

    def renew(self, batches: list[list[int]], requested_at: float) -> None:
        """Renew batches of leases sequentially, with one operation each, until the first final error."""
        if batches and self.is_open:
            self._client.run(
                _try_renewal(batches[0], requested_at),
                partial(self._on_renewal, batches, requested_at),
                partial(self.on_renewal_error, batches, requested_at),
            )

    def _on_renewal(self, batches: list[list[int]], requested_at: float, responses: Mapping[int, bytes]) -> None:
        self.respond(responses)
        self.renew(batches[1:], requested_at)

    def on_renewal_error(self, batches: list[list[int]], requested_at: float, error: EtcdError) -> None:
        """Retry, split or fail the first batch."""
        leases = batches[0]
        if error.code in _TRANSIENT_ERRORS:
            asyncio.get_running_loop().call_later(RETRY_DELAY_S, self.renew, batches, requested_at)
        elif error.code == PermissionDenied.code and len(leases) > 1:
            # The requests before the offending lease must still succeed.
            middle = len(leases) // 2
            self.renew([leases[:middle], leases[middle:], *batches[1:]], requested_at)
        else:
            self.respond({leases[0]: error})

    def respond(self, outcomes: Mapping[int, bytes | EtcdError]) -> None:
        """Record these outcomes, and respond to the requests that no longer wait for an earlier request."""
        self._outcomes.update(outcomes)

        requests = self._round_requests
        responses = []
        while requests:
            outcome = self._outcomes.get(requests[0])
            if not isinstance(outcome, bytes):
                break
            requests.popleft()
            responses.append(outcome)
        if responses:
            self._call.send_batch(responses)

        if requests:
            error = self._outcomes.get(requests[0])
            if isinstance(error, EtcdError):
                self._call.finish(status=error.status, text=error.text)
            return

        self._activity.responded_at = monotonic()
        if self._waiting_requests:
            self._schedule_round(self, 0.0)
        elif self._is_half_closed:
            self._call.finish()
        else:
            self._track_due_times()
        self._outcomes.clear()

    def _track_due_times(self) -> None:
        for lease, outcome in islice(self._outcomes.items(), MAX_TRACKED_LEASES):
            ttl_s = messages.LeaseKeepAliveResponse.FromString(outcome).TTL
            self._due_at_by_lease[lease] = self._round_started_at + ttl_s / 2
        if len(self._due_at_by_lease) > MAX_TRACKED_LEASES:
            self._due_at_by_lease.clear()


def _try_renewal(leases: list[int], requested_at: float) -> Procedure:
    """One attempt to renew leases as requested at the time `requested_at`. Returns the responses by lease."""
    ttl_ms_by_lease: dict[int, int] = {}
    if nonzero_leases := list(filter(None, leases)):
        renewal = LeaseKeepAliveOp(leases=tuple(map(to_node_lease_id, nonzero_leases)))
        timeout_ms = NODE_REQUEST_TIMEOUT_MS - LEADER_WAIT_TIMEOUT_MS
        try:
            reply = yield NodeRequest(renewal, timeout_ms=timeout_ms)
        except EtcdError as error:
            if error.code in _TRANSIENT_ERRORS and 1_000 * (monotonic() - requested_at) >= timeout_ms:
                yield from _require_leader()
            raise
        ttl_ms_by_lease = dict(zip(nonzero_leases, renewal.read_result(reply[REPLY_RESULT:]).ttls_ms, strict=True))
    else:
        reply = yield _HEADER_ONLY_REQUEST

    response = with_header(messages.LeaseKeepAliveResponse(), reply)
    response_by_lease = {}
    for lease in leases:
        response.ID = lease
        response.TTL = ttl_ms_by_lease.get(lease, 0) // 1_000
        response_by_lease[lease] = response.SerializeToString()
    return response_by_lease


def _require_leader() -> Generator[NodeRequest, WireReply, None]:
    """Raise a final error if the node has no leader for `LEADER_WAIT_TIMEOUT_MS`.

    Elapsed time alone is inconclusive, because the node may have been paused."""
    leadership = LeadershipPollOp.read_result((yield NodeRequest(LeadershipPollOp()))[REPLY_RESULT:])
    if not leadership.leader_id:
        poll = LeadershipPollOp(known_term=leadership.term, wait_ms=LEADER_WAIT_TIMEOUT_MS)
        leadership = poll.read_result((yield NodeRequest(poll))[REPLY_RESULT:])
    if not leadership.leader_id:
        raise server_error(Status.UNAVAILABLE, "no leader")
