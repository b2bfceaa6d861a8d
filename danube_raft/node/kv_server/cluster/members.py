"""Serves `members`, `member_history`, `etcd_members` and membership changes.

Only the leader tracks each member's progress and can change the membership, so consensus forwards a LeaderRequest
to it. Identical requests of the same event-loop iteration share a LeaderRequest. A query is retried until the
result arrives, because it can be lost in a leader change. A change is sent only once, and its client retries it:
otherwise the leader could reject one duplicate and apply another, and the client would see only the rejection.

`etcd_members` has no progress, so it is an ordinary read of the applied configuration.
"""

from __future__ import annotations

import itertools
from functools import lru_cache

from danube_raft.errors import Timeout, Uncertain, from_wire
from danube_raft.node.etcd_members import add_announced_urls, list_members
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.retry_backoff import RetryBackoff
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.client import ARGS, OP
from danube_raft.wire.cluster_operations import EtcdMembersResult, MembersOp, MembersResult
from danube_raft.wire.codec import WireArray
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.local import LeaderRequest, LeaderResult
from danube_raft.wire.status import EtcdMemberStatus, MemberStatus

MEMBER_CHANGE_OPS = ("change_members", "change_etcd_members")
MEMBER_QUERY_RETRY_MS = 300
MEMBER_CHANGE_TIMEOUT_MS = 1_000
"""A membership change fails as Uncertain if the leader does not respond within this time."""


@lru_cache(maxsize=1)
def _list_etcd_members(packed_configuration: bytes) -> tuple[EtcdMemberStatus, ...]:
    return tuple(list_members(unpack_configuration(packed_configuration))) if packed_configuration else ()


class MemberService(Service):
    """Holds membership requests until the leader has responded."""

    def __init__(self, replica: Replica) -> None:
        self.messages = {LeaderResult: self._on_leader_result}
        self._replica = replica
        self._pending_requests = PendingRequests[LeaderRequest](QueueLimit(replica.config, "membership requests"))
        self._request_ids = itertools.count(1)
        self._unsent_leader_requests: dict[WireArray, LeaderRequest] = {}
        """Requests that arrived in this iteration, by operation and arguments."""
        self._next_query_retry_at = 0
        self._backoff: RetryBackoff[LeaderRequest] = RetryBackoff()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        self._backoff.reset()

    def read_etcd_members(self, request: ClientRequest) -> tuple[EtcdMembersResult, int]:  # noqa: ARG002
        """Return the result of `etcd_members`, and the number of members."""
        machine = self._replica.machine
        members = add_announced_urls(_list_etcd_members(machine.configuration), machine.etcd_urls)
        return EtcdMembersResult(members), len(members)

    def queue_request(self, request: ClientRequest, now: int) -> None:
        op_and_args = (request.fields[OP], *request.fields[ARGS:])
        leader_request = self._unsent_leader_requests.get(op_and_args)
        if leader_request is None:
            leader_request = LeaderRequest(next(self._request_ids), op_and_args)

        if request.fields[OP] in MEMBER_CHANGE_OPS:
            request = request._replace(deadline=min(request.deadline, now + MEMBER_CHANGE_TIMEOUT_MS))
        # A request that `add` rejects as Overloaded must not be sent.
        self._pending_requests.add(leader_request, request)
        self._unsent_leader_requests[op_and_args] = leader_request
        self.wake()

    def _on_leader_result(self, message: LeaderResult, now: int) -> None:  # noqa: ARG002
        for _, request in self._pending_requests.pop_matching(lambda leader_request: leader_request.id == message.id):
            code, result = message.response
            if code:
                self._replica.reject(request, from_wire(code, result))
            elif request.fields[OP] == "members":
                self._replica.respond(request, self._add_etcd_urls(MembersOp.read_result(result)))
            else:
                self._replica.respond(request, (result,))

    def _add_etcd_urls(self, result: MembersResult) -> MembersResult:
        """Add each member's etcd client URL to a `members` result."""
        urls = self._replica.machine.etcd_urls
        members: list[MemberStatus] = [{**row, "etcd_url": urls.get(row["node_id"], "")} for row in result.members]
        return result._replace(members=members)

    def tick(self, now: int) -> None:
        for _, request in self._pending_requests.pop_overdue(now):
            error_type = Uncertain if request.fields[OP] in MEMBER_CHANGE_OPS else Timeout
            self._replica.reject(request, error_type("timed out waiting for the leader to respond; retry the request"))
        if not len(self._pending_requests):
            self._unsent_leader_requests.clear()
            return

        requests_to_send = list(self._unsent_leader_requests.values())
        if now >= self._next_query_retry_at:
            for pending_request in self._backoff.start_round(self._pending_requests.keys()):
                op_name, *_ = pending_request.request
                if op_name not in MEMBER_CHANGE_OPS and pending_request not in requests_to_send:
                    requests_to_send.append(pending_request)
            self._next_query_retry_at = now + MEMBER_QUERY_RETRY_MS

        self._replica.send(*requests_to_send)
        self._unsent_leader_requests.clear()
        self.wake(min(self._next_query_retry_at, self._pending_requests.deadline))
