"""The Election service. The first candidate in the queue is the leader, and its value is the proclaimed value."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Any

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.locks import PUT_ARGUMENT_COUNT, await_key_change, find_waiter, join_queue
from danube_raft.etcd.api.procedure import NodeRequest, Procedure
from danube_raft.etcd.api.records import (
    NON_RETRYABLE_STATUSES,
    EtcdError,
    clamp_to_supported_int_range,
    fill_key_value,
    to_node_lease_id,
    with_header,
)
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import ignore
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import DELETE_EVENT, REPLY_RESULT, REPLY_REVISION, WireReply
from danube_raft.wire.declarations import WireStep
from danube_raft.wire.key_operations import DeleteOp
from danube_raft.wire.records import EVENT_KIND, EVENT_RECORD, KEY, MOD_REVISION, WireRecord
from danube_raft.wire.transactions import PutStep, TxnOp, short_condition
from danube_raft.wire.watch_operations import WatchPollOp

RETRY_DELAY_S = 0.2


def campaign(request: Any) -> Procedure:
    """Serve Campaign: wait until this candidate leads."""
    queue_head = yield from join_queue(request.name, request.lease, request.value)
    leader = messages.LeaderKey(
        name=request.name, key=queue_head.key, rev=queue_head.create_revision, lease=queue_head.lease
    )
    return with_header(messages.CampaignResponse(leader=leader), queue_head.reply)


def proclaim(request: Any) -> Procedure:
    """Serve Proclaim: update the leader's value."""
    leader = request.leader
    put_step = PutStep(key=leader.key, value=request.value, lease=to_node_lease_id(leader.lease))
    reply = yield from _apply_if_still_leader(leader, put_step.to_step(PUT_ARGUMENT_COUNT))
    if not TxnOp.read_result(reply[REPLY_RESULT:]).succeeded:
        raise EtcdError(Status.FAILED_PRECONDITION, "election: not leader")
    return with_header(messages.ProclaimResponse(), reply)


def resign(request: Any) -> Procedure:
    """Serve Resign."""
    reply = yield from _apply_if_still_leader(request.leader, DeleteOp(key=request.leader.key).to_step(0))
    return with_header(messages.ResignResponse(), reply)


def _apply_if_still_leader(leader: Any, step: WireStep) -> Generator[NodeRequest, WireReply, WireReply]:
    """Apply a transaction step, provided that the leader's key still has that leader's create revision."""
    if not leader.key:
        raise EtcdError(Status.INVALID_ARGUMENT, '"leader" field must be provided')
    leader_condition = short_condition(
        field="create_revision", key=leader.key, expected=clamp_to_supported_int_range(leader.rev)
    )
    return (yield NodeRequest(TxnOp(compare=(leader_condition,), then=(step,))))


def get_leader(request: Any) -> Procedure:
    """Serve Leader."""
    leader, reply = yield from find_waiter(request.name)
    if leader.record is None:
        raise EtcdError(Status.NOT_FOUND, "election: no leader")
    response = messages.LeaderResponse()
    fill_key_value(response.kv, leader.record)
    return with_header(response, reply)


def observe(call: Rpc, client: Client) -> None:
    """Serve Observe: stream each new leader and each value that it proclaims."""

    def on_request(request: Any) -> None:
        call.on_message = ignore
        Observer(call, client, request.name).poll()

    call.open()
    call.on_message = on_request


class Observer:
    """Follows one election."""

    def __init__(self, call: Rpc, client: Client, name: bytes) -> None:
        self._call = call
        self._client = client
        self._election_name = name
        self._last_sent_revision = 0
        """The revision of the last change sent to the client."""
        self._leader_key: bytes | None = None
        """The leader's key, or None if it is unknown."""
        self._observed_revision = 0
        """All changes to that key up to this revision have been sent."""

    def poll(self) -> None:
        """Find the leader or wait for its next change, and send any update to the client."""
        if not self._call.exchange.is_finished:
            procedure = self._find_leader() if self._leader_key is None else self._watch_leader_key(self._leader_key)
            self._call.exchange.on_close = self._client.run(procedure, lambda _: self.poll(), self._on_error).cancel

    def _find_leader(self) -> Procedure:
        leader, reply = yield from find_waiter(self._election_name)
        self._observed_revision = reply[REPLY_REVISION]
        if leader.record is not None:
            self._leader_key = key_bytes(leader.record[KEY])
            self._send_leader(leader.record, reply, self._observed_revision)
        else:
            yield from await_key_change(self._election_name + b"/", self._observed_revision)

    def _watch_leader_key(self, key: bytes) -> Procedure:
        """Send the leader's next proclamations, until its key is deleted."""
        reply = yield from await_key_change(key, self._observed_revision)
        if reply is None:
            self._leader_key = None
            return

        changes = WatchPollOp.read_result(reply[REPLY_RESULT:])
        self._observed_revision = changes.after_revision
        for event in changes.events:
            record = event[EVENT_RECORD]
            if key_bytes(record[KEY]) != key:
                continue
            if event[EVENT_KIND] == DELETE_EVENT:
                self._leader_key = None
                return
            self._send_leader(record, reply, record[MOD_REVISION])

    def _send_leader(self, record: WireRecord, reply: WireReply, revision: int) -> None:
        if record[MOD_REVISION] != self._last_sent_revision:
            self._last_sent_revision = record[MOD_REVISION]
            response = with_header(messages.LeaderResponse(), reply)
            response.header.revision = revision
            fill_key_value(response.kv, record)
            self._call.send(response.SerializeToString())

    def _on_error(self, error: EtcdError) -> None:
        if error.status in NON_RETRYABLE_STATUSES:
            self._call.finish(status=error.status, text=error.text)
            return
        asyncio.get_running_loop().call_later(RETRY_DELAY_S, self.poll)
