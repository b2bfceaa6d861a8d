"""/metrics: the latest process reports in the Prometheus text format, with names modeled on etcd's.

This module counts nothing itself. A process's counters reset when it restarts, as Prometheus expects. While a process
is down, its metrics are absent, except for `has_leader` and `is_leader`. Memory use and CPU time are read from the
operating system at scrape time.

A metric that is one key of a report is declared with that key, in `wire/status.py`. This module describes only the
metrics that it computes, or that have labels.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Any, NamedTuple, get_origin, get_type_hints

from prometheus_client import CollectorRegistry, generate_latest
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
from danube_raft.wire.status import (
    CLIENT_CONNECTIONS,
    COUNTER,
    GAUGE,
    HISTOGRAM,
    ConsensusStatus,
    EtcdStatus,
    HistogramCounts,
    KvStatus,
    LogStatus,
    ProcessStatus,
    SupervisorDiagnostics,
)

METRIC_PREFIX = "danube_raft_"
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
"""Every scraper accepts this version. The library's constant names 1.0.0, whose additions are not used here."""

REPORT_TYPES = {
    SUPERVISOR: SupervisorDiagnostics,
    LOG: LogStatus,
    CONSENSUS: ConsensusStatus,
    KV: KvStatus,
    ETCD: EtcdStatus,
}
"""If two reports have the same key, the later report provides the metric."""


class ReportedMetric(NamedTuple):
    """A metric whose value is one key of a process's report."""

    process: str
    kind: str
    help_text: str


REPORTED_METRICS = {
    name: ReportedMetric(process, *annotation.__metadata__)
    for process, report_type in REPORT_TYPES.items()
    for name, annotation in get_type_hints(report_type, include_extras=True).items()
    if get_origin(annotation) is Annotated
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

        yield from _reported_metrics({**reports, SUPERVISOR: self._view.diagnostics()})
        yield from self._backup_metrics()
        yield from _counter_metrics(reports)
        help_text = "Number of client requests that failed, by error class."
        yield _counter("request_errors", help_text, error=kv_report.get("request_errors", {}).items())
        condition = self._view.condition
        help_text = "1 if the fault affects this node, otherwise 0."
        yield _gauge("fault_active", help_text, fault=[(fault.code, condition.has(fault)) for fault in FAULTS])
        yield from self._process_metrics()

    def _backup_metrics(self) -> Iterator[Metric]:
        status = self._view.backup_status()
        if not status:
            return
        last_backup_time_s = status["backup_at_ms"] / 1_000 or read_process_stat(self._supervisor_pid).started_at_s
        help_text = "Age of the latest backup in backup_dir, or the node's uptime if there is no backup, in seconds."
        yield _gauge("backup_age_seconds", help_text, max(0, round(time.time() - last_backup_time_s)))
        help_text = "Configured interval between backups (backup_ms), in seconds."
        yield _gauge("backup_interval_seconds", help_text, status["backup_ms"] / 1_000)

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


_gauge = partial(_metric, GAUGE)
_counter = partial(_metric, COUNTER)


def _info(name: str, help_text: str, labels: Mapping[str, object]) -> Metric:
    return InfoMetricFamily(METRIC_PREFIX + name, help_text, {label: str(value) for label, value in labels.items()})


def _histogram(name: str, help_text: str, histogram: HistogramCounts) -> Metric:
    buckets = list(zip((*map(str, BUCKET_BOUNDS_S), "+Inf"), accumulate(histogram["counts"]), strict=True))
    return HistogramMetricFamily(METRIC_PREFIX + name, help_text, buckets=buckets, sum_value=histogram["sum_s"])


def _reported_metrics(reports: Mapping[str, Mapping[str, Any]]) -> Iterator[Metric]:
    for name, (process, kind, help_text) in REPORTED_METRICS.items():
        value = reports.get(process, {}).get(name)
        if value is not None:
            yield _histogram(name, help_text, value) if kind == HISTOGRAM else _metric(kind, name, help_text, value)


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
