"""The supervisor: starts, monitors and stops a node's three core processes, and does none of their work.

The core processes (log-writer, consensus and kv-server) run and fail as a unit. When one exits or is stuck
(`watchdog.py`), the supervisor kills the others and restarts all three in a new boot epoch. `restarts.py` decides the
delay, or that the node stays down. If the disk has lost a vote or acknowledged entries, the node first gets a new node
ID (`rejoin.py`). If the whole store was removed or replaced, the node exits, because only a new start locks and checks
what is now at that path.

The supervisor holds the lock on the data directory. Its children inherit the lock, so no other node can start on the
directory while a child is still running, for example stuck in disk I/O.

`signals.py` delivers shutdown requests.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import zmq

from danube_raft import errors
from danube_raft.config import Config, scale_snapshot_limit
from danube_raft.config.addresses import RUN_DIR
from danube_raft.node.boot import Boot, next_boot
from danube_raft.node.condition import LOST_FILE
from danube_raft.node.handler import CONSENSUS, KV, PROCESSES, SUPERVISOR
from danube_raft.node.readiness import SPACE_AVAILABLE, missing_member_reasons
from danube_raft.node.rejoin import assign_new_id
from danube_raft.node.supervisor.child import (
    ERROR_REPORT_WAIT_MS,
    Child,
    find_crashed_child,
    find_root_cause,
    is_lost_connection_the_only_failure,
    is_root_cause,
    kill_failed_child,
)
from danube_raft.node.supervisor.etcd_process import EtcdProcess
from danube_raft.node.supervisor.inspector import HostInspector
from danube_raft.node.supervisor.out_of_memory import OutOfMemoryDetector
from danube_raft.node.supervisor.outage_responder import explain_disk_wait, reject_requests
from danube_raft.node.supervisor.restarts import BootOutcome, FullDisk, RestartPolicy
from danube_raft.node.supervisor.self_watch import SelfWatch
from danube_raft.node.supervisor.systemd import Systemd
from danube_raft.node.supervisor.view import DOWN, STOPPING, NodeView, ProcessView, Restart
from danube_raft.node.supervisor.watchdog import Watchdog, watchdog_timeouts_ms
from danube_raft.node.system.child_process import PROGRESS, RESULT, format_message, send_request
from danube_raft.node.system.clocks import Instant, monotonic_ms
from danube_raft.node.system.fork_server import ChildProcess, ForkServer
from danube_raft.node.system.memory import SystemMemory
from danube_raft.node.system.output import child_stderr_fd
from danube_raft.node.transport.local_edge import LocalEdge, internal_client_address, ipc_address, open_context
from danube_raft.node.transport.socket_dir import choose_socket_dir, clear_run_dir, redirect_local_socket
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.local import (
    FailureReport,
    Faults,
    KeyRecipients,
    Ready,
    StatusReport,
    SupervisorReport,
)
from danube_raft.wire.status import OUT_OF_MEMORY, ProcessStatus, SupervisorDiagnostics

PROGRESS_LOG_INTERVAL_MS = 5_000
"""The interval between progress log lines during a long operation."""
PROGRESS_LOG_DELAY_MS = 2_000
"""Operations shorter than this are not logged."""

CHILD_MODULE = "danube_raft.launch.process"
"""What each child process runs. The supervisor does not import it."""

log = logging.getLogger("danube_raft.supervisor")


def _print_line(line: str) -> None:
    """Print a line to stdout, where a user, a script or the embedding application is waiting for it."""
    # The node keeps running if the reader has closed the pipe.
    with contextlib.suppress(OSError):
        print(line, flush=True)  # noqa: T201


class Supervisor:
    """Runs one node until shutdown, and keeps `view` up to date for /health, /ready and /metrics."""

    def __init__(
        self,
        config: Config,
        data_dir: DataDir,
        stop_descriptors: tuple[int, ...],
        view: NodeView,
        cluster_keys: tuple[ClusterKey, ...] = (),
        embedded: bool = False,
        systemd: Systemd | None = None,
        fork_server: ForkServer | None = None,
        raft_listeners: Sequence[socket.socket] = (),
    ) -> None:
        """`embedded` means that stdout is a pipe to the application that started the node (`launch/embed/`)."""
        self._config = config
        self._embedded = embedded
        self._systemd = systemd or Systemd()
        self._fork_server = fork_server or ForkServer()
        self._raft_listeners = raft_listeners
        """The sockets of a Raft port that is already open, until the first consensus process has inherited them."""
        self._sent_diagnostics: SupervisorDiagnostics = {}
        """The `view.diagnostics` last sent to the kv-server."""
        self._cluster_keys = cluster_keys
        self._view = view
        self._data_dir = data_dir
        self._context = open_context(io_threads=1)
        self._stop_descriptors = stop_descriptors
        self._children: list[Child] = []
        self._error: errors.DanubeRaftError | None = None
        self._failure = Restart()
        """What has ended this boot epoch. Its `reason` is in the `BootOutcome`."""
        self._data_loss_reason = ""
        """Describes the vote or entries that the disk has lost. If set, the next start assigns a new node ID."""
        self._has_printed_ready_line = False
        self._has_notified_systemd_ready = False
        self._ready_at = 0
        self._next_progress_log_at = 0
        self._etcd_process = EtcdProcess(config.etcd_url, self._render_metrics)
        view.has_etcd_port = bool(config.etcd_url)
        self._full_disk = FullDisk(config, data_dir.path)
        self._inspector = HostInspector(data_dir.path)
        self._self_watch = SelfWatch(view, self._systemd, HostInspector(data_dir.path), self._get_awaited_pids)
        self._out_of_memory_detector = OutOfMemoryDetector(SystemMemory())
        self._restart_policy = RestartPolicy(config, self._full_disk)

    def run(self) -> int:
        """Run successive boot epochs until shutdown. Returns the exit code; raises Fatal."""
        with self._self_watch.running():
            return self._run_boot_epochs()

    def _get_awaited_pids(self) -> list[int]:
        """This process, and the children that it kills and waits for. Called from another thread."""
        children = tuple(self._children)
        return [os.getpid(), *(child.process.pid for child in children if child.error or self._view.phase == DOWN)]

    def _run_boot_epochs(self) -> int:
        try:
            while (outcome := self._start_and_monitor_processes()) is not None:
                self._view.record_exit(self._failure._replace(reason=outcome.reason))
                self._systemd.notify_status(f"restarting: {outcome.reason}")
                with self._explain_disk_wait():
                    self._kill_children()
                    is_data_dir_gone = self._data_dir.is_gone()
                if is_data_dir_gone:
                    raise errors.DiskFailed(
                        f"the data directory {self._data_dir.path} was emptied or replaced while the node was running; "
                        "check that its volume is mounted, and restart the node"
                    )

                if isinstance(outcome.error, errors.RaftStateLost):
                    self._data_loss_reason = outcome.error.message
                self._data_dir.write_exit_marker(outcome.error)
                delay_ms = self._restart_policy.next_delay_ms(outcome)
                log_fields = {"reason": outcome.reason, "pause_ms": delay_ms, "failures": self._restart_policy.failures}
                log.warning(
                    "%s; restarting the core processes in %d ms",
                    outcome.reason,
                    delay_ms,
                    extra={"fields": log_fields},
                )
                if self._await_restart(outcome, delay_ms):
                    return 0

            self._view.phase = STOPPING
            self._systemd.notify_stopping()
            self._etcd_process.stop(self._config.stop_timeout_ms)
            self._stop_children_in_order()
            return 0
        finally:
            self._close_raft_listeners()
            self._etcd_process.kill()
            self._kill_children()
            # An error may have left a socket open, which would block `term` forever.
            self._context.destroy(linger=0)

    def _explain_disk_wait(self) -> contextlib.AbstractContextManager[None]:
        """Cover a step that blocks on a hung disk. The port's keys are unknown before the first start."""
        if not self._config.has_client_port or self._etcd_process.boot is None:
            return contextlib.nullcontext()
        return explain_disk_wait(self._etcd_process.boot)

    def _await_restart(self, outcome: BootOutcome, delay_ms: int) -> bool:
        """Wait until the next start is due. Returns True on a shutdown request."""
        if delay_ms and isinstance(outcome.error, errors.OutOfMemory):
            boot = self._etcd_process.boot
            error = errors.NoLeader(outcome.reason, OUT_OF_MEMORY)
            assert boot is not None, "only a started process runs out of memory"
            with contextlib.suppress(errors.PortInUse):
                reject_requests(boot, error, delay_ms, self._stop_descriptors, self._self_watch.record_progress)
                delay_ms = 0
        # All children have exited, so only a shutdown request can interrupt this delay.
        return self._await_event(delay_ms, self._stop_descriptors)

    # ---------------------------------------------------------------- start

    def _start_and_monitor_processes(self) -> BootOutcome | None:
        """Start and monitor the processes. Returns how the boot failed, or None on a shutdown request."""
        started_at = monotonic_ms()
        has_spawned = False
        self._error = None
        self._failure = Restart()
        self._ready_at = 0
        self._sent_diagnostics = {}

        try:
            with self._explain_disk_wait():
                boot = self._prepare_boot()
            self._start_core_processes(boot)
            has_spawned = True
            reason = self._monitor()
        except errors.Fatal as error:
            self._error = error
            self._failure = Restart(process=SUPERVISOR, cause=errors.code_name(type(error)))
            reason = error.message

        if reason is None:
            return None
        has_served = self._view.has_served if self._config.has_client_port else self._has_notified_systemd_ready
        code = self._failure.code
        return BootOutcome(
            reason, self._error, started_at, self._ready_at, monotonic_ms(), has_spawned, has_served, code
        )

    def _prepare_boot(self) -> Boot:
        self._full_disk.allocate_ballast()
        if self._data_loss_reason:
            assign_new_id(self._config, self._data_dir, self._data_loss_reason)
            self._data_loss_reason = ""
        boot = next_boot(self._config, self._data_dir, self._cluster_keys, read_only=self._full_disk.read_only)
        clear_run_dir(Path(self._config.data_dir, RUN_DIR))
        boot = boot._replace(socket_dir=choose_socket_dir(Path(RUN_DIR)))
        if not self._config.has_client_port and boot.socket_dir != RUN_DIR:
            redirect_local_socket(Path(RUN_DIR), boot.socket_dir)
        if self._view.log_relay is not None:
            boot = boot._replace(drop_counter_fd=self._view.log_relay.drop_counter_fd)
        return boot

    def _start_core_processes(self, boot: Boot) -> None:
        self._etcd_process.boot = boot
        for name in PROCESSES:
            self._children.append(self._start_child(name, boot))
        self._view.loopback.connect(self._context, internal_client_address(boot.socket_dir), boot.keys)
        self._view.record_start(boot.identity, tuple(child.view for child in self._children))

    def _start_child(self, name: str, boot: Boot) -> Child:
        boot_epoch = boot.identity.boot_epoch
        # The etcd process restarts alone, possibly after the directory was removed.
        with contextlib.suppress(OSError):
            Path(RUN_DIR).mkdir(mode=0o700, exist_ok=True)
        address = ipc_address(boot.socket_dir, boot_epoch)(SUPERVISOR, name)
        edge = LocalEdge(self._context, address, True, boot_epoch)
        try:
            process = self._spawn(name)
        except OSError as error:
            edge.close()
            raise errors.Fatal(f"cannot start the {name}: {error.strerror or error}") from None
        view = ProcessView(name, process.pid, watchdog_timeouts_ms(self._config)[name], monotonic_ms())
        if name == CONSENSUS:
            boot = boot._replace(raft_port_fds=tuple(listener.fileno() for listener in self._raft_listeners))
            self._close_raft_listeners()
        send_request(process, boot.to_request())
        return Child(process, edge, view, lambda code: self._out_of_memory_detector.diagnose_exit(code, monotonic_ms()))

    def _close_raft_listeners(self) -> None:
        for listener in self._raft_listeners:
            listener.close()
        self._raft_listeners = ()

    def _spawn(self, name: str) -> ChildProcess:
        log_relay = self._view.log_relay
        inherited_fds: tuple[int, ...] = (self._data_dir.lock_fd,)
        if log_relay is not None:
            inherited_fds += (log_relay.drop_counter_fd,)
        if name == CONSENSUS:
            inherited_fds += tuple(listener.fileno() for listener in self._raft_listeners)
        return self._fork_server.start_child(
            CHILD_MODULE,
            name,
            self._config.data_dir,
            stderr=child_stderr_fd(),
            cwd=self._config.data_dir,
            pass_fds=inherited_fds,
        )

    # ---------------------------------------------------------------- watch

    def _monitor(self) -> str | None:
        """Monitor the processes. Returns the reason for a restart, or None on a shutdown request."""
        watchdog = Watchdog(self._config, self._inspector, monotonic_ms())
        while True:
            is_stop_requested = self._await_event(
                self._config.progress_ms, self._stop_descriptors, self._etcd_process.edges
            )
            now = monotonic_ms()
            for child in self._children:
                self._receive(child, now)
            self._log_long_operations(now)
            self._out_of_memory_detector.poll(now)
            self._publish_status()

            if is_stop_requested:
                return None
            watchdog.check((*(child.view for child in self._children), *self._etcd_process.view), now)
            self._monitor_etcd_process(now)
            self._announce_ready()

            exited_child = next((child for child in self._children if child.describe_exit()), None)
            if exited_child is not None:
                with self._explain_disk_wait():
                    return self._describe_root_cause_exit(exited_child)
            if self._can_leave_read_only(now):
                self._failure = Restart(code=SPACE_AVAILABLE)
                return "disk space is available again"
            stuck_child = next((child for child in self._children if child.view.is_stuck(now)), None)
            if stuck_child is not None:
                self._failure = Restart(process=stuck_child.name, cause=stuck_child.failure_cause())
                return stuck_child.dump_stacks(now)

    def _can_leave_read_only(self, now: int) -> bool:
        """Uses the log-writer's measurement, which excludes space that was freed by deleting the store."""
        free_bytes = self._view.report(CONSENSUS).get("disk_free_bytes") or 0
        return not self._view.condition.has(LOST_FILE) and self._full_disk.has_space_again(now, free_bytes)

    def _monitor_etcd_process(self, now: int) -> None:
        try:
            if restart := self._etcd_process.monitor(now, self._start_child):
                self._view.count_restart(restart)
                self._fail_if_etcd_port_cannot_open()
        except errors.Fatal:
            # Without its files, the node must keep its core processes even if the etcd process cannot start again.
            if not self._view.condition.has(LOST_FILE):
                raise
        self._view.etcd = self._etcd_process.view

    def _fail_if_etcd_port_cannot_open(self) -> None:
        """Like etcd, a node whose only client port is the etcd port exits if it cannot open that port at the start."""
        error = self._etcd_process.error
        is_required = not self._config.has_client_port and not self._has_notified_systemd_ready
        if is_required and isinstance(error, errors.PortInUse | errors.ConfigInvalid):
            raise error

    def _describe_root_cause_exit(self, exited_child: Child) -> str:
        """Describe the exit that caused the others.

        Waits briefly, because the error report of that process determines the restart policy and may arrive last.
        """
        children = self._children
        deadline = monotonic_ms() + ERROR_REPORT_WAIT_MS
        while True:
            for child in children:
                self._receive(child, monotonic_ms())
            root_cause = find_root_cause(children)
            if root_cause:
                break
            remaining_ms = deadline - monotonic_ms()
            if remaining_ms <= 0:
                break
            self._await_event(remaining_ms)

        failed_child = root_cause or kill_failed_child(children) or find_crashed_child(children) or exited_child
        if is_lost_connection_the_only_failure(children):
            failed_child.error = self._out_of_memory_detector.diagnose_lost_connection() or failed_child.error
        self._failure = Restart(
            process=failed_child.name, cause=failed_child.failure_cause(), code=failed_child.restart_code()
        )
        if isinstance(failed_child.error, errors.OutOfMemory):
            self._error = failed_child.error
        return f"{failed_child.describe_exit()}"

    def _await_event(
        self, wait_ms: int, stop_descriptors: tuple[int, ...] = (), edges: tuple[LocalEdge, ...] = ()
    ) -> bool:
        """Wait until a message arrives, a process exits, or one of `stop_descriptors` is readable (returns True)."""
        self._self_watch.record_progress(monotonic_ms())
        poller = zmq.Poller()
        for child in self._children:
            poller.register(child.edge.socket, zmq.POLLIN)
        for pollable in (*stop_descriptors, *(edge.socket for edge in edges)):
            poller.register(pollable, zmq.POLLIN)

        # Do not call `describe_exit()`, which would reap a process whose exit the caller has not seen yet.
        children_by_descriptor = {
            child.stdin.fileno(): child for child in self._children if child.process.returncode is None
        }
        for descriptor in children_by_descriptor:
            poller.register(descriptor, zmq.POLLERR)

        events = dict(poller.poll(wait_ms))
        for descriptor in children_by_descriptor.keys() & events.keys():
            children_by_descriptor[descriptor].await_exit_code()
        return any(descriptor in events for descriptor in stop_descriptors)

    def _receive(self, child: Child, now: int) -> None:
        for message in child.drain_messages(now):
            if isinstance(message, StatusReport):
                self._view.record_report(child.view, cast("ProcessStatus", message.status), Instant.now())
            elif isinstance(message, Faults):
                child.view.faults = message
            elif isinstance(message, Ready):
                child.view.ready = True
                child.view.record_progress(now)
                if all(other_child.view.ready for other_child in self._children):
                    self._mark_ready(now)
            elif isinstance(message, KeyRecipients):
                self._view.key_recipients = message
            elif isinstance(message, FailureReport) and not is_root_cause(self._error):
                self._error = child.error

    def _publish_status(self) -> None:
        """Send status changes to systemd and the kv-server."""
        view = self._view
        status = view.report(CONSENSUS) | view.report(KV)
        long_operation_descriptions = [f"{name} is {activity}" for name, activity in view.long_operations().items()]
        missing_members = [reason.text for reason in missing_member_reasons(status)]
        status_messages = long_operation_descriptions + missing_members + view.condition.describe()
        self._systemd.notify_status(
            "; ".join(status_messages) or view.etcd_unready_reason.text or status.get("role", "starting")
        )

        # This end of the edge can send only after it has received a message.
        if not view.report(KV):
            return
        diagnostics = view.diagnostics()
        if diagnostics != self._sent_diagnostics:
            self._sent_diagnostics = diagnostics
            # If the process has exited, `_monitor` determines the cause.
            with contextlib.suppress(errors.Fatal):
                self._children[PROCESSES.index(KV)].edge.send([SupervisorReport(diagnostics)])

    def _log_long_operations(self, now: int) -> None:
        """Log the progress of long operations, such as loading a large state."""
        activities = self._view.long_operations()
        if not activities:
            self._next_progress_log_at = max(self._next_progress_log_at, now + PROGRESS_LOG_DELAY_MS)
        elif now >= self._next_progress_log_at:
            self._next_progress_log_at = now + PROGRESS_LOG_INTERVAL_MS
            text = "; ".join(f"{name} is {activity}" for name, activity in activities.items())
            log.info("%s", text)
            if self._embedded and not self._has_printed_ready_line:
                _print_line(format_message(PROGRESS, text))

    def _render_metrics(self) -> bytes:
        from danube_raft.node.supervisor import metrics  # noqa: PLC0415 -- its library would slow down every start

        return metrics.render(self._view, os.getpid())

    def _mark_ready(self, now: int) -> None:
        self._ready_at = now
        self._view.has_served = True
        pids = {child.name: child.process.pid for child in self._children}
        text = " ".join(f"{name}={pid}" for name, pid in pids.items())
        log.info("ready %s", text, extra={"fields": {"pids": pids}})

    def _announce_ready(self) -> None:
        """Announce readiness once, when the core processes are serving and the etcd port is listening."""
        self._view.etcd_unready_reason = self._etcd_process.unready_reason()
        unready_reason = self._view.etcd_unready_reason.text

        if not self._ready_at:
            return
        if not unready_reason and not self._has_notified_systemd_ready:
            self._has_notified_systemd_ready = True
            self._systemd.notify_ready()

        # A script that waits for this line has no other way to learn that the port failed, and would wait forever.
        if (not unready_reason or self._etcd_process.failure) and not self._has_printed_ready_line:
            self._has_printed_ready_line = True
            config = self._config
            line = (
                f"ready endpoint={config.client_endpoint} raft={config.raft_address} "
                f"node_id={self._view.identity.node_id} data_dir={config.data_dir}"
            )
            _print_line(format_message(RESULT, line) if self._embedded else line)

    # ---------------------------------------------------------------- stop

    def _stop_children_in_order(self) -> None:
        """Stop the kv-server first, because it needs the other processes to finish requests and transfer leadership."""
        # The kernel's time to release the memory of an exiting process grows with that memory.
        state_bytes = self._view.report(KV).get("state_memory_bytes", 0)
        deadline = monotonic_ms() + scale_snapshot_limit(self._config.stop_timeout_ms, state_bytes)
        for child in reversed(self._children):
            child.stop()
            try:
                child.process.wait(max(deadline - monotonic_ms(), 0) / 1000)
            except subprocess.TimeoutExpired:
                log.warning(
                    "%s (pid %d) did not stop within stop_timeout_ms; killing it",
                    child.name,
                    child.process.pid,
                )
        with self._explain_disk_wait():
            self._kill_children()

    def _kill_children(self) -> None:
        self._view.loopback.close()
        for child in self._children:
            child.process.kill()
        for child in self._children:
            child.await_exit_after_kill()
            child.close()
        self._children.clear()

        # The error that stopped the node is more important than a cleanup error. The next start clears the directory.
        with contextlib.suppress(errors.DiskFailed, OSError):
            run_dir = Path(self._config.data_dir, RUN_DIR)
            if run_dir.exists():
                clear_run_dir(run_dir)
                # A start and a restore both reject an emptied directory that still has an entry.
                if list(run_dir.parent.iterdir()) == [run_dir]:
                    run_dir.rmdir()
