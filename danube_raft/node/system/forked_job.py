"""Background jobs on a frozen copy of the state: writing or verifying a snapshot, or computing a digest.

A job is a generator (`JobSteps`) that advances one step at a time while the node keeps serving. A kv-server that runs
as a process forks a child, which sees the state as of the fork and runs all steps. A kv-server that runs as a thread or
in the simulator cannot fork, so it runs a few steps in each event-loop iteration.
"""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn, Protocol, TypeAlias

from danube_raft.config import NEVER
from danube_raft.errors import DiskFailed
from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import encode
from danube_raft.node.system.memory import prefer_as_oom_victim
from danube_raft.node.system.prctl import die_with_parent, set_process_name

JobSteps: TypeAlias = Generator[None, bytes, bytes]
"""A job on a frozen state. Before its first `yield` it captures the state that it needs. That `yield` evaluates to the
data passed to `send_input`, and each later `yield` ends a step. The generator returns its result or raises
DiskFailed."""
SnapshotEncoder: TypeAlias = Callable[[Machine], Iterator[bytes]]


class JobFailure(NamedTuple):
    """The outcome of a job that produced no result. `reason` is human-readable."""

    reason: str


Outcome: TypeAlias = bytes | JobFailure
ABANDONED = JobFailure("the result is no longer needed")


class BackgroundJob(Protocol):
    """A job in progress."""

    poll_interval_ms: int
    """The interval between calls to `poll`."""

    @property
    def pid(self) -> int:
        """The PID of the process that does the work; 0 if the job has no process of its own."""

    def send_input(self, data: bytes) -> None:
        """Supply the data that the work is waiting for."""

    def poll(self) -> Outcome | None:
        """Run a few steps, or check on the child. Returns None until the job has finished."""

    def kill(self) -> None:
        """Abort the job. It has ended only once `poll` returns an outcome: a child blocked on the disk dies late."""


StartJob: TypeAlias = Callable[[bytes, Callable[[SnapshotEncoder], JobSteps]], BackgroundJob]
"""Starts a job under a name of at most 15 bytes. The state may change as soon as the call returns."""


class JobRunner:
    """Runs one job at a time for its owner, which calls `tick` at `poll_at`.

    `get_timeout_ms` returns the time after which a job that starts now is aborted.
    """

    def __init__(self, start_job: StartJob, get_timeout_ms: Callable[[], int]) -> None:
        self.poll_at = NEVER
        self._start_job = start_job
        self._get_timeout_ms = get_timeout_ms
        self._timeout_ms = 0
        self._job: BackgroundJob | None = None
        self.started_at = 0
        self._abort_reason: JobFailure | None = None
        """Why the job was aborted."""
        self._on_done: Callable[[Outcome, int], None] = lambda _outcome, _now: None

    @property
    def is_busy(self) -> bool:
        """Whether a job is in progress. This includes an abandoned job that has not ended yet."""
        return self._job is not None

    @property
    def pid(self) -> int:
        """The child process; 0: there is none."""
        return 0 if self._job is None else self._job.pid

    def start(
        self,
        name: bytes,
        job_function: Callable[[SnapshotEncoder], JobSteps],
        on_done: Callable[[Outcome, int], None],
        now: int,
    ) -> None:
        """Start a job. When it ends, `on_done` is called with its outcome and the current time."""
        assert self._job is None, "one job at a time"
        self._timeout_ms = self._get_timeout_ms()
        self._job = self._start_job(name, job_function)
        self._on_done, self.started_at, self._abort_reason = on_done, now, None
        self.poll_at = now + self._job.poll_interval_ms

    def send_input(self, data: bytes) -> None:
        """Supply the data that the job is waiting for."""
        if self._job is not None:
            self._job.send_input(data)

    def abandon(self, now: int) -> None:
        """Abort the job, if there is one. Its outcome will be ABANDONED."""
        if self._job is not None:
            self._abort_reason = ABANDONED
            self._job.kill()
            self.poll_at = now

    def tick(self, now: int) -> None:
        """Check on the job if that is due."""
        if self._job is None or now < self.poll_at:
            return
        outcome, elapsed_ms = self._job.poll(), now - self.started_at
        if outcome is None and self._abort_reason is None and elapsed_ms >= self._timeout_ms:
            self._abort_reason = JobFailure(f"timed out after {elapsed_ms} ms")
            self._job.kill()
            outcome = self._job.poll()
        if outcome is None:
            self.poll_at = now + self._job.poll_interval_ms
            return
        self._job, self.poll_at = None, NEVER
        self._on_done(self._abort_reason or outcome, now)


