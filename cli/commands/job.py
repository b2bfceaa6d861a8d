"""A job: a command of `lock`, `elect` or `watch --exec`, and its descendants other than daemons (`job_tree.py`).

Invariant: if the owner stops a job or dies, then

    exit of the job's last process <= release of the lock

An owner that stops a job stays in the job's `with` block until no process remains. If the owner dies, the guard
(`job_guard.py`) kills the job at once, while the lease is still valid. If the guard dies, the owner kills the job.

A command that exits without being stopped may leave processes behind, because scripts start daemons under a lock.

Under a lock, a signal reaches the processes that it would reach without the owner, once each: the command if it was
sent to the owner, and the command's process group if it was sent to the owner's group. A request to stop, other than
Ctrl-C, also reaches the rest of the command's session, because a shell runs its trap only after its foreground child
has exited. The signal bypasses all other processes, whose parents may forward it. If a bypassed process still runs
after a third of the grace period, it gets the signal too.
"""

from __future__ import annotations

import math
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from mmap import mmap
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import Self

import psutil

from danube_raft.node.system.prctl import adopting_orphans

from ..output import warn
from .job_guard import POLL_INTERVAL_S, POLL_TIME, REPORT, UPDATE, Command, Guard, OwnerLink
from .job_tree import (
    STOP_SIGNALS,
    find_daemon_sessions,
    find_job,
    find_old_sessions,
    has_signal,
    is_undisturbed,
    list_children,
    omit_ignored,
    read_session,
    send_signal,
)

STOP_GRACE_S = 10.0
"""Time for the processes of a signaled job to exit before they are killed."""
SENDER_DIED = -256
"""Neither a process ID nor an exit code."""
DAEMONIZE_S = 0.1
"""Time for a daemon that a signaled command started in its last line to call `setsid`."""


