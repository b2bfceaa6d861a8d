"""/metrics: the latest process reports in the Prometheus text format, with names modeled on etcd's.

This module counts nothing itself. A process's counters reset when it restarts, as Prometheus expects. While a process
is down, its metrics are absent, except for `has_leader` and `is_leader`. Memory use and CPU time are read from the
operating system at scrape time.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest
from prometheus_client.core import HistogramMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector

from danube_raft.node.condition import FAULTS
from danube_raft.node.handler import CONSENSUS, ETCD, KV, LOG, PROCESSES, SUPERVISOR
from danube_raft.node.histogram import BUCKET_BOUNDS_S
from danube_raft.node.supervisor import etcd_metrics
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.system.clocks import monotonic_ms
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
        "raft_certificate_expiry_seconds": (
            "Earliest expiry of the certificates in raft_cert_file and raft_client_cert_file, as Unix time in seconds."
        ),
        "raft_ca_expiry_seconds": (
            "Expiry of the CA in raft_ca_file that issued the node's peer certificates, as Unix time in seconds."
        ),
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
    ETCD: {
        "etcd_rejected_calls": (
            "Number of calls that the etcd port rejected with `too many requests`, because it could not serve them "
            "in time."
        ),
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
        yield from native_metrics.values()
        yield from etcd_metrics.derive_etcd_metrics(native_metrics)
        for process in self._view.processes:
            yield from etcd_metrics.etcd_member_metrics(process.report)
        status = self._view.report(CONSENSUS) | self._view.report(KV)
        yield etcd_metrics.etcd_alarm_metric(status, self._view.identity.node_id)

    def _backup_report(self) -> dict[str, object]:
        """The backup status, and the metrics derived from it."""
        status = self._view.backup_status()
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
        kv_report = reports.get(KV, {})
        help_text = "1 if the last digest comparison found that replicas have diverged, otherwise 0."
        yield _gauge("digest_differs", help_text, bool(kv_report.get("digest_difference")))
        alarms = {alarm for _, alarm in kv_report.get("alarms", ())}
        help_text = "1 if the alarm is active, otherwise 0. Writes fail until the alarm is disarmed."
        yield _gauge("alarm_active", help_text, alarm=[(alarm, alarm in alarms) for alarm in ("nospace", "corrupt")])

        supervisor_report = {
            **self._backup_report(),
            **self._view.dropped_log_lines(),
            **self._view.key_delivery_status(),
        }
        reports_by_process: dict[str, Mapping[str, Any]] = {**reports, SUPERVISOR: supervisor_report}
        for metric_factory, metrics in ((_gauge, GAUGES), (_counter, COUNTERS), (_histogram, HISTOGRAMS)):
            for process, help_texts in metrics.items():
                report = reports_by_process.get(process, {})
                for name, help_text in help_texts.items():
                    if report.get(name) is not None:
                        yield metric_factory(name, help_text, report[name])

        yield from _counter_metrics(reports)
        help_text = "Number of client requests that failed, by error class."
        yield _counter("request_errors", help_text, error=kv_report.get("request_errors", {}).items())
        condition = self._view.condition
        help_text = "1 if the fault affects this node, otherwise 0."
        yield _gauge("fault_active", help_text, fault=[(fault.code, condition.has(fault)) for fault in FAULTS])
        yield from self._process_metrics()

    def _leadership_metrics(self, report: ProcessStatus) -> Iterator[Metric]:
        identity = self._view.identity
        help_text = "Node ID, cluster ID, boot epoch and public key of this node, as labels."
        yield _info("node", help_text, identity._asdict())
        yield _info("build", "Software version of this node, as a label.", {"version": __version__})
        yield _gauge("has_leader", "1 if this node has a leader, otherwise 0.", bool(report.get("leader_id")))
        yield _gauge("is_leader", "1 if this node is the leader, otherwise 0.", report.get("role") == "leader")
        peers = [member for member in report.get("members", ()) if member["node_id"] != identity.node_id]
        lags = [(str(peer["node_id"]), peer["lag_entries"]) for peer in peers if peer["lag_entries"] is not None]
        help_text = "Number of log entries by which a peer lags the leader. Exported only by the leader."
        yield _gauge("peer_lag_entries", help_text, peer=lags)

    def _process_metrics(self) -> Iterator[Metric]:
        view = self._view
        help_text = "Number of restarts of the node's core processes (counted together) or of its etcd process."
        yield _counter("restarts", help_text, view.restarts)
        help_text = "Boot epoch that followed the last requested shutdown of this node, or else 1, as a label."
        yield _info("planned_start", help_text, {"boot_epoch": view.stopped_boot_epoch + 1})
        last_restart = view.last_restart
        help_text = (
            "Process that caused the last restart, and the cause (error class, signal, stuck, crash or exit), "
            "as labels."
        )
        yield _info("last_restart", help_text, {"process": last_restart.process, "cause": last_restart.cause})

        processes = {process.name: process for process in (*view.processes, *view.etcd)}
        names = (*PROCESSES, ETCD) if view.has_etcd_port else PROCESSES
        readiness = [(name, name in processes and processes[name].ready) for name in names]
        yield _gauge("process_up", "1 if the process is running and ready, otherwise 0.", process=readiness)

        pids = {SUPERVISOR: self._supervisor_pid, **{name: process.pid for name, process in processes.items()}}
        cpu_seconds = []
        resident_bytes = []
        for name, pid in pids.items():
            with suppress(OSError):
                cpu_seconds.append((name, read_process_stat(pid).cpu_ms / 1_000))
                resident_bytes.append((name, _read_resident_bytes(pid)))
        help_text = "Resident memory of each process, in bytes. Shared pages count proportionally (PSS)."
        yield _gauge("process_resident_memory_bytes", help_text, process=resident_bytes)
        help_text = "User and system CPU time of each process, in seconds."
        yield _counter("process_cpu_seconds", help_text, process=cpu_seconds)


def _current_report(process: ProcessView) -> ProcessStatus:
    """The last report of a process. If the process hangs, its count of spare voters may be too high, and is omitted."""
    if process.reported_at is None or monotonic_ms() - process.reported_at <= process.watchdog_timeout_ms:
        return process.report
    report = process.report.copy()
    report.pop("spare_voters", None)
    return report


def _read_resident_bytes(pid: int) -> int:
    """Return the PSS, or the RSS if the kernel withholds the PSS, as it does from a process with capabilities."""
    pss_kib = read_counters(Path(f"/proc/{pid}/smaps_rollup")).get("Pss")
    return 1_024 * pss_kib if pss_kib else read_process_memory_bytes("VmRSS", pid)


def _metric(kind: str, /, name: str, help_text: str, value: float = 0, **series: Iterable[tuple[str, float]]) -> Metric:
    """Build a metric from one value, or from a keyword that names a label and lists (label text, value) pairs."""
    samples = [({label: text}, number) for label, pairs in series.items() for text, number in pairs]
    return etcd_metrics.build_metric(kind, METRIC_PREFIX + name, help_text, samples if series else [({}, value)])


_gauge = partial(_metric, "gauge")
_counter = partial(_metric, "counter")


def _info(name: str, help_text: str, labels: Mapping[str, object]) -> Metric:
    return InfoMetricFamily(METRIC_PREFIX + name, help_text, {label: str(value) for label, value in labels.items()})


def _histogram(name: str, help_text: str, histogram: HistogramCounts) -> Metric:
    buckets = list(zip((*map(str, BUCKET_BOUNDS_S), "+Inf"), accumulate(histogram["counts"]), strict=True))
    return HistogramMetricFamily(METRIC_PREFIX + name, help_text, buckets=buckets, sum_value=histogram["sum_s"])


def _counter_metrics(reports: Mapping[str, ProcessStatus]) -> Iterator[Metric]:
    counts = [pair for report in reports.values() for pair in report.get("counters", {}).items()]
    connection_count = dict(counts).get(CLIENT_CONNECTIONS)
    if connection_count is not None:
        yield _gauge(CLIENT_CONNECTIONS, "Number of open connections to this node's client port.", connection_count)
    help_text = (
        "Number of messages that this node rejected or dropped, by kind. "
        "`danube-raft node status -o simple` shows the same counters."
    )
    yield _counter("refused", help_text, kind=[(kind, count) for kind, count in counts if kind != CLIENT_CONNECTIONS])


def render(view: NodeView, supervisor_pid: int) -> bytes:
    """Render /metrics. prometheus_client's default metrics are omitted, because they describe only the supervisor."""
    registry = CollectorRegistry()
    registry.register(NodeCollector(view, supervisor_pid))
    return generate_latest(registry)
