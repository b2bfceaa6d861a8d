"""The Election service. The first candidate in the queue is the leader, and its value is the proclaimed value."""

from __future__ import annotations

import asyncio
from typing import Any

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.kv.record import MOD_REVISION
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.locks import LOOK_MS, Record, await_change, await_turn, places
from danube_raft.node.etcd.records import FINAL, EtcdError, answered, clamped, fill, unsigned
from danube_raft.node.etcd.service import Ask, Client, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import DELETE_EVENT, R_RESULT, R_REVISION

AGAIN_S = 0.2


def campaign(request: Any) -> Plan:
    """Serve Campaign: wait until this candidate leads."""
    turn = yield from await_turn(request.name, request.lease, request.value)
    leader = messages.LeaderKey(name=request.name, key=turn.key, rev=turn.create_revision, lease=turn.lease)
    return answered(messages.CampaignResponse(leader=leader), turn.reply)


def proclaim(request: Any) -> Plan:
    """Serve Proclaim: update the leader's value."""
    return (
        yield from _as_leader(
            request.leader,
            "put",
            messages.ProclaimResponse(),
            request.value,
            False,
            unsigned(request.leader.lease),
        )
    )


def resign(request: Any) -> Plan:
    """Serve Resign."""
    return (yield from _as_leader(request.leader, "delete", messages.ResignResponse()))


def _as_leader(leader: Any, step: str, answer: Any, *arguments: Any) -> Plan:
    """Apply a transaction step to a leader's key, provided that the key still has that leader's create revision."""
    if not leader.key:
        raise EtcdError(Status.INVALID_ARGUMENT, '"leader" field must be provided')
    reply = yield Ask(
        "txn", ((("create_revision", leader.key, clamped(leader.rev)),), ((step, leader.key, *arguments),))
    )
    if not reply[R_RESULT] and step == "put":
        raise EtcdError(Status.FAILED_PRECONDITION, "election: not leader")
    return answered(answer, reply)


def leader(request: Any) -> Plan:
    """Serve Leader."""
    queue, reply = yield from places(request.name)
    if not queue:
        raise EtcdError(Status.NOT_FOUND, "election: no leader")
    answer = messages.LeaderResponse()
    fill(answer.kv, queue[0])
    return answered(answer, reply)


def observe(call: Rpc, client: Client) -> None:
    """Serve Observe: stream each new leader and each value that it proclaims."""

    def take(request: Any) -> None:
        call.on_message = ignore
        Observer(call, client, request.name).look()

    call.open()
    call.on_message = take


class Observer:
    """Follows one election."""

    def __init__(self, call: Rpc, client: Client, name: bytes) -> None:
        self._call = call
        self._client = client
        self._name = name
        self._told = 0
        """The revision of the last change sent to the client."""
        self._key: bytes | None = None
        """The leader's key, or None if it is unknown."""
        self._revision = 0
        """All changes to that key up to this revision have been sent."""

    def look(self) -> None:
        """Find the leader or wait for its next change, and send any update to the client."""
        if not self._call.exchange.is_over:
            plan = self._find_leader() if self._key is None else self._follow(self._key)
            self._call.exchange.on_close = self._client.run(plan, lambda _: self.look(), self._fail).give_up

    def _find_leader(self) -> Plan:
        queue, reply = yield from places(self._name)
        self._revision = reply[R_REVISION]
        if queue:
            self._key = key_bytes(queue[0][0])
            self._tell(queue[0], reply, self._revision)
        else:
            yield from await_change(self._name + b"/", self._revision)

    def _follow(self, key: bytes) -> Plan:
        """Send the leader's next proclamations. The queue may be long, so it is reread only on a leader change."""
        reply = yield from await_change(key, self._revision)
        if reply is None:
            self._key = None
            return
        events, self._revision, _ = reply[R_RESULT:]
        for kind, record, _ in events:
            if key_bytes(record[0]) != key:
                continue
            if kind == DELETE_EVENT:
                self._key = None
                return
            self._tell(record, reply, record[MOD_REVISION])

    def _tell(self, record: Record, reply: Reply, revision: int) -> None:
        if record[MOD_REVISION] != self._told:
            self._told = record[MOD_REVISION]
            answer = answered(messages.LeaderResponse(), reply)
            answer.header.revision = revision
            fill(answer.kv, record)
            self._call.send(answer.SerializeToString())

    def _fail(self, refusal: EtcdError) -> None:
        if refusal.status in FINAL:
            self._call.finish(status=refusal.status, text=refusal.text)
            return
        # A queue that exceeds the memory limit is unlikely to shrink soon.
        pause = LOOK_MS / 1_000 if refusal.status == Status.RESOURCE_EXHAUSTED else AGAIN_S
        asyncio.get_running_loop().call_later(pause, self.look)
