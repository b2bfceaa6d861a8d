"""LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive and LeaseLeases. TTLs in the etcd API are in seconds."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Generator
from functools import partial
from operator import itemgetter
from time import monotonic
from typing import Any, Final

from danube_raft.errors import LeaseExists, LeaseNotFound, NoLeader, Overloaded, Timeout, Uncertain
from danube_raft.grpc.call import Rpc, Status
from danube_raft.kv.limits import LEASE_PAGE_SIZE
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, answered, refused, signed, unsigned
from danube_raft.node.etcd.service import TIMEOUT_MS, Ask, Client, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import R_RESULT
from danube_raft.wire.limits import MAX_INTEGER

TTL_MIN_S: Final = 2
"""As in etcd, because a shorter lease could expire during an election."""
TTL_MAX_S: Final = 9_000_000_000
AGAIN_S: Final = 0.1
"""Delay before a keep-alive is retried."""
ELECTION_MS: Final = 1_000
"""How long an overdue keep-alive still waits for a leader."""
_TRANSIENT: Final = (NoLeader.code, Timeout.code, Overloaded.code, Uncertain.code)
NONE: Final = -1
"""The time to live of a lease that does not exist."""
RENEWALS_MAX: Final = 100_000
"""Maximum pending keep-alive requests per call."""
_HEADER: Final = Ask("status")
"""A request that is sent only for its response header. It needs no permission."""


def grant(request: Any) -> Plan:
    """Serve LeaseGrant."""
    if request.TTL > TTL_MAX_S:
        raise refused(Status.OUT_OF_RANGE, "too large lease TTL")
    ttl = max(request.TTL, TTL_MIN_S)
    reply = yield from new_lease(ttl * 1_000, request.ID)
    return answered(messages.LeaseGrantResponse(ID=signed(reply[R_RESULT]), TTL=ttl), reply)


def new_lease(ttl_ms: int, wanted: int = 0) -> Generator[Ask, Reply, Reply]:
    """Grant a lease with the requested ID, or with a random ID.

    etcd's clients do not notice when the cluster is replaced or restored. If a new lease got the ID of an old one, the
    old owner would renew it and share its locks. The random IDs are below 2^53, so every native client can use them.
    """
    while True:
        chosen = unsigned(wanted) or MAX_INTEGER // 2 + secrets.randbelow(MAX_INTEGER // 2)
        try:
            return (yield Ask("lease_grant", (ttl_ms, chosen)))
        except EtcdError as refusal:
            if wanted or refusal.code != LeaseExists.code:
                raise


def revoke(request: Any) -> Plan:
    """Serve LeaseRevoke."""
    if not request.ID:
        yield _HEADER
        raise refused(Status.NOT_FOUND, "requested lease not found")
    reply = yield Ask("lease_revoke", (unsigned(request.ID),))
    return answered(messages.LeaseRevokeResponse(), reply)


def time_to_live(request: Any) -> Plan:
    """Serve LeaseTimeToLive."""
    answer = messages.LeaseTimeToLiveResponse(ID=request.ID, TTL=NONE)
    if not request.ID:
        return answered(answer, (yield _HEADER))
    try:
        reply = yield Ask("lease_time_to_live", (unsigned(request.ID), request.keys))
    except EtcdError as refusal:
        if refusal.code != LeaseNotFound.code:
            raise
        return answered(answer, (yield _HEADER))
    ttl_ms, left_ms, _, *keys = reply[R_RESULT:]
    answer.grantedTTL, answer.TTL = ttl_ms // 1_000, left_ms // 1_000
    if keys:
        answer.keys.extend(map(key_bytes, keys[0]))
    return answered(answer, reply)


def leases(request: Any) -> Plan:  # noqa: ARG001 -- it is empty
    """Serve LeaseLeases: list all leases, earliest expiry first."""
    found: list[tuple[int, ...]] = []
    while True:
        # The last ID is requested again, because its successor may need a higher feature level.
        reply = yield Ask("lease_list", (found.pop()[0] if found else 0,))
        found += reply[R_RESULT]
        if len(reply[R_RESULT]) < LEASE_PAGE_SIZE:
            break
    answer = messages.LeaseLeasesResponse()
    for lease, *_ in sorted(found, key=itemgetter(2)):
        answer.leases.add(ID=signed(lease))
    return answered(answer, reply)


def keep_alive(call: Rpc, client: Client) -> None:
    """Serve LeaseKeepAlive."""
    call.open()
    renewals = KeepAlive(call, client)
    call.on_message, call.on_end = renewals.take, renewals.end


class KeepAlive:
    """The renewals of one call.

    Danube's brokers up to 0.7.3 never reopen the call, so a renewal is retried through elections and pauses of the
    node. The call fails only if the node still has no leader after `TIMEOUT_MS`.
    """

    def __init__(self, call: Rpc, client: Client) -> None:
        self._call = call
        self._client = client
        self._waiting: dict[int, int] = {}
        """The number of pending requests for each lease."""
        self._unanswered = 0
        """The total number of pending requests."""
        self._has_ended = False

    def take(self, request: Any) -> None:
        """Renew a lease. Requests that arrive while its renewal is in flight each get a copy of the same response."""
        if self._unanswered >= RENEWALS_MAX:
            self._call.finish(status=Status.RESOURCE_EXHAUSTED, text="etcdserver: too many requests")
            return
        self._unanswered += 1
        lease = request.ID
        self._waiting[lease] = self._waiting.get(lease, 0) + 1
        if self._waiting[lease] == 1:
            self._renew(lease, monotonic())

    def end(self) -> None:
        """Handle the end of the client's request stream."""
        self._has_ended = True
        self._finish_if_done()

    def _renew(self, lease: int, since: float) -> None:
        if not self._call.exchange.is_over:
            self._client.run(_renewed(lease, since), self._answer, partial(self._fail, lease, since))

    def _answer(self, answer: Any) -> None:
        packed = answer.SerializeToString()
        for _ in range(self._waiting.pop(answer.ID)):
            self._unanswered -= 1
            self._call.send(packed)
        self._finish_if_done()

    def _finish_if_done(self) -> None:
        if self._has_ended and not self._waiting:
            self._call.finish()

    def _fail(self, lease: int, since: float, refusal: EtcdError) -> None:
        if refusal.code in _TRANSIENT:
            asyncio.get_running_loop().call_later(AGAIN_S, self._renew, lease, since)
        else:
            self._call.finish(status=refusal.status, text=refusal.text)


def _renewed(lease: int, since: float) -> Plan:
    """One attempt at a renewal that the client requested at the time `since`."""
    answer = messages.LeaseKeepAliveResponse(ID=lease)
    if not lease:
        return answered(answer, (yield _HEADER))
    try:
        reply = yield Ask("lease_keep_alive", ((unsigned(lease),),), None, TIMEOUT_MS - ELECTION_MS)
    except EtcdError as refusal:
        if refusal.code in _TRANSIENT and 1_000 * (monotonic() - since) >= TIMEOUT_MS - ELECTION_MS:
            yield from _require_leader()
        raise
    answer.TTL = reply[R_RESULT][0] // 1_000
    return answered(answer, reply)


def _require_leader() -> Generator[Ask, Reply, None]:
    """Raise a final error if the node has no leader for `ELECTION_MS`. Elapsed time alone is inconclusive, because the
    node may have been paused."""
    leader, term, _ = (yield Ask("leadership_poll"))[R_RESULT:]
    if not leader and not (yield Ask("leadership_poll", (term, 0, ELECTION_MS)))[R_RESULT]:
        raise refused(Status.UNAVAILABLE, "no leader")
