"""The supervisor: starts, monitors and stops a node's three core processes, and does none of their work.

The core processes (log-writer, consensus and kv-server) run and fail as a unit. When one exits or stops making
progress, the supervisor kills the others and restarts all three in a new boot epoch. `restarts.py` decides the delay,
or that the node stays down. If the disk has lost a vote or acknowledged entries, the node first gets a new node ID
(`rejoin.py`).

The supervisor holds the lock on the data directory. Its children inherit the lock, so no other node can start on the
directory while a child is still running, for example stuck in disk I/O.

`signals.py` delivers shutdown requests.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import cast

import zmq

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.node.boot import Boot, next_boot
from danube_raft.node.handler import CONSENSUS, KV, LOG, PROCESSES, SUPERVISOR
from danube_raft.node.readiness import fault_reasons, missing_member_reasons
from danube_raft.node.rejoin import renew
from danube_raft.node.supervisor.child import CAUSE_MS, Child, cause, crashed, is_cause
from danube_raft.node.supervisor.etcd_process import EtcdProcess
from danube_raft.node.supervisor.restarts import ROOM_AGAIN, Ending, FullDisk, Restarts
from danube_raft.node.supervisor.systemd import Systemd
from danube_raft.node.supervisor.view import NodeView, ProcessView
from danube_raft.node.transport.local_edge import RUN_DIR, LocalEdge, ipc_address, open_context
from danube_raft.node.transport.loop import drain, monotonic_ms
from danube_raft.node.transport.socket_dir import choose_socket_dir, clear_run_dir
from danube_raft.storage.data_dir import DataDir
from danube_raft.wire.credentials import ClusterKey
from danube_raft.wire.local import FailureReport, ProgressReport, Ready, StatusReport, SupervisorReport
from danube_raft.wire.status import ProcessStatus, SupervisorDiagnostics

OWN_PAUSE_MS = 1_000
"""If an event-loop iteration is this late, the supervisor itself was paused."""
STACK_DUMP_MS = 200
"""Time for a stuck process to print its stacks before it is killed."""
LONG_WORK_LOG_MS = 5_000
"""The interval between progress log lines during a long operation."""
LONG_WORK_MS = 2_000
"""Operations shorter than this are not logged."""

log = logging.getLogger("danube_raft.supervisor")


def _wall_ms() -> int:
    return time.time_ns() // 1_000_000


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
        cluster: tuple[ClusterKey, ...] = (),
        embedded: bool = False,
        systemd: Systemd | None = None,
    ) -> None:
        """`embedded` means that stdout is a pipe to the application that started the node (`embed/launcher.py`)."""
        self._config = config
        self._embedded = embedded
        self._systemd = systemd or Systemd()
        self._told: SupervisorDiagnostics = {}
        """The `view.diagnostics` last sent to the kv-server."""
        self._cluster = cluster
        self._view = view
        self._data_dir = data_dir
        self._context = open_context(io_threads=1)
        self._stop_descriptors = stop_descriptors
        self._children: list[Child] = []
        self._failed: errors.DanubeRaftError | None = None
        self._culprit = ("", "")
        """The process that ended this boot epoch, and the cause, as in `Restart`."""
        self._lost = ""
        """Describes the vote or entries that the disk has lost. If set, the next start assigns a new node ID."""
        self._first_ready_at = 0
        """When the core processes first served; 0 if they never have."""
        self._printed_ready = self._notified_ready = False
        self._ready_at = 0
        self._log_at = 0
        self._etcd = EtcdProcess(config.etcd_url, self._metrics)
        view.has_etcd_port = bool(config.etcd_url)
        self._full_disk = FullDisk(config, data_dir.path)
        self._restarts = Restarts(config, self._full_disk)
        self._stuck_ms = {
            LOG: config.log_stuck_ms,
            CONSENSUS: config.consensus_stuck_ms,
            KV: config.kv_stuck_ms,
        }

    def run(self) -> int:
        """Run successive boot epochs until shutdown. Returns the exit code; raises Fatal."""
        try:
            while (ending := self._boot()) is not None:
                self._view.ended(ending.reason, _wall_ms(), *self._culprit)
                self._systemd.status(f"restarting: {ending.reason}")
                self._kill()
                if isinstance(ending.error, errors.PromisesLost):
                    self._lost = ending.error.message
                pause = self._restarts.after(ending)
                fields = {"reason": ending.reason, "pause_ms": pause, "failures": self._restarts.failures}
                log.warning(
                    "%s; restarting the core processes in %d ms",
                    ending.reason,
                    pause,
                    extra={"fields": fields},
                )
                # All children have exited, so only a shutdown request can interrupt this delay.
                if self._await_event(pause, self._stop_descriptors):
                    return 0
            self._view.stopping()
            self._systemd.stopping()
            self._etcd.stop(self._config.stop_timeout_ms)
            self._stop_in_order()
            return 0
        finally:
            self._etcd.kill()
            self._kill()
            # An error may have left a socket open, which would block `term` forever.
            self._context.destroy(linger=0)

    # ---------------------------------------------------------------- start

    def _boot(self) -> Ending | None:
        """Start and monitor the processes. Returns how the boot failed, or None on a shutdown request."""
        began, started = monotonic_ms(), False
        self._failed = None
        self._culprit = ("", "")
        self._ready_at = 0
        self._told = {}
        try:
            self._full_disk.prepare()
            if self._lost:
                renew(self._config, self._data_dir, self._lost)
                self._lost = ""
            self._start()
            started = True
            reason = self._watch()
        except errors.Fatal as error:
            self._failed = error
            self._culprit = (SUPERVISOR, type(error).__name__)
            reason = error.message
        if reason is None:
            return None
        return Ending(reason, self._failed, began, self._ready_at, monotonic_ms(), started, bool(self._first_ready_at))

    def _start(self) -> None:
        boot = next_boot(self._config, self._data_dir, self._cluster, read_only=self._full_disk.read_only)
        identity = boot.identity
        clear_run_dir(self._data_dir.path / RUN_DIR)
        boot = boot._replace(sockets=choose_socket_dir(Path(RUN_DIR)))
        self._etcd.boot = boot
        for name in PROCESSES:
            self._children.append(self._start_child(name, boot, self._stuck_ms[name]))
        self._view.started(identity, tuple(child.view for child in self._children), boot.keys)

    def _start_child(self, name: str, boot: Boot, stuck_ms: int) -> Child:
        epoch = boot.identity.boot_epoch
        edge = LocalEdge(self._context, ipc_address(boot.sockets, epoch)(SUPERVISOR, name), True, epoch)
        try:
            process = self._spawn(name)
        except OSError as error:
            edge.close()
            raise errors.Fatal(f"cannot start the {name}: {error.strerror or error}") from None
        child = Child(process, edge, ProcessView(name, process.pid, stuck_ms, monotonic_ms()))
        # A broken pipe means that the child has already exited. `_watch` determines the cause.
        with contextlib.suppress(BrokenPipeError):
            child.stdin.write(boot.to_line())
            child.stdin.flush()
        return child

    def _spawn(self, name: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen(  # noqa: S603 -- this interpreter, our own module
            [sys.executable, "-P", "-m", "danube_raft.node.process", name, self._config.data_dir],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            cwd=self._config.data_dir,
            pass_fds=(self._data_dir.lock_fd,),
            process_group=0,
        )

    # ---------------------------------------------------------------- watch

    def _watch(self) -> str | None:
        """Monitor the processes. Returns the reason for a restart, or None on a shutdown request."""
        last = monotonic_ms()
        while True:
            stopped = self._await_event(self._config.progress_ms, self._stop_descriptors, self._etcd.edges)
            now = monotonic_ms()
            for child in self._children:
                self._receive(child, now)
            self._log_long_work(now)
            self._tell()
            if stopped:
                return None
            if now - last > OWN_PAUSE_MS + self._config.progress_ms:
                # The supervisor itself was paused, so missing progress reports do not show that a child is stuck.
                for view in (*(child.view for child in self._children), *self._etcd.view):
                    view.progress_at = now
            last = now
            if restart := self._etcd.watch(now, self._start_child):
                self._view.count_restart(restart._replace(wall_ms=_wall_ms()))
            self._view.etcd = self._etcd.view
            self._announce()
            dead = next((child for child in self._children if child.ended()), None)
            if dead is not None:
                return self._why_ended(dead)
            if self._full_disk.has_room_again(now):
                return ROOM_AGAIN
            stuck = next((child for child in self._children if child.view.is_stuck(now)), None)
            if stuck is not None:
                self._culprit = (stuck.name, stuck.failure())
                return self._dump_stacks(stuck, now)

    def _why_ended(self, dead: Child) -> str:
        """Describe the exit that caused the others.

        Waits briefly, because the error report of that process determines the restart policy and may arrive last.
        """
        deadline = monotonic_ms() + CAUSE_MS
        while True:
            for child in self._children:
                self._receive(child, monotonic_ms())
            found = cause(self._children)
            left = deadline - monotonic_ms()
            if found is not None or left <= 0:
                culprit = found or crashed(self._children) or dead
                self._culprit = (culprit.name, culprit.failure())
                return f"{culprit.ended()}"
            self._await_event(left)

    def _await_event(
        self,
        wait_ms: int,
        stop_descriptors: tuple[int, ...] = (),
        edges: tuple[LocalEdge, ...] = (),
    ) -> bool:
        """Wait until a message arrives, a process exits, or one of `stop_descriptors` is readable (returns True)."""
        self._systemd.alive(monotonic_ms())
        poller = zmq.Poller()
        for child in self._children:
            poller.register(child.edge.socket, zmq.POLLIN)
        for source in (*stop_descriptors, *(edge.socket for edge in edges)):
            poller.register(source, zmq.POLLIN)
        # Do not call `ended()`, which would reap a process whose exit the caller has not seen yet.
        running = {child.stdin.fileno(): child for child in self._children if child.process.returncode is None}
        for descriptor in running:
            poller.register(descriptor, zmq.POLLERR)
        events = dict(poller.poll(wait_ms))
        for descriptor in running.keys() & events.keys():
            running[descriptor].await_exit_code()
        return any(descriptor in events for descriptor in stop_descriptors)

    def _receive(self, child: Child, now: int) -> None:
        for message in drain(child.edge):
            if isinstance(message, ProgressReport):
                child.view.progressed(now, message.activity)
            elif isinstance(message, StatusReport):
                self._view.reported(child.view, cast("ProcessStatus", message.status), _wall_ms())
            elif isinstance(message, Ready):
                child.view.ready = True
                child.view.progressed(now)
                if all(other.view.ready for other in self._children):
                    self._serving(now)
            elif isinstance(message, FailureReport):
                child.error = errors.from_wire(message.code, message.message)
                self._failed = self._failed if is_cause(self._failed) else child.error

    def _tell(self) -> None:
        """Send status changes to systemd and the kv-server."""
        view = self._view
        status = view.report(CONSENSUS) | view.report(KV)
        work = [f"{name} is {doing}" for name, doing in view.long_work().items()]
        reasons = work + missing_member_reasons(status) + fault_reasons(status)
        self._systemd.status("; ".join(reasons) or view.etcd_unready or status.get("role", "starting"))
        # This end of the edge can send only after it has received a message.
        if view.report(KV) and self._told != (news := view.diagnostics()):
            self._told = news
            # If the process has exited, `_watch` determines the cause.
            with contextlib.suppress(errors.Fatal):
                self._children[PROCESSES.index(KV)].edge.send([SupervisorReport(news)])

    def _log_long_work(self, now: int) -> None:
        """Log the progress of long operations, such as loading a large state."""
        work = self._view.long_work()
        if not work:
            self._log_at = max(self._log_at, now + LONG_WORK_MS)
        elif now >= self._log_at:
            self._log_at = now + LONG_WORK_LOG_MS
            text = "; ".join(f"{name} is {doing}" for name, doing in work.items())
            log.info("%s", text)
            if self._embedded and not self._printed_ready:
                _print_line(text)

    def _metrics(self) -> bytes:
        from danube_raft.node.supervisor import metrics  # noqa: PLC0415 -- its library would slow down every start

        return metrics.text(self._view, os.getpid())

    def _serving(self, now: int) -> None:
        self._ready_at = now
        self._first_ready_at = self._first_ready_at or now
        pids = {child.name: child.process.pid for child in self._children}
        text = " ".join(f"{name}={pid}" for name, pid in pids.items())
        log.info("ready %s", text, extra={"fields": {"pids": pids}})

    def _announce(self) -> None:
        """Announce readiness once, when the core processes are serving and the etcd port is listening."""
        level = self._view.report(KV).get("feature_level", 1)
        waits = self._view.etcd_unready = self._etcd.unready(level)
        if not self._ready_at:
            return
        if not waits and not self._notified_ready:
            self._notified_ready = True
            self._systemd.ready()
        # A script that waits for this line has no other way to learn that the port failed, and would wait forever.
        if (not waits or self._etcd.failure) and not self._printed_ready:
            self._printed_ready = True
            config = self._config
            _print_line(
                f"ready endpoint={config.client_address} raft={config.raft_address} node_id={self._view.identity.node_id} "
                f"data_dir={config.data_dir}"
            )

    def _dump_stacks(self, child: Child, now: int) -> str:
        log.warning("%s (pid %d) is not making progress; dumping its stack traces", child.name, child.process.pid)
        child.process.send_signal(signal.SIGUSR1)
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.process.wait(STACK_DUMP_MS / 1000)
        return f"{child.name} (pid {child.process.pid}) made no progress for {now - child.view.progress_at} ms"

    # ---------------------------------------------------------------- stop

    def _stop_in_order(self) -> None:
        """Stop the kv-server first, because it needs the other processes to finish requests and transfer leadership."""
        deadline = monotonic_ms() + self._config.stop_timeout_ms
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
        self._kill()

    def _kill(self) -> None:
        for child in self._children:
            child.process.kill()
        for child in self._children:
            # A process in uninterruptible disk I/O dies only when the I/O completes. Its successor must wait.
            child.process.wait()
            child.close()
        self._children.clear()
        # The error that stopped the node is more important than a cleanup error. The next start clears the directory.
        with contextlib.suppress(errors.DiskFailed):
            clear_run_dir(self._data_dir.path / RUN_DIR)
