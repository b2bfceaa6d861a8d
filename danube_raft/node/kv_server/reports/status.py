"""Serves `status` and `diagnostics`, which describe this node and never read the key space."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable
from typing import Final, cast

from danube_raft.node.etcd_members import add_announced_urls
from danube_raft.node.handler import KV
from danube_raft.node.histogram import Histogram, Samples
from danube_raft.node.kv_server.cleanup.memory_monitor import MemoryMonitor
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.reports.tables import TableReporter
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.system.host import Host
from danube_raft.version import __version__, describe_interpreter
from danube_raft.wire.client import OP
from danube_raft.wire.cluster_operations import DiagnosticsResult, StatusOp, StatusResult
from danube_raft.wire.local import StatusReply, StatusRequest
from danube_raft.wire.status import (
    ConsensusDiagnostics,
    ConsensusStatus,
    KvStatus,
    NodeDiagnostics,
    NodeStatus,
    SupervisorDiagnostics,
)

DIAGNOSTICS_OP = "diagnostics"
NON_ADMIN_STATUS_FIELDS: Final = (
    "node_id",
    "cluster_id",
    "replaced_cluster_ids",
    "role",
    "leader_id",
    "term",
    "revision",
    "compaction_revision",
    "history_max_events",
    "history_max_bytes",
    "history_retention_ms",
    "history_retention_revisions",
    "max_request_bytes",
    "max_txn_ops",
    "commit_index",
    "applied_index",
    "version",
    "feature_level",
    "alarms",
    "auth_enabled",
    "auth_revision",
)
"""The `status` fields that non-admin users receive: enough to find the leader, to follow a recovery, to see how far
this node lags, to size requests, and to plan a restore."""


class StatusService(Service):
    """Part of each response comes from consensus, so requests wait for its reply.

    Requests of the same event-loop iteration share a StatusRequest. They need no deadline, because consensus replies
    in every role and state.
    """

    def __init__(
        self,
        replica: Replica,
        pid: int,
        kv_status: Callable[[int], KvStatus],
        access: Access,
        memory: MemoryMonitor,
        host: Host,
        tables: TableReporter,
    ) -> None:
        self.supervisor_diagnostics: SupervisorDiagnostics = {}
        self._memory = memory
        self._host = host
        self._tables = tables
        self._activity_samples = Samples()
        self._totals_at_last_sample = (0, 0)
        """Request and error totals at the last sample."""
        self.messages = {StatusReply: self._on_status_reply}
        self._replica = replica
        self._pid = pid
        self._get_kv_status = kv_status
        self._access = access
        self._pending_requests = PendingRequests[int](QueueLimit(replica.config, "status requests"))
        self._status_request_ids = itertools.count(1)
        self._unsent_requests: dict[tuple[bool, bool], StatusRequest] = {}
        """The requests to send in this iteration, by their options."""

    def queue_request(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        is_for_diagnostics = request.fields[OP] == DIAGNOSTICS_OP
        is_brief = not is_for_diagnostics and request.parse(StatusOp).brief
        options = is_for_diagnostics, is_brief
        status_request = self._unsent_requests.get(options) or StatusRequest(next(self._status_request_ids), *options)
        self._pending_requests.add(status_request.id, request)
        self._unsent_requests[options] = status_request
        self.wake()

    def tick(self, now: int) -> None:  # noqa: ARG002
        self._replica.send(*self._unsent_requests.values())
        self._unsent_requests.clear()

    def record_sample(self, write_latencies: Histogram, now: int) -> None:
        """Record the activity since the last sample, if a new sample is due."""
        if self._activity_samples.is_due(now):
            totals = self._replica.requests - self._replica.monitoring_requests, self._replica.replies.errors.total()
            increases = map(operator.sub, totals, self._totals_at_last_sample)
            self._activity_samples.add(now, *increases, *write_latencies.summarize_recent())
            self._totals_at_last_sample = totals

    def _on_status_reply(self, message: StatusReply, now: int) -> None:
        answered = self._pending_requests.pop_matching(lambda status_id: status_id == message.id)
        requests = [request for _, request in answered]
        if not requests:
            return
        if requests[0].fields[OP] == DIAGNOSTICS_OP:
            diagnostics = self.build_diagnostics(cast("ConsensusDiagnostics", message.status), now)
            for request in requests:
                self._replica.respond(request, DiagnosticsResult(diagnostics))
        else:
            consensus_status = cast("ConsensusStatus", message.status)
            if requests[0].parse(StatusOp).brief:
                self._respond_with_status(requests, self._build_brief_status(consensus_status))
            else:
                self._respond_with_status(requests, self.build_status(consensus_status, now))

    def build_diagnostics(self, consensus_diagnostics: ConsensusDiagnostics, now: int) -> NodeDiagnostics:
        """Return the result of `diagnostics`."""
        memory_limit = self._memory.read_limit()
        return {
            **consensus_diagnostics,
            **self.supervisor_diagnostics,
            **self._host.facts(),
            **self._access.report_public_keys(),
            **self._tables.report(now),
            **self._memory.watches.report(now),
            "memory_left_bytes": memory_limit.free_bytes if memory_limit else None,
            "connections_max": self._replica.config.connections_max,
            "requests": self._activity_samples.report(now),
        }

    def build_status(self, consensus_status: ConsensusStatus, now: int) -> NodeStatus:
        """Return the result of `status` for an admin."""
        kv_status = self._get_kv_status(now)
        identity = self._replica.identity
        return {
            "node_id": identity.node_id,
            "cluster_id": identity.cluster_id,
            "boot_epoch": identity.boot_epoch,
            "version": __version__,
            "python": describe_interpreter(),
            **consensus_status,
            **self._add_announced_urls(consensus_status),
            **kv_status,
            "pids": {**consensus_status["pids"], KV: self._pid},
            "counters": {**consensus_status.get("counters", {}), **kv_status["counters"]},
        }

    def _build_brief_status(self, consensus_status: ConsensusStatus) -> NodeStatus:
        """Return the progress, the size and the causes of alarms (`node/alarms.py`), for an admin."""
        replica = self._replica
        machine = replica.machine
        status = {
            "node_id": replica.identity.node_id,
            "applied_index": machine.applied_index,
            "state_bytes": machine.quota_used_bytes,
            "quota_bytes": machine.quota_bytes,
            "alarms": machine.alarms.active,
            **consensus_status,
            **self._add_announced_urls(consensus_status),
            **self._memory.report(),
            **replica.store_condition.status_fields(),
            "full": machine.is_full,
        }
        return cast("NodeStatus", status)

    def _add_announced_urls(self, consensus_status: ConsensusStatus) -> ConsensusStatus:
        if "etcd_members" not in consensus_status:
            return {}
        return {"etcd_members": add_announced_urls(consensus_status["etcd_members"], self._replica.machine.etcd_urls)}

    def _respond_with_status(self, requests: list[ClientRequest], result: NodeStatus) -> None:
        # Consensus omits most fields until the log-writer has read the log.
        non_admin_status = cast(
            "NodeStatus", {name: result[name] for name in NON_ADMIN_STATUS_FIELDS if name in result}
        )
        for request in requests:
            visible_status = result if self._access.is_admin(request) else non_admin_status
            self._replica.respond(request, StatusResult(visible_status))
