"""/metrics: the latest process reports in the Prometheus text format, with names modeled on etcd's.

This module counts nothing itself. A process's counters reset when it restarts, as Prometheus expects. While a process
is down, its metrics are absent, except for `has_leader` and `is_leader`. Memory use and CPU time are read from the
operating system at scrape time.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from danube_raft.node.condition import FAULTS, Condition
from danube_raft.node.handler import CONSENSUS, ETCD, KV, LOG, SUPERVISOR
from danube_raft.node.histogram import BUCKET_BOUNDS_S
from danube_raft.node.supervisor.etcd_metrics import derive_etcd_metrics, etcd_alarm_metric, etcd_member_metrics
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.system.memory import read_counters, read_process_memory_bytes
from danube_raft.process_stat import read_process_stat
from danube_raft.version import __version__
from danube_raft.wire.status import CLIENT_CONNECTIONS, HistogramCounts, ProcessStatus

METRIC_PREFIX = "danube_raft_"
CONTENT_TYPE = CONTENT_TYPE_LATEST

GAUGES = {
    CONSENSUS: {
        "term": "Current Raft term of this node.",
        "last_index": "Index of the last entry in this node's log.",
        "durable_index": "Index of the last log entry that is durable on this node's disk.",
        "commit_index": "Index of the last log entry that this node knows to be committed.",
        "voters": "Number of voters in the cluster.",
        "spare_voters": (
            "Number of further voters that the cluster can lose, or -1 if this node sees no healthy quorum. "
            "Absent while it is unknown."
        ),
        "low_space": "1 if the disk that holds the data directory is nearly full, otherwise 0.",
        "disk_free_bytes": "Free space on the disk that holds the data directory, in bytes.",
    },
    KV: {
        "applied_index": "Index of the last log entry applied to this node's state machine.",
        "feature_level": "Current feature level of the cluster.",
        "revision": "Current revision of the store on this node.",
        "compaction_revision": "Revision up to which the history has been compacted.",
        "proposals_pending": "Number of writes from this node's clients that are waiting to be applied.",
        "reads_pending": "Number of reads from this node's clients that are waiting for a response.",
        "watchers": "Number of open watches on this node.",
        "keys": "Number of keys in the store.",
        "leases": "Number of leases in the store.",
        "sessions": "Number of client sessions in the store.",
        "history_events": "Number of events retained for watches and for reads at past revisions.",
        "history_cut_short": (
            "1 if history_max_bytes has made this node compact history that a retention setting covers, otherwise 0."
        ),
        "state_bytes": "Size of the store as counted against its quota, in bytes.",
        "state_memory_bytes": "Size of the store in memory, as the sizing rule counts it, in bytes.",
        "quota_bytes": "Quota of the store, in bytes.",
        "memory_limit_bytes": "Memory limit of this node, in bytes.",
        "memory_capacity_bytes": "Store size at which keys of the current sizes fill a voter's memory, in bytes.",
        "low_memory": "1 if this node rejects writes that need more space for lack of memory, otherwise 0.",
        "snapshot_index": "Index of the last log entry included in this node's latest snapshot.",
        "snapshot_bytes": "Size of this node's latest snapshot file, in bytes.",
        "digest_index": "Log index of the last state digest that this node compared with its peers.",
    },
    ETCD: {
        "etcd_connections": "Number of open client connections to the etcd port.",
        "etcd_connections_max": "Number of connections at which the etcd port rejects new clients.",
        "etcd_certificate_expiry_seconds": (
            "Earliest expiry of the certificates loaded from etcd_cert_file, as Unix time in seconds."
        ),
        "etcd_client_ca_expiry_seconds": (
            "Earliest expiry of the certificates loaded from etcd_client_ca_file, as Unix time in seconds."
        ),
    },
    SUPERVISOR: {
        "backup_age_seconds": (
            "Age of the latest backup in backup_dir, or the node's uptime if there is no backup, in seconds."
        ),
        "backup_interval_seconds": "Configured interval between backups (backup_ms), in seconds.",
        "backup_bytes": "Size of the latest backup in backup_dir, in bytes.",
    },
}
"""For each process, the help text by metric name. The name is also the key in the process's report."""

