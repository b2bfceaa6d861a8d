"""Runs the shell command of `watch --exec` for one event after another.

    watch ── guard ── launcher ── /bin/sh

Forking a guard costs far more than a short command, so events share one job. The job's command is the launcher,
which starts each shell in the owner's process group, as the guard cannot from its own session. A shell that leaves
processes behind finishes the job, so that they do not count as processes of a later event.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import threading
import time
from contextlib import ExitStack, suppress
from functools import partial

from ..output import warn
from .job import DAEMONIZE_S, SENDER_DIED, STOP_GRACE_S, Job, blocking_stop_signals, read_report
from .job_guard import POLL_INTERVAL_S, REPORT, close_files
from .job_tree import STOP_SIGNALS, omit_ignored

DAEMON_POLL_INTERVAL_S = 0.1
CANNOT_EXECUTE = 126
"""The exit code of a shell for a command that cannot be started."""
SIGNAL_REPORT = 256
"""The launcher reports a signal that it has received as this number plus the signal's."""


class ShellRunner(ExitStack):
    """Runs a shell command repeatedly. Use it in the main thread, in a `with` block."""

    _job: Job | None = None

    def run(self, command: str, variables: dict[str, str], stdin: bytes) -> int:
        """Return the command's exit code. A stop signal affects the caller once the job has stopped."""
        with ExitStack() as handlers:
            with blocking_stop_signals() as signal_mask:
                job = self._job
                if job is None or job.read_exit_code() is not None:
                    job = self._start_job(signal_mask)
                job.forward_signals(handlers)
                self._request_shell(command, variables, stdin)
                self._read_report(job, None)  # the shell now runs, so it cannot miss a forwarded signal
            job.forward_early_signal()

            while (exit_code := self._read_report(job, DAEMON_POLL_INTERVAL_S)) is None:
                job.release_daemons()
                job.stop_if_signaled(STOP_GRACE_S)
                job.continue_stopping()

            if job.stop_signal and exit_code >= 0:
                time.sleep(0 if exit_code else DAEMONIZE_S)
                job.release_daemons(has_exited=True)
            if job.stop_signal or exit_code == SENDER_DIED or job.has_orphans():
                self.close()
        if job.stop_signal:
            job.warn_about_stopped_processes(exit_code)
            signal.raise_signal(job.stop_signal)
        return -signal.SIGKILL if exit_code == SENDER_DIED else exit_code

    def _start_job(self, signal_mask: set[int]) -> Job:
        self.close()
        self._socket, launcher_socket = socket.socketpair()
        self.enter_context(self._socket)
        with launcher_socket:
            launcher = partial(_launch_shells, launcher_socket)
            self._job = self.enter_context(Job(["/bin/sh"], os.environ, signal_mask, launcher=launcher))
        self.callback(self._finish_job, self._job)
        return self._job

    def _request_shell(self, command: str, variables: dict[str, str], stdin: bytes) -> None:
        reader, writer = os.pipe()
        with suppress(ConnectionError):
            socket.send_fds(self._socket, [b"\0"], [reader])
            self._socket.sendall(json.dumps([command, variables]).encode() + b"\n")
        os.close(reader)
        if len(stdin) <= select.PIPE_BUF:
            _write_input(writer, stdin)
        else:
            threading.Thread(target=_write_input, args=(writer, stdin), daemon=True).start()

    def _read_report(self, job: Job, timeout_s: float | None) -> int | None:
        while (report := read_report(self._socket, timeout_s)) and report > SIGNAL_REPORT:
            # A signal to the whole group has reached this process already.
            if report - SIGNAL_REPORT != job.stop_signal:
                signal.raise_signal(report - SIGNAL_REPORT)
        return report

    def _finish_job(self, job: Job) -> None:
        """Let the launcher exit after its shell. Stop the job if the owner was signaled or the launcher has failed."""
        self._job = None
        self._socket.close()
        if not job.stop_signal and job.read_exit_code(STOP_GRACE_S) != 0:
            job.kill()
        job.stop_if_signaled(STOP_GRACE_S)
        while job.continue_stopping():
            time.sleep(POLL_INTERVAL_S)


def _write_input(fd: int, content: bytes) -> None:
    with suppress(BrokenPipeError), os.fdopen(fd, "wb") as pipe:
        pipe.write(content)


def _launch_shells(owner: socket.socket) -> None:
    """The launcher: start a shell for each request, and report its start and then its exit code."""
    has_shell = False

    def relay_signal(signal_number: int, _frame: object) -> None:
        if has_shell:
            owner.sendall(REPORT.pack(SIGNAL_REPORT + signal_number))

    for signal_number in omit_ignored(STOP_SIGNALS):
        signal.signal(signal_number, relay_signal)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    inherited_fds = close_files(lambda fd: fd == owner.fileno() or os.get_inheritable(fd)) - {owner.fileno(), 0}

    with suppress(ConnectionError), owner.makefile("rb") as requests:
        while fds := socket.recv_fds(owner, bufsize=1, maxfds=1)[1]:
            command, variables = json.loads(requests.readline())
            os.environ.update(variables)

            has_shell = True
            try:
                shell = subprocess.Popen(command, shell=True, stdin=fds[0], pass_fds=inherited_fds)  # noqa: S602 -- the user's own command
            except OSError as error:
                warn(f"cannot start the command: {error}")
                shell = None
            os.close(fds[0])
            owner.sendall(REPORT.pack(0))

            exit_code = shell.wait() if shell else CANNOT_EXECUTE
            has_shell = False
            owner.sendall(REPORT.pack(exit_code))
