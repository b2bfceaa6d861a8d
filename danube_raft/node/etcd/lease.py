"""LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive and LeaseLeases. TTLs in the etcd API are in seconds."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Generator
from functools import partial
from time import monotonic
from typing import Any, Final

from danube_raft.errors import LeaseExists, LeaseNotFound, NoLeader, Overloaded, Timeout, Uncertain
from danube_raft.grpc.call import Rpc, Status
from danube_raft.kv.limits import LEASE_PAGE_SIZE
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, server_error, to_etcd_lease_id, to_node_lease_id, with_header
from danube_raft.node.etcd.service import NODE_REQUEST_TIMEOUT_MS, Client, NodeRequest, Procedure
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import REPLY_RESULT, WireReply
from danube_raft.wire.cluster_operations import LeadershipPollOp, StatusOp
from danube_raft.wire.codec import as_named_tuple
from danube_raft.wire.lease_operations import (
    LeaseGrantOp,
    LeaseKeepAliveOp,
    LeaseListOp,
    LeaseRevokeOp,
    LeaseRow,
    LeaseTimeToLiveOp,
)
from danube_raft.wire.limits import MAX_INTEGER

TTL_MIN_S: Final = 2
"""As in etcd, because a shorter lease could expire during an election."""
MAX_TTL_S: Final = 9_000_000_000
RETRY_DELAY_S: Final = 0.1
"""Delay before a keep-alive is retried."""
LEADER_WAIT_TIMEOUT_MS: Final = 1_000
"""How long an overdue keep-alive still waits for a leader."""
_TRANSIENT_ERRORS: Final = (NoLeader.code, Timeout.code, Overloaded.code, Uncertain.code)
MISSING_LEASE_TTL: Final = -1
"""The time to live of a lease that does not exist."""
MAX_PENDING_RENEWALS: Final = 100_000
"""Maximum pending keep-alive requests per call."""
_HEADER_ONLY_REQUEST: Final = NodeRequest(StatusOp())
"""A request that is sent only for its response header. It needs no permission."""


def grant(request: Any) -> Procedure:
    """Serve LeaseGrant."""
    if request.TTL > MAX_TTL_S:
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
    response.grantedTTL, response.TTL = result.ttl_ms // 1_000, result.remaining_ms // 1_000
    response.keys.extend(map(key_bytes, result.keys))
    return with_header(response, reply)


def list_leases(request: Any) -> Procedure:  # noqa: ARG001 -- it is empty
    """Serve LeaseLeases: list all leases, earliest expiry first."""
    lease_rows: list[LeaseRow] = []
    while True:
        # The last ID is requested again, because its successor may need a higher feature level.
        reply = yield NodeRequest(LeaseListOp(first=lease_rows.pop().lease if lease_rows else 0))
        page = LeaseListOp.read_result(reply[REPLY_RESULT:]).rows
        lease_rows += [as_named_tuple(LeaseRow, lease_row) for lease_row in page]
        if len(page) < LEASE_PAGE_SIZE:
            break
    response = messages.LeaseLeasesResponse()
    for lease_row in sorted(lease_rows, key=lambda lease_row: lease_row.remaining_ms):
        response.leases.add(ID=to_etcd_lease_id(lease_row.lease))
    return with_header(response, reply)


def keep_alive(call: Rpc, client: Client) -> None:
    """Serve LeaseKeepAlive."""
    call.open()
    keep_alive_stream = KeepAlive(call, client)
    call.on_message, call.on_end = keep_alive_stream.on_request, keep_alive_stream.on_end


class KeepAlive:
    """The renewals of one call.

    A response is never older than its request, because the client counts the TTL from the moment it sent the request.
    Each lease has one renewal in flight. Requests that arrive in the meantime wait, and share the next renewal.

    Danube's brokers up to 0.7.3 never reopen the call, so a renewal is retried through elections and pauses of the
    node. The call fails only if the node still has no leader after `NODE_REQUEST_TIMEOUT_MS`.
    """

    def __init__(self, call: Rpc, client: Client) -> None:
        self._call = call
        self._client = client
        self._waiting_count_by_lease: dict[int, int] = {}
        """For each lease with a renewal in flight, the number of requests that arrived after that renewal was sent."""
        self._pending_request_count = 0
        """The total number of requests without a response."""
        self._is_half_closed = False

    def on_request(self, request: Any) -> None:
        """Renew a lease."""
        if self._pending_request_count >= MAX_PENDING_RENEWALS:
            self._call.finish(status=Status.RESOURCE_EXHAUSTED, text="etcdserver: too many requests")
            return
        self._pending_request_count += 1
        lease = request.ID
        if lease in self._waiting_count_by_lease:
            self._waiting_count_by_lease[lease] += 1
        else:
            self._renew(lease, 1, monotonic())

    def on_end(self) -> None:
        """Handle the end of the client's request stream."""
        self._is_half_closed = True
        self._finish_if_done()

    def _renew(self, lease: int, request_count: int, requested_at: float) -> None:
        """Send a renewal for `request_count` requests, and for all requests that are waiting."""
        request_count += self._waiting_count_by_lease.get(lease, 0)
        self._waiting_count_by_lease[lease] = 0
        if not self._call.exchange.is_finished:
            self._client.run(
                _try_renewal(lease, requested_at),
                partial(self._respond, request_count),
                partial(self._on_renewal_error, lease, request_count, requested_at),
            )

    def _respond(self, request_count: int, response: Any) -> None:
        packed_response = response.SerializeToString()
        self._pending_request_count -= request_count
        for _ in range(request_count):
            self._call.send(packed_response)
        if waiting_count := self._waiting_count_by_lease.pop(response.ID):
            self._renew(response.ID, waiting_count, monotonic())
        self._finish_if_done()

    def _finish_if_done(self) -> None:
        if self._is_half_closed and not self._pending_request_count:
            self._call.finish()

    def _on_renewal_error(self, lease: int, request_count: int, requested_at: float, error: EtcdError) -> None:
        if error.code in _TRANSIENT_ERRORS:
            asyncio.get_running_loop().call_later(RETRY_DELAY_S, self._renew, lease, request_count, requested_at)
        else:
            self._call.finish(status=error.status, text=error.text)


