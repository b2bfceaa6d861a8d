"""A job: a command of `lock`, `elect` or `watch --exec`, and all processes that descend from it.

Invariant: if the owner stops a job or dies, then

    exit of the job's last process <= release of the lock

An owner that stops a job stays in the job's `with` block until no process remains. If the owner dies, the guard
(`job_guard.py`) kills the job at once, while the lease is still valid. If the guard dies, the owner kills the job.

A command that exits without being stopped may leave processes behind, because scripts start daemons under a lock.
"""

from __future__ import annotations

import math
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import IO, Self

import psutil

from danube_raft.node.system.prctl import adopting_orphans

from .job_guard import DEADLINE, POLL_INTERVAL_S, STOP_SIGNALS, fork_guard, send_signal

STOP_GRACE_S = 10.0
"""Time for the processes of a signaled job to exit before they are killed."""
MAX_EXIT_CODE_BYTES = 8


class Job:
    """Starts a command and forwards `STOP_SIGNALS` to its processes. Use it in the main thread, in a `with` block."""

    def __init__(
        self, command: Sequence[str], env: Mapping[str, str], stdin: bytes | None = None, deadline: float = math.inf
    ) -> None:
        self.stop_signal = 0
        """The latest signal that the owner has received."""
        self._is_ctrl_c = False
        self.exit_code: int | None = None
        self._kill_at = math.inf
        self._processes: list[psutil.Process] = []
        self.guard_socket, owner_socket = socket.socketpair()
        self.set_deadline(deadline)
        signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        try:
            with owner_socket, ExitStack() as stack:
                stack.enter_context(self.guard_socket)
                self._adoption = stack.enter_context(ExitStack())
                with suppress(OSError):
                    self._adoption.enter_context(adopting_orphans())
                self._guard = subprocess.Popen(  # noqa: S603 -- the user's own command
                    command,
                    env=env,
                    stdin=None if stdin is None else subprocess.PIPE,
                    preexec_fn=partial(fork_guard, os.getpid(), owner_socket.fileno(), signal_mask),  # noqa: PLW1509 -- it takes no locks
                )
                self._started_at = psutil.Process(self._guard.pid).create_time()
                for number in STOP_SIGNALS:
                    # `nohup` and background jobs ignore some signals. The command inherits that disposition.
                    if signal.getsignal(number) is not signal.SIG_IGN:
                        stack.callback(signal.signal, number, signal.signal(number, self._forward_signal))
                if stdin is not None:
                    threading.Thread(target=_write_input, args=(self._guard.stdin, stdin), daemon=True).start()
                self._resources = stack.pop_all()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, signal_mask)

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

    def read_exit_code(self, timeout_s: float = 0) -> int | None:
        """Return the command's exit code as `Popen` would, or None. It arrives on `guard_socket`."""
        if self.exit_code is None:
            self.guard_socket.settimeout(timeout_s)
            # A guard that exits with an unread deadline resets the connection once.
            with suppress(BlockingIOError, TimeoutError, ConnectionResetError):
                if report := self.guard_socket.recv(MAX_EXIT_CODE_BYTES):
                    self.exit_code = int(report)
                else:
                    self.exit_code, self._kill_at = -signal.SIGKILL, 0
        return self.exit_code

    def set_deadline(self, deadline: float) -> None:
        """Have the guard kill the job by this `time.monotonic()`, unless another call changes the deadline."""
        self.guard_socket.settimeout(0)
        with suppress(BlockingIOError, ConnectionError):
            self.guard_socket.send(DEADLINE.pack(deadline - 2 * POLL_INTERVAL_S))

    def stop(self, grace_period_s: float) -> None:
        """Send SIGTERM to all processes. `continue_stopping` kills any that remain after the grace period."""
        self._kill_at = min(self._kill_at, time.monotonic() + grace_period_s)
        send_signal(self._list_processes(), signal.SIGTERM)

    def stop_if_signaled(self, grace_period_s: float) -> None:
        """Like `stop`, after a signal. Processes that may be handling that signal are not interrupted by another."""
        if self.stop_signal:
            self._kill_at = min(self._kill_at, time.monotonic() + grace_period_s)
            send_signal(filter(self._has_missed_signal, self._list_processes()), signal.SIGTERM)

    def continue_stopping(self) -> bool:
        """Kill the job if its grace period has passed. Returns whether it is stopping and still has processes."""
        if self._kill_at == math.inf:
            return False
        if time.monotonic() >= self._kill_at:
            send_signal(self._list_processes(), signal.SIGKILL)
        # A listing can miss a process that forks and exits, but the guard's exit is conclusive.
        return self._guard.poll() is None or bool(self._list_processes())

    def _forward_signal(self, signal_number: int, _frame: object) -> None:
        self.stop_signal = signal_number
        self._is_ctrl_c = signal_number == signal.SIGINT and _is_in_foreground()
        if not self._is_ctrl_c:
            send_signal(self._list_processes(), signal_number)

    def _has_missed_signal(self, process: psutil.Process) -> bool:
        """Whether the process ignores the stop signal, or is outside the group to which the terminal sent it."""
        try:
            if self._is_ctrl_c and os.getpgid(process.pid) != os.getpgrp():
                return True
            ignored_mask = Path(f"/proc/{process.pid}/status").read_bytes().partition(b"\nSigIgn:")[2].split()[0]
        except (OSError, IndexError):
            return self.stop_signal != signal.SIGTERM
        return bool(int(ignored_mask, 16) >> (self.stop_signal - 1) & 1)

    def _list_processes(self) -> list[psutil.Process]:
        """Return the running processes. Earlier listings count too, because only Linux lets the guard adopt orphans."""
        found: list[psutil.Process] = []
        with suppress(psutil.NoSuchProcess):
            if self._guard.poll() is None:
                found = psutil.Process(self._guard.pid).children(recursive=True)
        if self._guard.returncode:
            # The owner has adopted the job. Older children are those of a shell that ran `exec danube-raft`.
            for child in psutil.Process().children():
                with suppress(psutil.NoSuchProcess):
                    if child.create_time() >= self._started_at:
                        found += [child, *child.children(recursive=True)]
        self._processes = list(filter(_is_running, dict.fromkeys(self._processes + found)))
        return self._processes


def run_shell_job(command: str, env: Mapping[str, str], stdin: bytes) -> int:
    """Run a shell command and return its exit code. A stop signal affects the caller once the job has stopped."""
    with Job(["/bin/sh", "-c", command], env, stdin) as job:
        while job.read_exit_code(POLL_INTERVAL_S) is None and not job.stop_signal:
            pass
        job.stop_if_signaled(STOP_GRACE_S)
        while job.continue_stopping():
            time.sleep(POLL_INTERVAL_S)
        exit_code = job.read_exit_code()
    if job.stop_signal:
        signal.raise_signal(job.stop_signal)
    assert exit_code is not None
    return exit_code


def _write_input(pipe: IO[bytes], content: bytes) -> None:
    with suppress(BrokenPipeError), pipe:
        pipe.write(content)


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