JOB_STEPS_PER_LOOP_ITERATION = 4
"""Steps per event-loop iteration. A snapshot step encodes and writes up to 1 MiB, which takes about 5 ms."""
SLICE_PAUSE_MS = 1
"""Time between two slices, for everything else that the thread does."""


class SlicedJob:
    """A `BackgroundJob` that runs in slices in the owner's event loop, for threads and for virtual time.

    The owner blocks once, while the mutable part of the state is copied: about 0.5 s per million records.
    """

    pid = 0

    def __init__(
        self,
        name: bytes,  # noqa: ARG002 -- for a process
        job_function: Callable[[SnapshotEncoder], JobSteps],
        encode: SnapshotEncoder = encode,
        poll_interval_ms: int = SLICE_PAUSE_MS,
    ) -> None:
        self.poll_interval_ms = poll_interval_ms
        self._steps = job_function(encode)
        next(self._steps)
        self._input: bytes | None = None
        self._outcome: Outcome | None = None

    def send_input(self, data: bytes) -> None:
        self._input = data

    def poll(self) -> Outcome | None:
        if self._outcome is None and self._input is not None:
            try:
                for _ in range(JOB_STEPS_PER_LOOP_ITERATION):
                    self._steps.send(self._input)
            except StopIteration as stop:
                self._outcome = stop.value
            except DiskFailed as error:
                self._outcome = JobFailure(error.message)
        return self._outcome

    def kill(self) -> None:
        self._steps.close()
        self._outcome = self._outcome or ABANDONED


POLL_INTERVAL_MS = 100
NICENESS = 10
MAX_PIPE_MESSAGE_BYTES = 2048
"""The maximum size of a message between parent and child. It fits in the pipe buffer, so writing never blocks."""

_IGNORED_SIGNALS = (signal.SIGINT, signal.SIGPIPE)
"""A terminal sends SIGINT to all processes, and the supervisor handles it. An orphaned child exits without SIGPIPE."""
_SIGNALS_RESET_TO_DEFAULT = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP, signal.SIGUSR2)


