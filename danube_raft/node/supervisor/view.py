"""The supervisor's view of the node and its processes, from which /health, /ready and /metrics are computed.

The supervisor's loop writes the view, and the HTTP threads read it. No lock is needed, because a field is always
replaced as a whole and its value is never mutated, so a reader always sees a consistent value.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from danube_raft.node.boot import Identity
from danube_raft.node.condition import Condition
from danube_raft.node.handler import CONSENSUS, KV
from danube_raft.node.readiness import Reason, missing_member_reasons
from danube_raft.node.system.clocks import Instant
from danube_raft.node.system.output import OutputRelay
from danube_raft.node.transport.loopback import LoopbackClient
from danube_raft.wire.local import Faults, KeyRecipients
from danube_raft.wire.status import (
    OTHER_CAUSE,
    PLANNED_STOP,
    UNPLANNED_STOP,
    BackupStatus,
    DroppedLogLines,
    EtcdStatus,
    JobFailures,
    KeyDeliveryStatus,
    ProcessStatus,
    SupervisorDiagnostics,
)

BOOTSTRAPPING = "forming"
"""The node is bootstrapping: it does not belong to a cluster yet and has no child processes."""
RUNNING = "running"
DOWN = "down"
"""The core processes have exited, and the supervisor is about to restart them."""
STOPPING = "stopping"

MODULE_IMPORT_TIMEOUT_MS = 20_000
"""The watchdog timeout while a process imports its modules and cannot report progress."""


class Restart(NamedTuple):
    """Why the supervisor restarted the core processes or the etcd process."""

    reason: str = ""
    """The full, human-readable description."""
    process: str = ""
    """The process that failed; empty if none did."""
    cause: str = ""
    """One word from a small set, for a metric label: an error class, a signal, "stuck", "crash" or "exit"."""
    code: str = OTHER_CAUSE
    """The `restart_code` in `diagnostics`."""


class ProcessView:
    """One process during one boot epoch."""

    def __init__(self, name: str, pid: int, running_timeout_ms: int, now: int) -> None:
        self.name = name
        self.pid = pid
        self.watchdog_timeout_ms = max(running_timeout_ms, MODULE_IMPORT_TIMEOUT_MS)
        """The watchdog kills the process after this long without progress."""
        self._running_watchdog_timeout_ms = running_timeout_ms
        self.ready = False
        self.last_progress_at = now
        self.last_disk_wait_at = now
        """When the watchdog last found the process waiting for the disk. The timeout starts over from then."""
        self._cpu_ms = 0
        self._reported_cpu_ms: int | None = 0
        """The CPU time at the last progress report; None until it has been measured."""
        self.report: ProcessStatus = {}
        """The latest status report from the process."""
        self.reported_at: int | None = None
        self.faults = Faults()
        self.activity = ""
        """A human-readable description of the current long operation and its progress, if any."""

    def record_progress(self, now: int, activity: str = "") -> None:
        """Record a progress report. The first report shows that the process has imported its modules."""
        self.last_progress_at = now
        self._reported_cpu_ms = None
        self.activity = activity
        self.watchdog_timeout_ms = self._running_watchdog_timeout_ms

    def record_cpu_time(self, now: int, cpu_ms: int) -> None:
        """Count the CPU time of a starting process as progress, because a CPU limit can delay its reports at will.

        A process that computes for the whole timeout without a report is in a busy loop.
        """
        if self._reported_cpu_ms is None:
            self._reported_cpu_ms = cpu_ms
        elif not self.ready and self._cpu_ms < cpu_ms <= self._reported_cpu_ms + self.watchdog_timeout_ms:
            self.last_progress_at = now
        self._cpu_ms = cpu_ms

    @property
    def is_waiting_for_disk(self) -> bool:
        """Whether the watchdog has found the process waiting for the disk since its last progress."""
        return self.last_disk_wait_at > self.last_progress_at

    def is_stuck(self, now: int) -> bool:
        """Whether the process has made no progress for longer than the watchdog allows."""
        return now - max(self.last_progress_at, self.last_disk_wait_at) > self.watchdog_timeout_ms


class NodeView:
    """The node as a whole, through all its boot epochs."""

    def __init__(self) -> None:
        self.phase = BOOTSTRAPPING
        self.identity = Identity(node_id=0, cluster_id=0, boot_epoch=0)
        self.loopback = LoopbackClient()
        """Connected while the core processes run."""
        self.processes: tuple[ProcessView, ...] = ()
        self.etcd: tuple[ProcessView, ...] = ()
        """The etcd process, if it is running. It does not affect /health."""
        self.etcd_unready_reason = Reason("")
        """Why the etcd port keeps the node from being ready; empty if it does not."""
        self.has_etcd_port = False
        self.is_supervisor_waiting_for_disk = False
        """Set by `self_watch.py`. The rest of the view is then out of date."""
        self.has_served = False
        """Whether the core processes have been ready at any time since the node started."""
        self.restarts = 0
        """The number of restarts of the core processes and of the etcd process."""
        self.last_restart = Restart()
        self._restarted_at: Instant | None = None
        self.stopped_boot_epoch = 0
        """The last boot epoch that ended with a requested shutdown; 0 if none is known."""
        self._started_at = Instant.now()
        self._previous_stop = ""
        self.exit_reason = ""
        """Why the core processes last exited."""
        self._snapshot_failed_at: Instant | None = None
        self._digest_failed_at: Instant | None = None
        self.backup: BackupStatus = {}
        """Backup statistics; empty if scheduled backups are disabled."""
        self.backup_dated_at = Instant.now()
        """When `backup_at_ms` was determined. It is not updated while `backup_dir` cannot be listed."""
        self.log_relay: OutputRelay | None = None
        """Receives the log lines of all processes. If None, they write to the supervisor's standard error."""
        self.wait_reason: Callable[[], str] = str
        """Returns a human-readable description of what a bootstrapping node is waiting for."""
        self.key_recipients: KeyRecipients | None = None
        """The addresses to which the node delivers the cluster key; None until consensus has named them."""
        self.key_delivery_status: Callable[[], KeyDeliveryStatus] = KeyDeliveryStatus

    def record_start(self, identity: Identity, processes: tuple[ProcessView, ...]) -> None:
        if not self.identity.boot_epoch and identity.boot_epoch > 1:
            self._previous_stop = PLANNED_STOP if identity.boot_epoch == self.stopped_boot_epoch + 1 else UNPLANNED_STOP
        self.identity = identity
        self.processes = processes
        self.phase = RUNNING

    def record_exit(self, restart: Restart) -> None:
        """Record that the core processes have exited and will be restarted."""
        self.exit_reason = restart.reason
        self.count_restart(restart)
        self.phase = DOWN
        self.processes = ()

    def count_restart(self, restart: Restart) -> None:
        self.last_restart = restart
        self._restarted_at = Instant.now()
        self.restarts += 1

    def record_report(self, process: ProcessView, report: ProcessStatus, now: Instant) -> None:
        """Store the newest status of a process, and the time if it shows that a background job has failed."""
        if report.get("snapshots_failed", 0) > process.report.get("snapshots_failed", 0):
            self._snapshot_failed_at = now
        if report.get("digests_failed", 0) > process.report.get("digests_failed", 0):
            self._digest_failed_at = now
        process.report = report
        process.reported_at = now.monotonic_ms

    def describe_wait(self, status: ProcessStatus) -> str:
        """Describe what a node that is not ready is waiting for, given the status of its core processes."""
        return "; ".join(reason.text for reason in missing_member_reasons(status)) or self.wait_reason()

    def long_operations(self) -> dict[str, str]:
        """For each process, describe the long operation that keeps it from serving, with its progress."""
        activities = {process.name: process.activity or self._describe_startup(process) for process in self.processes}
        return {name: activity for name, activity in activities.items() if activity}

    def _describe_startup(self, process: ProcessView) -> str:
        """Describe the log replay progress of a starting kv-server, or its wait for the feature level."""
        applied_index = self.report(KV).get("applied_index", 0)
        commit_index = self.report(CONSENSUS).get("commit_index", 0)
        if process.name != KV or process.ready:
            return ""
        if awaited := self.report(KV).get("level_awaits"):
            return f"waiting for {awaited}, so that the feature level can rise"
        return f"applying the log: entry {applied_index} of {commit_index}" if applied_index < commit_index else ""

    def diagnostics(self) -> SupervisorDiagnostics:
        """The supervisor's part of the `diagnostics` response."""
        return {
            "restarts": self.restarts,
            "restart_reason": self.last_restart.reason,
            "restart_code": self.last_restart.code,
            "restart_at_ms": self._restarted_at.to_unix_ms() if self._restarted_at else 0,
            "started_at_ms": self._started_at.to_unix_ms(),
            "previous_stop": self._previous_stop,
            "etcd_unready": self.etcd_unready_reason.text,
            "etcd_unready_remedy": self.etcd_unready_reason.remedy,
            **self.key_delivery_status(),
            **self._job_failures(),
            **self.backup_status(),
            **self._etcd_status(),
            **self.dropped_log_lines(),
        }

    def backup_status(self) -> BackupStatus:
        """The backup statistics, with the time of the latest backup by the wall clock as it is set now."""
        status = self.backup.copy()
        if status.get("backup_at_ms"):
            status["backup_at_ms"] += self.backup_dated_at.measure_clock_step_ms()
        return status

    def _job_failures(self) -> JobFailures:
        failures: JobFailures = {}
        if self._snapshot_failed_at:
            failures["snapshots_failed_at_ms"] = self._snapshot_failed_at.to_unix_ms()
        if self._digest_failed_at:
            failures["digests_failed_at_ms"] = self._digest_failed_at.to_unix_ms()
        return failures

    def dropped_log_lines(self) -> DroppedLogLines:
        """The log lines that all processes of the node have dropped."""
        return {"log_lines_dropped": 0} if self.log_relay is None else self.log_relay.read_drops()

    def _etcd_status(self) -> EtcdStatus:
        """The keys of the etcd process's report that have a value."""
        status: EtcdStatus = {}
        for process in self.etcd:
            report = process.report
            for name in (
                "etcd_certificate_expiry_seconds",
                "etcd_client_ca_expiry_seconds",
                "etcd_client_ca_latest_expiry_seconds",
            ):
                if expiry := report.get(name):
                    status[name] = expiry
            if error := report.get("etcd_reload_error"):
                status["etcd_reload_error"] = error
            for count_name in (
                "etcd_connections",
                "etcd_connections_max",
                "etcd_rejected_calls",
                "etcd_recent_rejected_calls",
                "etcd_busiest_host_rejected_calls",
            ):
                if count_name in report:
                    status[count_name] = report[count_name]
            if "etcd_connection_table" in report:
                status["etcd_connection_table"] = report["etcd_connection_table"]
            if "etcd_busiest_host" in report:
                status["etcd_busiest_host"] = report["etcd_busiest_host"]
        return status

    @property
    def condition(self) -> Condition:
        return Condition(*(process.faults for process in self.processes))

    def report(self, process: str) -> ProcessStatus:
        """The latest status report of a process; empty if it has sent none in this boot epoch."""
        return next((view.report for view in self.processes if view.name == process), ProcessStatus())
