"""Serves `member_report`: the status, diagnostics or load of any member, fetched over the peer links.

A member with `client_listen = local` is reachable only from its own host, so `doctor`, `top` and the web UI query it
through another member. Only admins may do so, and the queried member trusts its peer to have checked that.
`consensus/report_relay.py` carries the messages.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import cast

from danube_raft.errors import Timeout
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.reports.status import StatusService
from danube_raft.node.kv_server.reports.usage_service import UsageService
from danube_raft.node.kv_server.retry_backoff import RetryBackoff
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.wire import codec
from danube_raft.wire.cluster_operations import MemberReportOp, MemberReportResult
from danube_raft.wire.entry import ORIGIN_SEQ
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES
from danube_raft.wire.local import BuildReport, FetchReport, PackedReport
from danube_raft.wire.status import ConsensusDiagnostics, ConsensusStatus

RETRY_INTERVAL_MS = 300


class MemberReportService(Service):
    """Requests reports for this node's clients, and builds this node's reports for other members."""

    def __init__(self, replica: Replica, status_service: StatusService, usage_service: UsageService) -> None:
        self.messages = {BuildReport: self._build_report, PackedReport: self._on_reply}
        self._replica = replica
        self._status_service = status_service
        self._usage_service = usage_service
        self._pending_requests = PendingRequests[FetchReport](QueueLimit(replica.config, "requests for reports"))
        self._request_ids = itertools.count(1)
        self._retry_at = 0
        self._backoff: RetryBackoff[FetchReport] = RetryBackoff()

    def request_report(self, request: ClientRequest, now: int) -> None:
        op = request.parse(MemberReportOp)
        if not len(self._pending_requests):
            self._retry_at = now + RETRY_INTERVAL_MS
        report_request = FetchReport(next(self._request_ids), op.node_id, op.report)
        self._pending_requests.add(report_request, request)
        self._replica.send(report_request)
        self.wake()

    def _on_reply(self, reply: PackedReport, now: int) -> None:  # noqa: ARG002
        for _, request in self._pending_requests.pop_matching(lambda pending: pending.id == reply.id[ORIGIN_SEQ]):
            self._replica.respond(request, MemberReportResult(codec.unpack_with_maps(reply.report)))

    def tick(self, now: int) -> None:
        for report_request, request in self._pending_requests.pop_overdue(now):
            self._replica.reject(request, Timeout(f"node {report_request.node_id} did not respond over the peer link"))
        if not len(self._pending_requests):
            return
        if now >= self._retry_at:
            self._retry_at = now + RETRY_INTERVAL_MS
            self._replica.send(*self._backoff.start_round(self._pending_requests.keys()))
        self.wake(min(self._retry_at, self._pending_requests.deadline))

    def _build_report(self, message: BuildReport, now: int) -> None:
        report: Mapping[str, object]
        if message.report == "status":
            report = self._status_service.build_status(cast("ConsensusStatus", message.consensus_part), now)
        elif message.report == "diagnostics":
            report = self._status_service.build_diagnostics(cast("ConsensusDiagnostics", message.consensus_part), now)
        elif message.report == "usage":
            report = self._usage_service.build_report(now)
        else:
            return  # a newer version has more reports

        packed_report = codec.pack(report)
        # A frame over the peer's limit would close the connection that carries the heartbeats.
        if len(packed_report) <= DEFAULT_MAX_REQUEST_BYTES:
            self._replica.send(PackedReport(message.id, packed_report))
