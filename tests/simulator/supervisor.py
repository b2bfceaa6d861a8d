"""The supervisor of a simulated node: the real `Watchdog` and `RestartPolicy`, in virtual time.

A node has one if `Node.is_supervised` is set before it boots.

- A process reports progress unless it is paused or still in the same iteration as at the previous check.
- If all three processes are paused, the whole host is, including the supervisor.
- A start waits while the disk hangs, because the supervisor fsyncs the boot epoch.
- If the policy gives up, the service manager starts a new supervisor. `Node.boot` starts a new supervisor too.

The check: the watchdog may kill only a process that is paused or computing, and never one that waits for the disk.
"""

from pathlib import Path
from types import SimpleNamespace

from danube_raft.errors import Fatal
from danube_raft.node.handler import CONSENSUS, LOG
from danube_raft.node.supervisor.restarts import BootOutcome, FullDisk, RestartPolicy
from danube_raft.node.supervisor.view import ProcessView
from danube_raft.node.supervisor.watchdog import DISK_SLEEP, RUNNABLE, STOPPED, Watchdog, watchdog_timeouts_ms
from tests.simulator.checks.facts import Violation
from tests.simulator.schedule import MS, SECOND

SLEEPING = "S"
SERVICE_RESTART_DELAY_US = 5 * SECOND
"""`RestartSec` of the documented systemd unit."""
START_DURATION_US = 100 * MS


class Supervisor:
    """Supervises one node through all its boot epochs. It is also its watchdog's `Inspector`."""

    def __init__(self, node, env, clock):
        self.disk_wait_state = DISK_SLEEP
        """The state of a thread that waits for the disk. It is `SLEEPING` on a FUSE file system."""
        self._node = node
        self._schedule = env.schedule
        self._trace = env.trace
        self._clock = clock
        self._is_restarting = False
        self._disk_test_started_at = self._disk_test_ends_at_us = 0

    def watch(self, config, processes):
        """Watch the processes of a new boot epoch."""
        now = self._clock.read()
        if not self._is_restarting:
            self._full_disk = FullDisk(config, Path("memory"))
            self._full_disk._ballast = SimpleNamespace(release=lambda: None)
            self._policy = RestartPolicy(config, self._full_disk)
        self._is_restarting, self._full_disk.read_only = False, self._node.read_only
        self._check_interval_us = config.progress_ms * MS
        self._processes = list(processes.values())
        timeouts_ms = watchdog_timeouts_ms(config)
        self._views = [ProcessView(name, pid, timeouts_ms[name], now) for pid, name in enumerate(processes)]
        self._watchdog = Watchdog(config, self, now)
        self._started_at, self._ready_at = now, 0
        self._schedule.after(self._check_interval_us, self._check, self._node.boot_epoch)

    def _check(self, boot_epoch):
        node = self._node
        if not node.is_up or node.boot_epoch != boot_epoch:
            return
        self._schedule.after(self._check_interval_us, self._check, boot_epoch)
        if all(process.is_paused for process in self._processes):
            return
        now = self._clock.read()
        self._receive_reports(now)
        self._watchdog.check(self._views, now)
        node.counts["disk_waits_tolerated"] += any(view.is_waiting_for_disk for view in self._views)
        stuck_view = next((view for view in self._views if view.is_stuck(now)), None)
        if stuck_view is not None:
            reason = f"{stuck_view.name} made no progress for {now - stuck_view.last_progress_at} ms"
            if self.read_thread_states(stuck_view.pid) not in (STOPPED, RUNNABLE):
                raise Violation(f"node {node.node_id} is restarted although only its disk hangs: {reason}")
            node.counts["watchdog_restarts"] += 1
            self.restart(reason)

    def _receive_reports(self, now):
        previous_check_at_us = self._schedule.now - self._check_interval_us
        for process, view in zip(self._processes, self._views, strict=True):
            if process.output_created_at > previous_check_at_us or not (process.is_paused or process.is_busy):
                view.record_progress(now)
                view.ready = process.handler.ready
                if view.name == CONSENSUS and view.ready:
                    view.report, view.faults = process.handler.report(now), process.handler.faults()
        if not self._ready_at and all(view.ready for view in self._views):
            self._ready_at = now

    def restart(self, reason="a process has exited"):
        """Kill the processes, and start them again when the policy says so."""
        node = self._node
        error = next((process.exit_error for process in self._processes if process.exit_error), None)
        self._trace.add(self._schedule.now, "restart", node.node_id, reason)
        node.crash()
        try:
            outcome = BootOutcome(reason, error, self._started_at, self._ready_at, self._clock.read())
            delay_us, keeps_running = self._policy.next_delay_ms(outcome) * MS, True
        except Fatal:
            node.counts["supervisor_exits"] += 1
            delay_us, keeps_running = SERVICE_RESTART_DELAY_US, False
        self._schedule.after(delay_us + START_DURATION_US, self._start, node.boot_epoch, keeps_running)

    def _start(self, boot_epoch, is_same_supervisor):
        node = self._node
        if node.boot_epoch != boot_epoch:
            return
        if node.disk.sync_hangs_until > self._schedule.now:
            self._schedule.after(START_DURATION_US, self._start, boot_epoch, is_same_supervisor)
            return
        self._is_restarting = is_same_supervisor
        node.boot_if_down(boot_epoch)

    # ---------------------------------------------------------------- the watchdog's observations

    def read_cpu_ms(self, _pid):
        return 0

    def read_thread_states(self, pid):
        process = self._processes[pid]
        if process.is_paused:
            return STOPPED
        if not process.is_busy:
            return SLEEPING
        return self.disk_wait_state if process.name == LOG else RUNNABLE

    def run_disk_test(self, now):
        disk, now_us = self._node.disk, self._schedule.now
        if now_us >= self._disk_test_ends_at_us:
            self._disk_test_started_at = now
            self._disk_test_ends_at_us = max(disk.sync_hangs_until, now_us + disk.min_sync_us)
        return now - self._disk_test_started_at
