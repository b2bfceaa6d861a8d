"""/metrics: the newest reports of the processes in Prometheus' text format, under the names that people know from etcd.

This module counts nothing. The counters of a process start again with the process, as Prometheus expects. While a process
is down, its metrics are missing; `has_leader` and `is_leader` are always there. Memory and processor time come from the
operating system at the moment of the request.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any

import psutil
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from danube_raft.node.handler import CONSENSUS, ETCD, KV, LOG, SUPERVISOR
from danube_raft.node.histogram import BOUNDS_S
from danube_raft.node.supervisor.etcd_metrics import aliases
from danube_raft.node.supervisor.view import NodeView
from danube_raft.node.transport.client_port import Connections
from danube_raft.version import __version__

PREFIX = "danube_raft_"
CONTENT_TYPE = CONTENT_TYPE_LATEST

_GAUGES = {
    CONSENSUS: {
        "term": "Raft term of this node.",
        "last_index": "Index of the last entry in this node's log.",
        "durable_index": "Index of the last entry that is durable on this node's disk.",
        "commit_index": "Index of the last entry that this node knows to be committed.",
        "low_space": "Whether this node's disk is nearly full.",
        "disk_free_bytes": "Free space on the disk of the data directory.",
    },
    KV: {
        "applied_index": "Index of the last entry that the state machine has applied.",
        "feature_level": "Feature level of the cluster.",
        "revision": "Revision of the store.",
        "compaction_revision": "Revision up to which the history is compacted.",
        "proposals_pending": "Commands of this node's clients that are not applied yet.",
        "reads_pending": "Reads of this node's clients that are not answered yet.",
        "watchers": "Watches that this node serves.",
        "keys": "Keys in the store.",
        "leases": "Leases in the store.",
        "sessions": "Client sessions in the store.",
        "history_events": "Events kept for watches and reads in the past.",
        "state_bytes": "Size of the state, as counted against its limit.",
        "snapshot_index": "Index of the last entry in this node's newest snapshot.",
        "snapshot_bytes": "Size of this node's newest snapshot file.",
        "digest_index": "Index of the last digest that this node has compared.",
    },
    ETCD: {
        "etcd_connections": "Open connections of etcd's clients.",
        "etcd_certificate_expiry_seconds": "Unix time at which the first certificate loaded from etcd_cert_file expires.",
        "etcd_client_ca_expiry_seconds": "Unix time at which the first certificate loaded from etcd_client_ca_file expires.",
    },
    SUPERVISOR: {
        "backup_age_seconds": "Age of the newest backup in backup_dir; without one, the time since the node started.",
        "backup_interval_seconds": "Time between two backups, as backup_ms says.",
        "backup_bytes": "Size of the newest backup in backup_dir.",
    },
}
"""By process: name of the metric, which is also the field of the report, and its help text."""

_HELPERS = {"snapshot": "snapshot_pid", "digest": "digest_pid"}
"""Child processes of the kv-server, with the field of its report that has the pid. They share most of its memory."""

_COUNTERS = {
    CONSENSUS: {
        "leader_changes": "Changes of leader that this node has seen.",
        "proposals_committed": "Entries that this node has seen committed since its start, replayed ones included.",
        "peer_sent_bytes": "Bytes that this node has sent to other nodes.",
        "peer_received_bytes": "Bytes that this node has received from other nodes.",
    },
    SUPERVISOR: {"backups_failed": "Backups that this node failed to make. It tries again by itself."},
    KV: {
        "requests": "Requests of this node's clients.",
        "answers": "Answers to this node's clients, without errors and events.",
        "watches_opened": "Watches that clients have opened at this node.",
        "watches_ended": "Watches that have ended at this node.",
        "client_received_bytes": "Bytes that this node has received from clients.",
        "client_sent_bytes": "Bytes that this node has sent to clients.",
        "proposals_applied": "Entries that this node has applied since its start, replayed ones included.",
        "proposals_failed": "Commands of this node's clients that were not applied before their deadline.",
        "snapshots_taken": "Snapshots that this node has written.",
        "snapshots_failed": "Snapshots that this node failed to write. It tries again by itself.",
        "digests": "Digests of its state that this node has computed.",
        "digests_failed": "Digests of its state that this node failed to compute.",
        "slow_requests": "Requests that took longer than slow_request_ms.",
    },
}

_HISTOGRAMS = {
    LOG: {"log_fsync_seconds": "Time of one synced write to the log. Many entries may share a write."},
    CONSENSUS: {
        "peer_round_trip_seconds": "Time from a heartbeat to its reply, in whole ms. Only the leader measures it."
    },
    KV: {
        "write_seconds": "Time from the arrival of a write to its answer, in whole ms.",
        "apply_seconds": "Time to apply the entries that arrived together.",
        "snapshot_seconds": "Time from the start of a snapshot until its file is durable.",
    },
}


class NodeCollector(Collector):
    """Turns what the supervisor knows of the node into metrics."""

    def __init__(self, view: NodeView, supervisor_pid: int) -> None:
        self._view = view
        self._supervisor_pid = supervisor_pid

    def collect(self) -> Iterable[Metric]:
        own = {metric.name.removeprefix(PREFIX): metric for metric in self._own()}
        return [*own.values(), *aliases(own)]

    def _backups(self) -> dict[str, Any]:
        found = self._view.backup
        if not found:
            return {}
        since_s = found["backup_at_ms"] / 1_000 or psutil.Process(self._supervisor_pid).create_time()
        return found | {
            "backup_age_seconds": max(0, round(time.time() - since_s)),
            "backup_interval_seconds": found["backup_ms"] / 1_000,
        }

    def _own(self) -> Iterator[Metric]:
        # Read the processes once, so that a restart meanwhile does not mix two boot epochs.
        reports = {process.name: process.report for process in (*self._view.processes, *self._view.etcd)}
        reports[SUPERVISOR] = self._backups()
        yield from self._leadership(reports.get(CONSENSUS, {}))
        differs = "Whether the nodes had different states at the last digest."
        difference = reports.get(KV, {}).get("digest_difference")
        yield GaugeMetricFamily(PREFIX + "digest_differs", differs, value=int(bool(difference)))
        yield _alarms(reports.get(KV, {}))
        for make, metrics in ((_gauge, _GAUGES), (_counter, _COUNTERS), (_histogram, _HISTOGRAMS)):
            for process, texts in metrics.items():
                report = reports.get(process, {})
                for name, what in texts.items():
                    if report.get(name) is not None:
                        yield make(name, what, report[name])
        yield from _counted(reports)
        errors = CounterMetricFamily(
            PREFIX + "request_errors", "Requests that ended with an error.", labels=["error"]
        )
        for name, count in reports.get(KV, {}).get("request_errors", {}).items():
            errors.add_metric([name], count)
        yield errors
        yield from self._processes()

    def _leadership(self, report: dict[str, Any]) -> Iterator[Metric]:
        identity = self._view.identity
        node = InfoMetricFamily(PREFIX + "node", "Which node of which cluster this is, and its boot epoch.")
        node.add_metric([], {name: str(value) for name, value in identity._asdict().items()})
        yield node
        yield InfoMetricFamily(PREFIX + "build", "The version of this node.", {"version": __version__})
        has_leader = int(bool(report.get("leader_id")))
        yield GaugeMetricFamily(PREFIX + "has_leader", "Whether this node knows a leader.", value=has_leader)
        is_leader = int(report.get("role") == "leader")
        yield GaugeMetricFamily(PREFIX + "is_leader", "Whether this node leads.", value=is_leader)
        lag = GaugeMetricFamily(
            PREFIX + "peer_lag_entries",
            "Entries that a member lags behind the leader. Only the leader has this metric.",
            labels=["peer"],
        )
        for member in report.get("members", ()):
            if member["lag_entries"] is not None and member["node_id"] != self._view.identity.node_id:
                lag.add_metric([str(member["node_id"])], member["lag_entries"])
        yield lag

    def _processes(self) -> Iterator[Metric]:
        restarts = "Restarts of the three processes, and of the etcd process."
        yield CounterMetricFamily(PREFIX + "restarts", restarts, value=self._view.restarts)
        last = self._view.last_restart
        yield InfoMetricFamily(
            PREFIX + "last_restart",
            "The process whose failure caused the last restart, and the cause: an error, a signal, stuck or crash.",
            {"process": last.process, "cause": last.cause},
        )
        up = GaugeMetricFamily(PREFIX + "process_up", "Whether the process is ready.", labels=["process"])
        memory = GaugeMetricFamily(
            PREFIX + "process_resident_memory_bytes", "Resident memory of the process.", labels=["process"]
        )
        seconds = CounterMetricFamily(
            PREFIX + "process_cpu_seconds", "Processor time of the process.", labels=["process"]
        )
        known = {process.name: process for process in (*self._view.processes, *self._view.etcd)}
        for name in (LOG, CONSENSUS, KV, ETCD) if self._view.has_etcd_port else (LOG, CONSENSUS, KV):
            up.add_metric([name], int(name in known and known[name].ready))
        helpers = known[KV].report if KV in known else {}
        pids = {SUPERVISOR: self._supervisor_pid, **{name: view.pid for name, view in known.items()}}
        pids.update({name: helpers[field] for name, field in _HELPERS.items() if helpers.get(field)})
        for name, pid in pids.items():
            try:
                process = psutil.Process(pid)
                resident, times = process.memory_info().rss, process.cpu_times()
            except psutil.Error:
                continue
            memory.add_metric([name], resident)
            seconds.add_metric([name], times.user + times.system)
        yield from (up, memory, seconds)


def _alarms(report: dict[str, Any]) -> Metric:
    family = GaugeMetricFamily(
        PREFIX + "alarm_active",
        "Whether this alarm is active. Writes fail until it is disarmed.",
        labels=["alarm"],
    )
    active = {alarm for _, alarm in report.get("alarms", ())}
    for alarm in ("nospace", "corrupt"):
        family.add_metric([alarm], int(alarm in active))
    return family


def _gauge(name: str, what: str, value: float) -> Metric:
    return GaugeMetricFamily(PREFIX + name, what, value=value)


def _counter(name: str, what: str, value: float) -> Metric:
    return CounterMetricFamily(PREFIX + name, what, value=value)


def _histogram(name: str, what: str, found: dict[str, Any]) -> Metric:
    buckets, total = [], 0
    for bound, count in zip((*map(str, BOUNDS_S), "+Inf"), found["counts"], strict=True):
        total += count
        buckets.append((bound, total))
    return HistogramMetricFamily(PREFIX + name, what, buckets=buckets, sum_value=found["sum_s"])


def _counted(reports: dict[str, dict[str, Any]]) -> Iterator[Metric]:
    family = CounterMetricFamily(
        PREFIX + "refused",
        "Messages that this node refused or dropped. `node status` shows the same counters.",
        labels=["kind"],
    )
    for report in reports.values():
        for kind, count in report.get("counters", {}).items():
            if kind == Connections.NAME:
                yield GaugeMetricFamily(
                    PREFIX + kind, "Open connections to this node's client port.", value=count
                )
            else:
                family.add_metric([kind], count)
    yield family


def text(view: NodeView, supervisor_pid: int) -> bytes:
    """The page, without the client library's own metrics: they would describe the supervisor's interpreter."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(view, supervisor_pid))
    return generate_latest(registry)
