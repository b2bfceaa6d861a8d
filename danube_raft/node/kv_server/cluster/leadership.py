"""Serves long polls for leader changes.

A poll carries the term and leader ID (0 for none) that the client last saw. It returns as soon as this node sees a
different term or leader, or after `wait_ms` with unchanged values. It also returns when the node starts to drain
(`consensus/faults/disk_stall.py`), so that the etcd port reads the status again.
"""

from __future__ import annotations

from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire.cluster_operations import LeadershipPollOp, LeadershipPollResult
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS


class LeadershipService(Service):
    """Holds each poll until the term or the leader changes."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._pending_polls = PendingRequests[tuple[int, int]](QueueLimit(replica.config, "leadership polls"))

    @property
    def _term_and_leader(self) -> tuple[int, int]:
        return self._replica.role.term, self._replica.leader_id

    def serve_poll(self, request: ClientRequest, now: int) -> None:
        op = request.parse(LeadershipPollOp)
        request = request._replace(deadline=now + min(op.wait_ms, MAX_REQUEST_DURATION_MS))
        if (op.known_term, op.known_leader) != self._term_and_leader or request.deadline <= now:
            self._respond(request)
            return
        self._pending_polls.add(self._term_and_leader, request)
        self.wake(request.deadline)

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        term_and_leader = self._term_and_leader
        for _, request in self._pending_polls.pop_matching(
            lambda seen_term_and_leader: seen_term_and_leader != term_and_leader or self._replica.is_draining
        ):
            self._respond(request)

    def condition_changed(self, now: int) -> None:
        self.role_changed(now)

    def tick(self, now: int) -> None:
        for _, request in self._pending_polls.pop_overdue(now):
            self._respond(request)
        self.wake(self._pending_polls.deadline)

    def _respond(self, request: ClientRequest) -> None:
        role = self._replica.role
        self._replica.respond(
            request, LeadershipPollResult(leader_id=self._replica.leader_id, term=role.term, role=role.role)
        )