class Job:
    """Starts a command. Create it within `blocking_stop_signals`, and use it in the main thread, in a `with` block."""

    def __init__(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        signal_mask: set[int],
        deadline: float = math.inf,
        launcher: Callable[[], None] | None = None,
    ) -> None:
        self.stop_signal = 0
        """The latest signal that the owner has received."""
        self.exit_code: int | None = None
        self._kill_at = math.inf
        self._deadline = math.inf
        self._is_signaled = False
        self._stopped_pids: set[int] = set()
        """The processes that were stopped beyond the forwarding of a signal to a running command."""
        self._signaled_processes: set[psutil.Process] = set()
        self._processes_at_signal: set[psutil.Process] = set()
        """The processes that ran when the latest signal arrived, except the launcher."""
        self._bypassed_processes: set[psutil.Process] = set()
        """Those of them that have not received the signal."""
        self._signal_bypassed_at = math.inf
        self._daemon_sessions: set[int] = set()
        self._poll_time = mmap(-1, POLL_TIME.size)

        self.guard_socket, owner_socket = socket.socketpair()
        with owner_socket, ExitStack() as stack:
            stack.enter_context(self.guard_socket)
            self._witness_pid, witness_fd = _start_witness(stack)
            self._witness_pid_by_signal: dict[int, int] = dict.fromkeys(STOP_SIGNALS, self._witness_pid)
            self._witness_stack_by_signal: dict[int, ExitStack] = {
                number: stack.enter_context(ExitStack()) for number in STOP_SIGNALS
            }

            # A shell that ran `exec danube-raft` may have left children.
            self._older_children = set(list_children(os.getpid()))
            self._update_guard()
            self.set_deadline(deadline)

            self._adoption = stack.enter_context(ExitStack())
            with suppress(OSError):
                self._adoption.enter_context(adopting_orphans())
            owner = OwnerLink(os.getpid(), owner_socket.fileno(), witness_fd, self._poll_time)
            self._guard = Guard(Command(command, env, signal_mask, launcher), owner)
            self._resources = stack.pop_all()

        command_pid = read_report(self.guard_socket, None)
        assert command_pid is not None
        # A command that calls `setsid` is no orphan.
        self._sessions = {os.getsid(0), command_pid, -1}
        self._command_pid = command_pid
        self._launcher_pid = command_pid if launcher else None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._resources:
            if self.exit_code is None or self.stop_signal:
                self._kill_at = 0
            while self.continue_stopping():
                time.sleep(POLL_INTERVAL_S)
            # Daemons that the command has left behind must not become children of the owner.
            self._adoption.close()
            self._guard.kill()
            self._guard.wait()

    def forward_signals(self, stack: ExitStack) -> None:
        """Forward `STOP_SIGNALS` to the job until the stack closes."""
        for number in omit_ignored(STOP_SIGNALS):
            stack.callback(signal.signal, number, signal.signal(number, self.forward_signal))

    def forward_signal(self, signal_number: int, _frame: object = None) -> None:
        """Forward a signal that the owner has received."""
        self.stop_signal = signal_number
        is_group_signal = self._detect_group_signal(signal_number)
        self._retain_processes()

        processes = set()
        bypassed_processes = set()
        for pid in self._list_processes():
            if pid == self._launcher_pid:
                continue
            with suppress(OSError, psutil.Error):
                process = psutil.Process(pid)
                processes.add(process)
                has_received_signal = is_group_signal and os.getpgid(pid) == os.getpgrp()
                if not has_received_signal:
                    bypassed_processes.add(process)
        self._processes_at_signal = processes
        self._bypassed_processes = bypassed_processes

        is_target = partial(self._should_forward, signal_number, is_group_signal=is_group_signal)
        self._send_signal(signal_number, is_target)

    def forward_early_signal(self) -> None:
        """Call this after a command's start. A signal that has arrived by then may have preceded the command."""
        if not self.stop_signal:
            return
        # If the command was running at the signal, its processes are already retained. A newer one may be a daemon.
        if not self._processes_at_signal:
            self._retain_processes()
        self._send_signal(self.stop_signal, self._may_have_missed_signal)

    def _may_have_missed_signal(self, pid: int) -> bool:
        process = psutil.Process(pid)
        if process in self._signaled_processes:
            return False
        has_signal_preceded_command = not self._processes_at_signal
        # Otherwise, a newer process may be the cleanup that the signal has caused.
        return has_signal_preceded_command or process in self._processes_at_signal

    def read_exit_code(self, timeout_s: float = 0) -> int | None:
        """Return the command's exit code as `Popen` would, or None. It arrives on `guard_socket`."""
        if self.exit_code is None:
            self.exit_code = read_report(self.guard_socket, timeout_s)
            if self.exit_code == SENDER_DIED:
                self._guard.wait()
                self.exit_code = -signal.SIGKILL
                self.kill()
        return self.exit_code

    def set_deadline(self, deadline: float) -> None:
        """Have the guard kill the job by this `time.monotonic()`, unless another call changes the deadline."""
        # Rounding errors must not wake the guard.
        if abs(deadline - self._deadline) > POLL_INTERVAL_S / 4:
            self._deadline = deadline
            self._update_guard()

    def release_daemons(self, *, has_exited: bool = False, needs_witness: bool = False) -> None:
        """Let the current daemons leave the job, if the command still runs or `has_exited` without being killed."""
        known_sessions = self._daemon_sessions
        now = time.monotonic()
        sessions = find_daemon_sessions(self._guard.pid, self._sessions, known_sessions)
        if needs_witness:
            old_sessions = find_old_sessions(self._guard.pid, *POLL_TIME.unpack(self._poll_time))
            sessions = sessions - (old_sessions - known_sessions)
        elif sessions == known_sessions:
            self._poll_time[:] = POLL_TIME.pack(now)

        # These checks follow the listing, because a signal precedes the orphans that it creates.
        if sessions == known_sessions or (needs_witness and not is_undisturbed(self._witness_pid)):
            return
        if not self._is_signaled and has_signal(self._witness_pid, b"ShdPnd", STOP_SIGNALS):
            return  # the signal handler has yet to run

        if has_exited or is_undisturbed(self._command_pid, bool(self._launcher_pid)):
            # A signal handler may have added daemons, or sessions of the job, in the meantime.
            self._daemon_sessions = (sessions | (self._daemon_sessions - known_sessions)) - self._sessions
            self._update_guard()

    def has_orphans(self) -> bool:
        """Whether the guard has adopted a process beside the launcher."""
        return list_children(self._guard.pid) != [self._launcher_pid]

    def stop(self, grace_period_s: float) -> None:
        """Send SIGTERM to all processes. `continue_stopping` kills any that remain after the grace period."""
        self._kill_at = min(self._kill_at, time.monotonic() + grace_period_s)
        self._retain_processes()
        self._send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Have `continue_stopping` kill the job."""
        self._kill_at = 0

    def stop_if_signaled(self, grace_period_s: float) -> None:
        """Like `stop`, after a signal. Processes that may be handling that signal are not interrupted by another."""
        if self.stop_signal and self._kill_at == math.inf:
            self._kill_at = time.monotonic() + grace_period_s
            # The parent of a bypassed process may have forwarded the signal, and a second one would abort its cleanup.
            self._signal_bypassed_at = time.monotonic() + grace_period_s / 3
            self._send_signal(signal.SIGTERM, self._is_ignoring_signal)

    def continue_stopping(self) -> bool:
        """Kill the job if its grace period has passed. Returns whether it is stopping and still has processes."""
        if self._kill_at == math.inf:
            return False
        if time.monotonic() >= self._kill_at:
            self._send_signal(signal.SIGKILL)
        elif time.monotonic() >= self._signal_bypassed_at:
            self._signal_bypassed_at = math.inf
            self._send_signal(self.stop_signal, lambda pid: psutil.Process(pid) in self._bypassed_processes)
        # The guard's report must have arrived, because a dying guard has no children either.
        return self.read_exit_code() is None or bool(self._list_processes())

    def warn_about_stopped_processes(self, exit_code: int) -> None:
        """Name the processes that were stopped although the command has succeeded."""
        if exit_code == 0 and (pids := sorted(self._stopped_pids)):
            with suppress(OSError):
                warn(f"stopped the processes {pids} of the signaled command; start daemons with setsid")

    def _update_guard(self) -> None:
        sessions = " ".join(map(str, self._daemon_sessions)).encode()
        kill_at = self._deadline - 2 * POLL_INTERVAL_S
        witness_pid = 0 if self._is_signaled else self._witness_pid
        with suppress(OSError):
            self.guard_socket.send(UPDATE.pack(kill_at, witness_pid, len(sessions)) + sessions, socket.MSG_DONTWAIT)

    def _detect_group_signal(self, signal_number: int) -> bool:
        """Return whether the signal was sent to the owner's whole process group. Call it once for each signal."""
        is_witnessed = has_signal(self._witness_pid_by_signal[signal_number], b"ShdPnd", [signal_number])
        if is_witnessed is None:
            # Without a witness, as on macOS, only Ctrl-C can be recognized.
            return signal_number == signal.SIGINT and _is_in_foreground()
        if is_witnessed:
            # The signal stays pending in this witness, so its repetition needs another witness.
            stack = self._witness_stack_by_signal[signal_number]
            stack.close()
            self._witness_pid_by_signal[signal_number], _ = _start_witness(stack)
        return is_witnessed

    def _should_forward(self, signal_number: int, pid: int, *, is_group_signal: bool) -> bool:
        if is_group_signal and os.getpgid(pid) == os.getpgrp():
            return False  # it has received the signal already
        if self._launcher_pid:
            # A signal ends `watch`, so it must also reach a process that the shell waits for, such as `timeout`.
            return not is_group_signal or os.getsid(pid) == os.getsid(0)
        if _is_for_whole_session(signal_number, is_group_signal=is_group_signal):
            # The command may have started a session of its own.
            return os.getsid(pid) in (os.getsid(0), self._command_pid)
        if is_group_signal:
            # A command such as `timeout` moves to a group of its own.
            return os.getpgid(pid) == self._command_pid
        return pid == self._command_pid

    def _retain_processes(self) -> None:
        """Keep the current processes in the job, even if a signal orphans them or they call `setsid` later."""
        self.release_daemons(needs_witness=True)
        self._is_signaled = True
        self._update_guard()
        # A listing misses a process whose parent dies meanwhile. The guard has then adopted it.
        pids = self._list_processes() + find_job(list_children(self._guard.pid), self._daemon_sessions)
        self._sessions.update(pids, set(map(read_session, pids)) - self._daemon_sessions)

    def _send_signal(self, signal_number: int, is_target: Callable[[int], bool] = bool) -> None:
        pids = []
        for pid in self._list_processes():
            with suppress(OSError, psutil.Error):
                is_spared_launcher = pid == self._launcher_pid and signal_number != signal.SIGKILL
                if is_target(pid) and not is_spared_launcher:
                    process = psutil.Process(pid)
                    self._signaled_processes.add(process)
                    self._bypassed_processes.discard(process)
                    pids.append(pid)

        send_signal(pids, signal_number)
        if signal_number != self.stop_signal or self.exit_code is not None:
            self._stopped_pids.update(pids)

    def _is_ignoring_signal(self, pid: int) -> bool:
        is_ignored = has_signal(pid, b"SigIgn", [self.stop_signal])
        if is_ignored is None:
            return self.stop_signal != signal.SIGTERM
        return is_ignored

    def _list_processes(self) -> list[int]:
        """Return the result of `find_job`. Known processes count too, because only Linux can adopt orphans."""
        roots = list_children(self._guard.pid) if self._guard.poll() is None else []
        if self._guard.poll():
            # The owner has adopted the job.
            children = psutil.Process().children()
            roots = [child.pid for child in children if child.pid not in self._older_children and _is_running(child)]
        pids = dict.fromkeys(find_job(roots, self._daemon_sessions))

        # These come last, because they are in no order. A shell whose child is signaled first may skip its trap.
        known_processes = [*self._signaled_processes, *self._bypassed_processes]
        other_roots = [process.pid for process in known_processes if process.pid not in pids and _is_running(process)]
        return list(pids | dict.fromkeys(find_job(other_roots, self._daemon_sessions)))


