"""The guard: the process between a job's command and its owner, which is `lock`, `elect` or `watch`.

    owner ─┬─ guard ─┬─ command ── ...
           │         └─ orphans of the job
           └─ witness

- The guard adopts orphans (Linux only), so its descendants are the job and its daemons (`job_tree.py`).
- It reports the command's process ID and exit code to the owner, and exits when it has no descendants.
- It kills the job when the owner dies, or when the lease expires because the owner is suspended.
- It has its own session, so a signal to the owner's process group neither kills nor suspends it.
- The command stays in the owner's process group, so the terminal treats it as a direct child of the owner.

The *witness* is an idle `cat` in the owner's process group, with its stop signals blocked. A signal to the whole group
therefore stays pending in it, where /proc shows it. Nothing else tells the guard, which has left that group, that such
a signal has orphaned the job's workers, and that they are no daemons. The witness lives until its input pipe closes.
The guard holds that pipe too, so it can still ask the witness after the owner has died.

`Guard` forks the owner, because a new interpreter would delay each job. The guard forks the command before it leaves
the owner's session, because no process can return to a session. Neither fork may use the owner's threads or locks.
"""

from __future__ import annotations

import gc
import math
import os
import select
import signal
import struct
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from io import FileIO
from mmap import mmap
from typing import NamedTuple

from danube_raft.node.system import prctl

from .job_tree import (
    STOP_SIGNALS,
    find_daemon_sessions,
    find_job,
    find_old_sessions,
    is_undisturbed,
    list_children,
    omit_ignored,
    send_signal,
)

POLL_INTERVAL_S = 0.02
"""Interval at which terminating processes are polled."""
MAX_POLL_TIMEOUT_S = 3_600
UPDATE = struct.Struct("diI")
"""From the owner: the `time.monotonic()` at which to kill the job, the witness's process ID (0 once the job has
been signaled), and the size of the daemons' session IDs."""
POLL_TIME = struct.Struct("d")
"""The `time.monotonic()` of the owner's last poll. It is in shared memory, so that a poll does not wake the guard."""
REPORT = struct.Struct("i")
"""To the owner: a process ID, an exit code or an error number."""


class Command(NamedTuple):
    """What the guard starts."""

    arguments: Sequence[str]
    env: Mapping[str, str]
    signal_mask: Iterable[int]
    launcher: Callable[[], None] | None
    """If set, this function runs instead of `arguments`."""


class OwnerLink(NamedTuple):
    """What the guard shares with the owner."""

    pid: int
    socket_fd: int
    witness_fd: int
    poll_time: mmap


class Guard:
    """The owner's handle on the guard. The caller has blocked `STOP_SIGNALS`."""

    def __init__(self, command: Command, owner: OwnerLink) -> None:
        """Start the guard and the command. Raises OSError if the command cannot be executed."""
        self._exit_code: int | None = None
        # The pipe closes when the command is executed, and carries the error number if that fails.
        error_reader, error_writer = os.pipe()
        with FileIO(error_reader) as errors:
            with FileIO(error_writer, "w"):
                self.pid = _fork(partial(_run_guard, command, owner, error_writer))
            report = errors.readall()
        if report:
            self.wait()
            (error_number,) = REPORT.unpack(report)
            raise OSError(error_number, os.strerror(error_number), command.arguments[0])

    def poll(self) -> int | None:
        """Return the guard's exit code, or None while it runs."""
        return self._reap(os.WNOHANG)

    def wait(self) -> None:
        self._reap(0)

    def kill(self) -> None:
        if self.poll() is None:
            send_signal([self.pid], signal.SIGKILL)

    def _reap(self, options: int) -> int | None:
        if self._exit_code is None:
            try:
                pid, status = os.waitpid(self.pid, options)
            except ChildProcessError:  # the owner ignores SIGCHLD
                pid, status = self.pid, 0
            if pid:
                self._exit_code = os.waitstatus_to_exitcode(status)
        return self._exit_code


def _fork(run: Callable[[], None]) -> int:
    """Call `run` in a child, which never returns to the caller's code. Returns the child's process ID."""
    if pid := os.fork():
        return pid
    try:
        run()
        os._exit(0)
    finally:
        os._exit(1)


