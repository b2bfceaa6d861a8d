"""Election: campaigns for leadership, and tells who leads. The first place in the queue leads, and its value is what the leader proclaims."""

from __future__ import annotations

import asyncio
from typing import Any

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.locks import LOOK_MS, Record, await_change, await_turn, is_same_place, places
from danube_raft.node.etcd.records import EtcdError, answered, fill
from danube_raft.node.etcd.service import Ask, Client, Plan
from danube_raft.wire.byte_key import bytes_of
from danube_raft.wire.client import R_RESULT, R_REVISION

AGAIN_S = 0.2


def campaign(request: Any) -> Plan:
    """Serve Campaign: wait until this candidate leads."""
    turn = yield from await_turn(request.name, request.lease, request.value)
    leader = messages.LeaderKey(name=request.name, key=turn.key, rev=turn.create_revision, lease=turn.lease)
    return answered(messages.CampaignResponse(leader=leader), turn.reply)


def proclaim(request: Any) -> Plan:
    """Serve Proclaim: the leader announces another value."""
    return (
        yield from _as_leader(
            request.leader, "put", messages.ProclaimResponse(), request.value, False, request.leader.lease
        )
    )


def resign(request: Any) -> Plan:
    """Serve Resign."""
    return (yield from _as_leader(request.leader, "delete", messages.ResignResponse()))


def _as_leader(leader: Any, step: str, answer: Any, *arguments: Any) -> Plan:
    """Do something with the key of a leader, as long as it is that of this leader."""
    if not leader.key:
        raise EtcdError(Status.INVALID_ARGUMENT, '"leader" field must be provided')
    reply = yield Ask(
        "txn", ((("create_revision", leader.key, leader.rev),), ((step, leader.key, *arguments),))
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
    """Serve Observe: every leader, and everything that it proclaims."""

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
        """Revision of the last change that the client knows."""
        self._leader: Record | None = None

    def look(self) -> None:
        """Look who leads, and tell the client what is new."""
        if not self._call.exchange.is_over:
            run = self._client.run(self._next(), self._tell, self._fail)
            self._call.exchange.on_close = run.give_up

    def _next(self) -> Plan:
        if self._leader is not None:
            reply = yield Ask("get", (self._leader[0],))
            self._leader = reply[R_RESULT] if is_same_place(reply[R_RESULT], self._leader) else None
        if self._leader is None:
            queue, reply = yield from places(self._name)
            self._leader = queue[0] if queue else None
            del queue
        if self._leader is not None and self._leader[3] != self._told:
            self._told = self._leader[3]
            answer = messages.LeaderResponse()
            fill(answer.kv, self._leader)
            return answered(answer, reply)
        prefix = self._name + b"/" if self._leader is None else bytes_of(self._leader[0])
        yield from await_change(prefix, reply[R_REVISION])
        return None

    def _tell(self, answer: Any) -> None:
        if answer is not None:
            self._call.send(answer.SerializeToString())
        self.look()

    def _fail(self, refusal: EtcdError) -> None:
        if refusal.status in (Status.PERMISSION_DENIED, Status.INVALID_ARGUMENT):
            self._call.finish(status=refusal.status, text=refusal.text)
            return
        # A queue that is too large for the memory stays so.
        pause = LOOK_MS / 1_000 if refusal.status == Status.RESOURCE_EXHAUSTED else AGAIN_S
        asyncio.get_running_loop().call_later(pause, self.look)