@contextmanager
def blocking_stop_signals() -> Iterator[set[int]]:
    """Defer `STOP_SIGNALS`. Yields the previous signal mask."""
    signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, omit_ignored(STOP_SIGNALS))
    try:
        yield signal_mask
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)


def _is_for_whole_session(signal_number: int, *, is_group_signal: bool) -> bool:
    """Whether a signal is a request to stop, other than Ctrl-C. Scripts rely on it to stop their foreground child."""
    if signal_number == signal.SIGINT:
        return not is_group_signal
    return signal_number in (signal.SIGTERM, signal.SIGHUP)


def _start_witness(stack: ExitStack) -> tuple[int, int]:
    """Return the process ID of a witness (`job_guard.py`), and the pipe that keeps it alive. Both are -1 on failure."""
    with suppress(OSError), blocking_stop_signals():
        witness = stack.enter_context(Popen(["/bin/cat"], stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL))
        stack.callback(witness.kill)
        assert witness.stdin is not None
        return witness.pid, witness.stdin.fileno()
    return -1, -1


def read_report(sender: socket.socket, timeout_s: float | None) -> int | None:
    """Return the next `REPORT`, None after the timeout, or `SENDER_DIED`."""
    poller = select.poll()
    poller.register(sender, select.POLLIN)
    timeout_ms = None if timeout_s is None else 1_000 * timeout_s
    while poller.poll(timeout_ms):
        # A sender that exits with an unread message resets the connection once.
        with suppress(ConnectionResetError):
            report = sender.recv(REPORT.size)
            return int(REPORT.unpack(report)[0]) if report else SENDER_DIED
    return None


def _is_running(process: psutil.Process) -> bool:
    try:
        # A process whose main thread has exited appears as a zombie.
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.Error:
        return False


def _is_in_foreground() -> bool:
    """Whether a terminal sends Ctrl-C to this process, and so to its command as well."""
    try:
        with Path("/dev/tty").open() as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