@contextmanager
def _reporting_start_error(error_fd: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        os.write(error_fd, REPORT.pack(error.errno))
        raise


def _run_guard(command: Command, owner: OwnerLink, error_fd: int) -> None:
    gc.disable()
    signal.set_wakeup_fd(-1)
    owner_session = os.getsid(0)

    with ExitStack() as stack:
        with suppress(OSError):
            stack.enter_context(prctl.adopting_orphans())
        with _reporting_start_error(error_fd):
            detach_pipe = os.pipe()
            command_pid = _fork(partial(_run_command, command, os.getpid(), detach_pipe, error_fd))
        _detach(owner.pid, {owner.socket_fd, owner.witness_fd})
        _report(owner.socket_fd, command_pid)
        _guard_job(command_pid, owner.socket_fd, owner_session, owner.poll_time, bool(command.launcher))


def _run_command(command: Command, guard_pid: int, detach_pipe: tuple[int, int], error_fd: int) -> None:
    prctl.die_with_parent(guard_pid)
    # The pipe closes when the guard has detached. Until then, a command that signals its group would hit the guard.
    reader, writer = detach_pipe
    os.close(writer)
    os.read(reader, 1)

    # Python itself ignores the last two.
    for signal_number in (*omit_ignored(STOP_SIGNALS), signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signal_number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, command.signal_mask)

    if command.launcher:
        os.close(error_fd)
        _set_name("dr-job-launcher")
        command.launcher()
    else:
        # A process can inherit a variable without a name, which Python refuses to pass on.
        env = {name: value for name, value in command.env.items() if name}
        with _reporting_start_error(error_fd):
            os.execvpe(command.arguments[0], list(command.arguments), env)  # noqa: S606 -- the user's command


def _set_name(name: str) -> None:
    prctl.set_process_name(name.encode())
    prctl.set_command_line([name])


def _detach(owner_pid: int, kept_fds: set[int]) -> None:
    """Give up the session, name, signal handlers and files of the owner."""

    def relay_signal(signal_number: int, _frame: object) -> None:
        # A command that runs `kill $PPID` addresses the owner.
        if os.getppid() == owner_pid:
            with suppress(ProcessLookupError):
                os.kill(owner_pid, signal_number)

    os.setsid()
    _set_name("dr-job-guard")
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    for signal_number in STOP_SIGNALS:
        signal.signal(signal_number, relay_signal)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    close_files(lambda fd: fd in kept_fds)


def close_files(should_keep: Callable[[int], bool]) -> set[int]:
    """Close the file descriptors of this process, and return those that were kept."""
    kept_fds = set()
    for fd in map(int, os.listdir("/dev/fd")):  # noqa: PTH208 -- the names are numbers
        with suppress(OSError):
            if should_keep(fd):
                kept_fds.add(fd)
            else:
                os.close(fd)
    return kept_fds


def _guard_job(command_pid: int, owner_fd: int, owner_session: int, poll_time: mmap, is_launcher: bool) -> None:
    """Return when all processes of the job have exited."""
    wakeup_reader, wakeup_writer = os.pipe()
    os.set_blocking(wakeup_writer, False)
    signal.set_wakeup_fd(wakeup_writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    poller = select.poll()
    poller.register(wakeup_reader, select.POLLIN)
    poller.register(owner_fd, select.POLLIN)

    kill_at = math.inf
    witness_pid = 0
    daemon_sessions: set[int] = set()
    while _reap_children(command_pid, owner_fd):
        timeout_s = min(max(kill_at - time.monotonic(), POLL_INTERVAL_S), MAX_POLL_TIMEOUT_S)
        ready_fds = dict(poller.poll(1_000 * timeout_s))
        if wakeup_reader in ready_fds:
            os.read(wakeup_reader, select.PIPE_BUF)
        if owner_fd in ready_fds:
            try:
                kill_at, witness_pid, size = UPDATE.unpack(os.read(owner_fd, UPDATE.size))
                daemon_sessions = set(map(int, os.read(owner_fd, size).split()))
            except (ConnectionError, struct.error):  # the owner has died
                kill_at = 0
                poller.unregister(owner_fd)
        elif time.monotonic() >= kill_at:
            sessions = find_daemon_sessions(os.getpid(), {owner_session, command_pid, -1}, daemon_sessions)
            sessions -= find_old_sessions(os.getpid(), *POLL_TIME.unpack(poll_time)) - daemon_sessions
            if is_undisturbed(witness_pid) and is_undisturbed(command_pid, is_launcher):
                daemon_sessions = sessions
            witness_pid = 0

            # A process can fork between the listing and the signal, so this repeats.
            job = find_job(list_children(os.getpid()), daemon_sessions)
            if not job:
                return
            send_signal(job, signal.SIGKILL)


def _reap_children(command_pid: int, owner_fd: int) -> bool:
    """Reap the children that have exited, and report the command's exit code. Returns whether any child remains."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return False
        if not pid:
            return True
        if pid == command_pid:
            _report(owner_fd, os.waitstatus_to_exitcode(status))


def _report(owner_fd: int, number: int) -> None:
    with suppress(ConnectionError):
        os.write(owner_fd, REPORT.pack(number))