COUNTERS = {
    CONSENSUS: {
        "leader_changes": "Number of leader changes seen by this node.",
        "unplanned_leader_changes": (
            "Number of leader changes seen by this node, excluding planned transfers and the first leader it saw."
        ),
        "proposals_committed": (
            "Number of log entries that this node has seen committed since it started, including replayed entries."
        ),
        "peer_sent_bytes": "Bytes sent to peers.",
        "peer_received_bytes": "Bytes received from peers.",
    },
    SUPERVISOR: {
        "backups_failed": (
            "Number of times that a scheduled backup or its retention failed on this node. Both are retried."
        ),
        "log_lines_dropped": "Number of log lines that were dropped because standard error did not accept them.",
    },
    KV: {
        "requests": "Number of client requests received by this node.",
        "answers": "Number of successful responses sent to clients, excluding watch events.",
        "watches_opened": "Number of watches opened on this node.",
        "watches_ended": "Number of watches closed on this node.",
        "client_received_bytes": "Bytes received from clients.",
        "client_sent_bytes": "Bytes sent to clients.",
        "proposals_applied": (
            "Number of log entries that this node has applied since it started, including replayed entries."
        ),
        "proposals_failed": "Number of writes from this node's clients that were not applied before their deadline.",
        "snapshots_taken": "Number of snapshots written by this node.",
        "snapshots_failed": (
            "Number of snapshots that this node failed to write. Failed snapshots are retried automatically."
        ),
        "digests": "Number of state digests computed by this node.",
        "digests_failed": "Number of state digests that this node failed to compute.",
        "slow_requests": "Number of requests that took longer than slow_request_ms.",
    },
}

HISTOGRAMS = {
    LOG: {
        "log_fsync_seconds": (
            "Duration of one log write including its fsync, in seconds. A write may contain many entries."
        )
    },
    CONSENSUS: {
        "peer_round_trip_seconds": (
            "Heartbeat round-trip time to peers, in seconds with 1 ms resolution. Measured only on the leader."
        )
    },
    KV: {
        "write_seconds": (
            "Write latency from receiving the request to sending the response, in seconds with 1 ms resolution."
        ),
        "apply_seconds": "Time to apply one batch of committed entries, in seconds.",
        "snapshot_seconds": "Time from the start of a snapshot until its file is durable, in seconds.",
    },
}