def _try_renewal(lease: int, requested_at: float) -> Procedure:
    """One attempt at a renewal that the client requested at the time `requested_at`."""
    response = messages.LeaseKeepAliveResponse(ID=lease)
    if not lease:
        return with_header(response, (yield _HEADER_ONLY_REQUEST))
    renewal = LeaseKeepAliveOp(leases=(to_node_lease_id(lease),))
    try:
        reply = yield NodeRequest(renewal, timeout_ms=NODE_REQUEST_TIMEOUT_MS - LEADER_WAIT_TIMEOUT_MS)
    except EtcdError as error:
        if (
            error.code in _TRANSIENT_ERRORS
            and 1_000 * (monotonic() - requested_at) >= NODE_REQUEST_TIMEOUT_MS - LEADER_WAIT_TIMEOUT_MS
        ):
            yield from _require_leader()
        raise
    (ttl_ms,) = renewal.read_result(reply[REPLY_RESULT:]).ttls_ms
    response.TTL = ttl_ms // 1_000
    return with_header(response, reply)


def _require_leader() -> Generator[NodeRequest, WireReply, None]:
    """Raise a final error if the node has no leader for `LEADER_WAIT_TIMEOUT_MS`.

    Elapsed time alone is inconclusive, because the node may have been paused."""
    leadership = LeadershipPollOp.read_result((yield NodeRequest(LeadershipPollOp()))[REPLY_RESULT:])
    if not leadership.leader_id:
        poll = LeadershipPollOp(known_term=leadership.term, wait_ms=LEADER_WAIT_TIMEOUT_MS)
        leadership = poll.read_result((yield NodeRequest(poll))[REPLY_RESULT:])
    if not leadership.leader_id:
        raise server_error(Status.UNAVAILABLE, "no leader")
