"""The Election service. The first candidate in the queue is the leader, and its value is the proclaimed value."""

from __future__ import annotations

import asyncio
from typing import Any

from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.locks import POLL_MS, Record, await_change, join_queue, read_waiters
from danube_raft.node.etcd.records import (
    FINAL_STATUSES,
    EtcdError,
    clamp,
    fill_key_value,
    to_node_lease_id,
    with_header,
)
from danube_raft.node.etcd.service import Client, NodeRequest, Procedure
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import DELETE_EVENT, R_RESULT, R_REVISION
from danube_raft.wire.records import MOD_REVISION

RETRY_S = 0.2


def campaign(request: Any) -> Procedure:
    """Serve Campaign: wait until this candidate leads."""
    head = yield from join_queue(request.name, request.lease, request.value)
    leader = messages.LeaderKey(name=request.name, key=head.key, rev=head.create_revision, lease=head.lease)
    return with_header(messages.CampaignResponse(leader=leader), head.reply)


def proclaim(request: Any) -> Procedure:
    """Serve Proclaim: update the leader's value."""
    return (
        yield from _apply_as_leader(
            request.leader,
            "put",
            messages.ProclaimResponse(),
            request.value,
            False,
            to_node_lease_id(request.leader.lease),
        )
    )


def resign(request: Any) -> Procedure:
    """Serve Resign."""
    return (yield from _apply_as_leader(request.leader, "delete", messages.ResignResponse()))


def _apply_as_leader(leader: Any, step: str, response: Any, *arguments: Any) -> Procedure:
    """Apply a transaction step to a leader's key, provided that the key still has that leader's create revision."""
    if not leader.key:
        raise EtcdError(Status.INVALID_ARGUMENT, '"leader" field must be provided')
    reply = yield NodeRequest(
        "txn", ((("create_revision", leader.key, clamp(leader.rev)),), ((step, leader.key, *arguments),))
    )
    if not reply[R_RESULT] and step == "put":
        raise EtcdError(Status.FAILED_PRECONDITION, "election: not leader")
    return with_header(response, reply)


def get_leader(request: Any) -> Procedure:
    """Serve Leader."""
    queue, reply = yield from read_waiters(request.name)
    if not queue:
        raise EtcdError(Status.NOT_FOUND, "election: no leader")
    response = messages.LeaderResponse()
    fill_key_value(response.kv, queue[0])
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
        self._name = name
        self._sent_revision = 0
        """The revision of the last change sent to the client."""
        self._key: bytes | None = None
        """The leader's key, or None if it is unknown."""
        self._revision = 0
        """All changes to that key up to this revision have been sent."""

    def poll(self) -> None:
        """Find the leader or wait for its next change, and send any update to the client."""
        if not self._call.exchange.is_finished:
            procedure = self._find_leader() if self._key is None else self._follow(self._key)
            self._call.exchange.on_close = self._client.run(procedure, lambda _: self.poll(), self._fail).cancel

    def _find_leader(self) -> Procedure:
        queue, reply = yield from read_waiters(self._name)
        self._revision = reply[R_REVISION]
        if queue:
            self._key = key_bytes(queue[0][0])
            self._send_leader(queue[0], reply, self._revision)
        else:
            yield from await_change(self._name + b"/", self._revision)

    def _follow(self, key: bytes) -> Procedure:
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
            self._send_leader(record, reply, record[MOD_REVISION])

    def _send_leader(self, record: Record, reply: Reply, revision: int) -> None:
        if record[MOD_REVISION] != self._sent_revision:
            self._sent_revision = record[MOD_REVISION]
            response = with_header(messages.LeaderResponse(), reply)
            response.header.revision = revision
            fill_key_value(response.kv, record)
            self._call.send(response.SerializeToString())

    def _fail(self, error: EtcdError) -> None:
        if error.status in FINAL_STATUSES:
            self._call.finish(status=error.status, text=error.text)
            return
        # A queue that exceeds the memory limit is unlikely to shrink soon.
        pause_s = POLL_MS / 1_000 if error.status == Status.RESOURCE_EXHAUSTED else RETRY_S
        asyncio.get_running_loop().call_later(pause_s, self.poll)