class NodeCollector(Collector):
    """Converts the supervisor's view of the node into metrics."""

    def __init__(self, view: NodeView, supervisor_pid: int) -> None:
        self._view = view
        self._supervisor_pid = supervisor_pid

    def collect(self) -> Iterable[Metric]:
        native_metrics = {metric.name.removeprefix(METRIC_PREFIX): metric for metric in self._native_metrics()}
        member_metrics = [metric for process in self._view.processes for metric in etcd_member_metrics(process.report)]
        alarm_metric = etcd_alarm_metric(
            self._view.report(CONSENSUS) | self._view.report(KV), self._view.identity.node_id
        )
        return [*native_metrics.values(), *derive_etcd_metrics(native_metrics), *member_metrics, alarm_metric]

    def _backup_report(self) -> dict[str, object]:
        """The backup status, and the metrics derived from it."""
        status = self._view.backup
        if not status:
            return {}
        last_backup_time_s = status["backup_at_ms"] / 1_000 or read_process_stat(self._supervisor_pid).started_at_s
        return {
            **status,
            "backup_age_seconds": max(0, round(time.time() - last_backup_time_s)),
            "backup_interval_seconds": status["backup_ms"] / 1_000,
        }

    def _native_metrics(self) -> Iterator[Metric]:
        # Read the process list once, so that a concurrent restart cannot mix two boot epochs.
        reports = {process.name: _current_report(process) for process in (*self._view.processes, *self._view.etcd)}
        yield from self._leadership_metrics(reports.get(CONSENSUS, {}))
        digest_mismatch_help_text = "1 if the last digest comparison found that replicas have diverged, otherwise 0."
        digest_mismatch_description = reports.get(KV, {}).get("digest_difference")
        yield GaugeMetricFamily(
            METRIC_PREFIX + "digest_differs", digest_mismatch_help_text, value=int(bool(digest_mismatch_description))
        )
        yield _alarm_metric(reports.get(KV, {}))
        supervisor_report = {**self._backup_report(), **self._view.dropped_log_lines()}
        reports_by_process: dict[str, Mapping[str, Any]] = {**reports, SUPERVISOR: supervisor_report}
        for metric_factory, metrics in ((_gauge, GAUGES), (_counter, COUNTERS), (_histogram, HISTOGRAMS)):
            for process, help_texts in metrics.items():
                report = reports_by_process.get(process, {})
                for name, help_text in help_texts.items():
                    if report.get(name) is not None:
                        yield metric_factory(name, help_text, report[name])
        yield from _counter_metrics(reports)
        errors_metric = CounterMetricFamily(
            METRIC_PREFIX + "request_errors",
            "Number of client requests that failed, by error class.",
            labels=["error"],
        )
        for name, count in reports.get(KV, {}).get("request_errors", {}).items():
            errors_metric.add_metric([name], count)
        yield errors_metric
        yield _fault_metric(self._view.condition)
        yield from self._process_metrics()

    def _leadership_metrics(self, report: ProcessStatus) -> Iterator[Metric]:
        identity = self._view.identity
        node_info_metric = InfoMetricFamily(
            METRIC_PREFIX + "node", "Node ID, cluster ID, boot epoch and public key of this node, as labels."
        )
        node_info_metric.add_metric([], {name: str(value) for name, value in identity._asdict().items()})
        yield node_info_metric
        yield InfoMetricFamily(
            METRIC_PREFIX + "build", "Software version of this node, as a label.", {"version": __version__}
        )
        has_leader = int(bool(report.get("leader_id")))
        yield GaugeMetricFamily(
            METRIC_PREFIX + "has_leader", "1 if this node has a leader, otherwise 0.", value=has_leader
        )
        is_leader = int(report.get("role") == "leader")
        yield GaugeMetricFamily(
            METRIC_PREFIX + "is_leader", "1 if this node is the leader, otherwise 0.", value=is_leader
        )
        lag_metric = GaugeMetricFamily(
            METRIC_PREFIX + "peer_lag_entries",
            "Number of log entries by which a peer lags the leader. Exported only by the leader.",
            labels=["peer"],
        )
        for member in report.get("members", ()):
            if member["lag_entries"] is not None and member["node_id"] != self._view.identity.node_id:
                lag_metric.add_metric([str(member["node_id"])], member["lag_entries"])
        yield lag_metric

    def _process_metrics(self) -> Iterator[Metric]:
        restarts_help = "Number of restarts of the node's core processes (counted together) or of its etcd process."
        yield CounterMetricFamily(METRIC_PREFIX + "restarts", restarts_help, value=self._view.restarts)
        yield InfoMetricFamily(
            METRIC_PREFIX + "planned_start",
            "Boot epoch that followed the last requested shutdown of this node, or else 1, as a label.",
            {"boot_epoch": str(self._view.stopped_boot_epoch + 1)},
        )
        last_restart = self._view.last_restart
        yield InfoMetricFamily(
            METRIC_PREFIX + "last_restart",
            "Process that caused the last restart, and the cause (error class, signal, stuck, crash or exit), "
            "as labels.",
            {"process": last_restart.process, "cause": last_restart.cause},
        )
        up_metric = GaugeMetricFamily(
            METRIC_PREFIX + "process_up", "1 if the process is running and ready, otherwise 0.", labels=["process"]
        )
        memory_metric = GaugeMetricFamily(
            METRIC_PREFIX + "process_resident_memory_bytes",
            "Resident memory of each process, in bytes. Shared pages count proportionally (PSS).",
            labels=["process"],
        )
        cpu_metric = CounterMetricFamily(
            METRIC_PREFIX + "process_cpu_seconds",
            "User and system CPU time of each process, in seconds.",
            labels=["process"],
        )
        process_views = {process.name: process for process in (*self._view.processes, *self._view.etcd)}
        for name in (LOG, CONSENSUS, KV, ETCD) if self._view.has_etcd_port else (LOG, CONSENSUS, KV):
            up_metric.add_metric([name], int(name in process_views and process_views[name].ready))
        pids = {SUPERVISOR: self._supervisor_pid, **{name: view.pid for name, view in process_views.items()}}
        for name, pid in pids.items():
            try:
                cpu_metric.add_metric([name], read_process_stat(pid).cpu_ms / 1_000)
            except OSError:
                continue
            memory_metric.add_metric([name], _read_resident_bytes(pid))
        yield from (up_metric, memory_metric, cpu_metric)


