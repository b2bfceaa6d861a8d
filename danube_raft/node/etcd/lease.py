"""LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive and LeaseLeases. etcd counts in seconds."""

from __future__ import annotations

import asyncio
from operator import itemgetter
from typing import Any, Final

from danube_raft.errors import LeaseNotFound, NoLeader, Overloaded, Timeout, Uncertain
from danube_raft.grpc.call import Rpc, Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import EtcdError, answered, refused
from danube_raft.node.etcd.service import Ask, Client, Plan
from danube_raft.wire.byte_key import bytes_of
from danube_raft.wire.client import R_RESULT
from danube_raft.wire.limits import MAX_LEASE

TTL_MIN_S: Final = 2
"""As with etcd: a shorter lease could end during an election."""
TTL_MAX_S: Final = 9_000_000_000
AGAIN_S: Final = 0.1
"""Pause before a keep-alive is repeated."""
NONE: Final = -1
"""The time to live of a lease that does not exist."""
RENEWALS_MAX: Final = 100_000
"""Messages of one call that wait for their renewal."""
_HEADER: Final = Ask("status")
"""A request for nothing but the header of its answer. It needs no right."""


def grant(request: Any) -> Plan:
    """Serve LeaseGrant."""
    if request.TTL > TTL_MAX_S:
        raise refused(Status.OUT_OF_RANGE, "too large lease TTL")
    if request.ID < 0:
        raise refused(Status.FAILED_PRECONDITION, "lease already exists")
    ttl = max(request.TTL, TTL_MIN_S)
    reply = yield Ask("lease_grant", (ttl * 1_000, request.ID))
    return answered(messages.LeaseGrantResponse(ID=reply[R_RESULT], TTL=ttl), reply)


def _check(lease: int) -> None:
    if lease <= 0:
        raise refused(Status.NOT_FOUND, "requested lease not found")


def revoke(request: Any) -> Plan:
    """Serve LeaseRevoke."""
    _check(request.ID)
    reply = yield Ask("lease_revoke", (request.ID,))
    return answered(messages.LeaseRevokeResponse(), reply)


def time_to_live(request: Any) -> Plan:
    """Serve LeaseTimeToLive."""
    answer = messages.LeaseTimeToLiveResponse(ID=request.ID, TTL=NONE)
    if request.ID <= 0:
        return answered(answer, (yield _HEADER))
    try:
        reply = yield Ask("lease_time_to_live", (request.ID, request.keys))
    except EtcdError as refusal:
        if refusal.code != LeaseNotFound.code:
            raise
        return answered(answer, (yield _HEADER))
    ttl_ms, left_ms, _, *keys = reply[R_RESULT:]
    answer.grantedTTL, answer.TTL = ttl_ms // 1_000, left_ms // 1_000
    if keys:
        answer.keys.extend(map(bytes_of, keys[0]))
    return answered(answer, reply)


def leases(request: Any) -> Plan:  # noqa: ARG001 -- it is empty
    """Serve LeaseLeases: all of them, the one that ends first at the beginning."""
    found: list[tuple[int, ...]] = []
    while True:
        reply = yield Ask("lease_list", (found[-1][0] + 1 if found else 0,))
        found += reply[R_RESULT]
        if not reply[R_RESULT] or found[-1][0] == MAX_LEASE:
            break
    answer = messages.LeaseLeasesResponse()
    for lease, *_ in sorted(found, key=itemgetter(2)):
        answer.leases.add(ID=lease)
    return answered(answer, reply)


def keep_alive(call: Rpc, client: Client) -> None:
    """Serve LeaseKeepAlive."""
    call.open()
    renewals = KeepAlive(call, client)
    call.on_message, call.on_end = renewals.take, renewals.end


class KeepAlive:
    """The renewals of one call. Brokers of Danube take a failed one for the end, so they are repeated until the client gives up."""

    def __init__(self, call: Rpc, client: Client) -> None:
        self._call = call
        self._client = client
        self._waiting: dict[int, int] = {}
        """By lease: how many messages wait for its renewal."""
        self._unanswered = 0
        """Their sum."""
        self._has_ended = False

    def take(self, request: Any) -> None:
        """Renew a lease. A client that asks again meanwhile gets the same answer once more."""
        if self._unanswered >= RENEWALS_MAX:
            self._call.finish(status=Status.RESOURCE_EXHAUSTED, text="etcdserver: too many requests")
            return
        self._unanswered += 1
        lease = request.ID
        self._waiting[lease] = self._waiting.get(lease, 0) + 1
        if self._waiting[lease] == 1:
            self._renew(lease)

    def end(self) -> None:
        """The client sends no more."""
        self._has_ended = True
        self._finish_if_done()

    def _renew(self, lease: int) -> None:
        if not self._call.exchange.is_over:
            self._client.run(_renewed(lease), self._answer, lambda refusal: self._fail(lease, refusal))

    def _answer(self, answer: Any) -> None:
        packed = answer.SerializeToString()
        for _ in range(self._waiting.pop(answer.ID)):
            self._unanswered -= 1
            self._call.send(packed)
        self._finish_if_done()

    def _finish_if_done(self) -> None:
        if self._has_ended and not self._waiting:
            self._call.finish()

    def _fail(self, lease: int, refusal: EtcdError) -> None:
        if refusal.code in (NoLeader.code, Timeout.code, Overloaded.code, Uncertain.code):
            asyncio.get_running_loop().call_later(AGAIN_S, self._renew, lease)
        else:
            self._call.finish(status=refusal.status, text=refusal.text)


def _renewed(lease: int) -> Plan:
    answer = messages.LeaseKeepAliveResponse(ID=lease)
    if lease <= 0:
        return answered(answer, (yield _HEADER))
    reply = yield Ask("lease_keep_alive", ((lease,),))
    answer.TTL = reply[R_RESULT][0] // 1_000
    return answered(answer, reply)