class ForkedJob:
    """A `BackgroundJob` that runs in a forked child, on the state as of the fork.

    The parent pauses only for the fork itself. Rules for the child:

    - It closes all descriptors except the two pipes to its parent, because an inherited listener would keep the port
      busy after the parent's death. Descriptors 0 to 2 point to /dev/null, so that stray output cannot land in a file
      that the child opens.
    - It dies with its parent. The kernel sends it a signal, it checks its parent after each step, and the pipe on which
      it waits closes with the parent.
    - It runs no signal handlers. It does not collect garbage, because that would copy the memory pages of all objects.
      It runs at a lower priority, but not the lowest, at which it would never finish on a busy machine.
    - The OOM killer chooses it before its parent, because a failed job is only retried.
    - It uses none of its parent's sockets, threads, locks or loggers, and never returns into the parent's code: it
      always exits through `os._exit`.
    """

    poll_interval_ms = POLL_INTERVAL_MS

    def __init__(self, name: bytes, job_function: Callable[[SnapshotEncoder], JobSteps]) -> None:
        self.pid = 0
        self._outcome: Outcome | None = None
        self._was_aborted = False
        self._to_child_fd: int | None = None
        self._from_child_fd: int | None = None
        parent_pid = os.getpid()
        child_fds: list[int] = []
        # Block signals so that the child cannot run the node's signal handlers before it has reset them.
        previous_signal_mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            read_fd, self._to_child_fd = os.pipe()
            child_fds.append(read_fd)
            self._from_child_fd, write_fd = os.pipe()
            child_fds.append(write_fd)
            os.set_blocking(self._from_child_fd, False)
            pid = os.fork()
            if pid == 0:
                _child_main(name, job_function, parent_pid, read_fd, write_fd)
            self.pid = pid
        except OSError as error:
            self._outcome = JobFailure(f"cannot fork a child process: {error.strerror or error}")
            self._close_pipes()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_signal_mask)
            for fd in child_fds:
                os.close(fd)

    def send_input(self, data: bytes) -> None:
        """See BackgroundJob. `poll` detects a child that has died."""
        if self._to_child_fd is not None:
            with suppress(BrokenPipeError):
                os.write(self._to_child_fd, data)

    def poll(self) -> Outcome | None:
        if self._outcome is not None:
            return self._outcome
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        if pid == 0:
            return None
        assert self._from_child_fd is not None, "a running job has a pipe from its child"
        data = b""
        with suppress(BlockingIOError):
            data = os.read(self._from_child_fd, MAX_PIPE_MESSAGE_BYTES)
        self._close_pipes()
        self.pid = 0
        exit_code = os.waitstatus_to_exitcode(status)
        reason = data.decode(errors="replace") or self._describe_exit(exit_code)
        self._outcome = JobFailure(reason) if exit_code else data
        return self._outcome

    def kill(self) -> None:
        if self.pid:
            self._was_aborted = True
            os.kill(self.pid, signal.SIGKILL)

    def _describe_exit(self, exit_code: int) -> str:
        was_killed_externally = exit_code == -signal.SIGKILL and not self._was_aborted
        hint = " (SIGKILL), probably because the node is out of memory" if was_killed_externally else ""
        return f"the child process exited with status {exit_code}{hint}"

    def _close_pipes(self) -> None:
        for fd in (self._to_child_fd, self._from_child_fd):
            if fd is not None:
                os.close(fd)
        self._to_child_fd = self._from_child_fd = None


def _describe_error(error: BaseException) -> str:
    if isinstance(error, MemoryError):
        return "the child process ran out of memory"
    return error.message if isinstance(error, DiskFailed) else repr(error)


def _child_main(
    name: bytes, job_function: Callable[[SnapshotEncoder], JobSteps], parent_pid: int, read_fd: int, write_fd: int
) -> NoReturn:
    """The main function of the forked child."""
    exit_code = 1
    try:
        try:
            _prepare_child(name, parent_pid, (read_fd, write_fd))
            os.write(write_fd, _run_steps(job_function, parent_pid, read_fd))
            exit_code = 0
        finally:
            error = sys.exception()
            if error is not None:
                os.write(write_fd, _describe_error(error).encode(errors="replace")[:MAX_PIPE_MESSAGE_BYTES])
    finally:
        os._exit(exit_code)


def _run_steps(job_function: Callable[[SnapshotEncoder], JobSteps], parent_pid: int, read_fd: int) -> bytes:
    steps = job_function(encode)
    next(steps)
    data = os.read(read_fd, MAX_PIPE_MESSAGE_BYTES)
    try:
        # An empty read means that the parent has died.
        while data and os.getppid() == parent_pid:
            steps.send(data)
    except StopIteration as stop:
        return bytes(stop.value)
    os._exit(1)


def _prepare_child(name: bytes, parent_pid: int, pipes: tuple[int, int]) -> None:
    gc.disable()
    die_with_parent(parent_pid)
    set_process_name(name)
    signal.set_wakeup_fd(-1)
    faulthandler.disable()
    for signum in _SIGNALS_RESET_TO_DEFAULT:
        signal.signal(signum, signal.SIG_DFL)
    for signum in _IGNORED_SIGNALS:
        signal.signal(signum, signal.SIG_IGN)
    _close_other_descriptors(pipes)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.nice(NICENESS)
    prefer_as_oom_victim()


def _close_other_descriptors(pipes: tuple[int, int]) -> None:
    assert min(pipes) > 2, "the standard streams must be open"
    for path in list(Path("/proc/self/fd").iterdir()):
        if int(path.name) not in pipes:
            # The descriptor of the listing itself is closed already.
            with suppress(OSError):
                os.close(int(path.name))
    for fd in range(3):
        assert os.open(os.devnull, os.O_RDWR) == fd, "`open` returns the lowest free descriptor"