def _current_report(process: ProcessView) -> ProcessStatus:
    """The last report of a process. If the process hangs, its count of spare voters may be too high, and is omitted."""
    if not process.report_wall_ms or abs(1_000 * time.time() - process.report_wall_ms) <= process.watchdog_timeout_ms:
        return process.report
    report = process.report.copy()
    report.pop("spare_voters", None)
    return report


def _read_resident_bytes(pid: int) -> int:
    """Return the PSS, or the RSS if the kernel withholds the PSS, as it does from a process with capabilities."""
    pss_kib = read_counters(Path(f"/proc/{pid}/smaps_rollup")).get("Pss")
    return 1_024 * pss_kib if pss_kib else read_process_memory_bytes("VmRSS", pid)


def _fault_metric(condition: Condition) -> Metric:
    metric_family = GaugeMetricFamily(
        METRIC_PREFIX + "fault_active", "1 if the fault affects this node, otherwise 0.", labels=["fault"]
    )
    for fault in FAULTS:
        metric_family.add_metric([fault.code], int(condition.has(fault)))
    return metric_family


def _alarm_metric(report: ProcessStatus) -> Metric:
    metric_family = GaugeMetricFamily(
        METRIC_PREFIX + "alarm_active",
        "1 if the alarm is active, otherwise 0. Writes fail until the alarm is disarmed.",
        labels=["alarm"],
    )
    active_alarms = {alarm for _, alarm in report.get("alarms", ())}
    for alarm in ("nospace", "corrupt"):
        metric_family.add_metric([alarm], int(alarm in active_alarms))
    return metric_family


def _gauge(name: str, help_text: str, value: float) -> Metric:
    return GaugeMetricFamily(METRIC_PREFIX + name, help_text, value=value)


def _counter(name: str, help_text: str, value: float) -> Metric:
    return CounterMetricFamily(METRIC_PREFIX + name, help_text, value=value)


def _histogram(name: str, help_text: str, histogram: HistogramCounts) -> Metric:
    buckets, cumulative_count = [], 0
    for bound, count in zip((*map(str, BUCKET_BOUNDS_S), "+Inf"), histogram["counts"], strict=True):
        cumulative_count += count
        buckets.append((bound, cumulative_count))
    return HistogramMetricFamily(METRIC_PREFIX + name, help_text, buckets=buckets, sum_value=histogram["sum_s"])


def _counter_metrics(reports: Mapping[str, ProcessStatus]) -> Iterator[Metric]:
    metric_family = CounterMetricFamily(
        METRIC_PREFIX + "refused",
        "Number of messages that this node rejected or dropped, by kind. "
        "`danube-raft node status -o simple` shows the same counters.",
        labels=["kind"],
    )
    for report in reports.values():
        for kind, count in report.get("counters", {}).items():
            if kind == CLIENT_CONNECTIONS:
                yield GaugeMetricFamily(
                    METRIC_PREFIX + kind, "Number of open connections to this node's client port.", value=count
                )
            else:
                metric_family.add_metric([kind], count)
    yield metric_family


def render(view: NodeView, supervisor_pid: int) -> bytes:
    """Render /metrics. prometheus_client's default metrics are omitted, because they describe only the supervisor."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(view, supervisor_pid))
    return generate_latest(registry)
