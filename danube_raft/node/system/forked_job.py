"""Background jobs on a frozen copy of the state: writing or verifying a snapshot, or computing a digest.

The work is a generator that advances one step at a time while the node keeps serving. A kv-server that runs as a
process forks a child, which sees the state as of the fork and runs all steps. A kv-server that runs as a thread or in
the simulator cannot fork, so it runs a few steps in each event-loop iteration.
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
from danube_raft.node.system.prctl import die_with_parent, set_name

Work: TypeAlias = Generator[None, bytes, bytes]
"""Work on a frozen state. Before its first `yield` it captures the state that it needs. That `yield` evaluates to the
data passed to `give`, and each later `yield` ends a step. The generator returns its result or raises DiskFailed."""
Encode: TypeAlias = Callable[[Machine], Iterator[bytes]]


class Failed(NamedTuple):
    """The outcome of a job that produced no result. `reason` is human-readable."""

    reason: str


Outcome: TypeAlias = bytes | Failed
ABANDONED = Failed("the result is no longer needed")


class BackgroundJob(Protocol):
    """A job in progress."""

    pause_ms: int
    """The interval between calls to `poll`."""

    @property
    def pid(self) -> int:
        """The PID of the process that does the work; 0 if the job has no process of its own."""

    def give(self, data: bytes) -> None:
        """Supply the data that the work is waiting for."""

    def poll(self) -> Outcome | None:
        """Run a few steps, or check on the child. Returns None until the job has finished."""

    def kill(self) -> None:
        """Abort the job. It has ended only once `poll` returns an outcome: a child blocked on the disk dies late."""


Begin: TypeAlias = Callable[[bytes, Callable[[Encode], Work]], BackgroundJob]
"""Starts a job under a name of at most 15 bytes. The state may change as soon as the call returns."""


class Worker:
    """Runs one job at a time for its owner, which calls `turn` at `poll_at`. Aborts a job that exceeds `max_ms`."""

    def __init__(self, begin: Begin, max_ms: int) -> None:
        self.poll_at = NEVER
        self._begin = begin
        self._max_ms = max_ms
        self._job: BackgroundJob | None = None
        self.began_at = 0
        self._verdict: Failed | None = None
        """Why the job was aborted."""
        self._done: Callable[[Outcome, int], None] = lambda _outcome, _now: None

    @property
    def busy(self) -> bool:
        """Whether a job is in progress. This includes an abandoned job that has not ended yet."""
        return self._job is not None

    @property
    def pid(self) -> int:
        """The child process; 0: there is none."""
        return 0 if self._job is None else self._job.pid

    def start(
        self, name: bytes, work: Callable[[Encode], Work], done: Callable[[Outcome, int], None], now: int
    ) -> None:
        """Start a job. When it ends, `done` is called with its outcome and the current time."""
        assert self._job is None, "one job at a time"
        self._job = self._begin(name, work)
        self._done, self.began_at, self._verdict = done, now, None
        self.poll_at = now + self._job.pause_ms

    def give(self, data: bytes) -> None:
        """Supply the data that the job is waiting for."""
        if self._job is not None:
            self._job.give(data)

    def abandon(self, now: int) -> None:
        """Abort the job, if there is one. Its outcome will be ABANDONED."""
        if self._job is not None:
            self._verdict = ABANDONED
            self._job.kill()
            self.poll_at = now

    def turn(self, now: int) -> None:
        """Check on the job if that is due."""
        if self._job is None or now < self.poll_at:
            return
        outcome, took_ms = self._job.poll(), now - self.began_at
        if outcome is None and self._verdict is None and took_ms >= self._max_ms:
            self._verdict = Failed(f"timed out after {took_ms} ms")
            self._job.kill()
            outcome = self._job.poll()
        if outcome is None:
            self.poll_at = now + self._job.pause_ms
            return
        self._job, self.poll_at = None, NEVER
        self._done(self._verdict or outcome, now)


SLICE_STEPS = 4
"""Steps per event-loop iteration. A snapshot step encodes and writes up to 1 MiB, which takes about 5 ms."""
SLICE_PAUSE_MS = 1
"""Time between two slices, for everything else that the thread does."""


class Sliced:
    """A `BackgroundJob` that runs in slices in the owner's event loop, for threads and for virtual time.

    The owner blocks once, while the mutable part of the state is copied: about 0.5 s per million records.
    """

    pid = 0

    def __init__(
        self,
        name: bytes,  # noqa: ARG002 -- for a process
        work: Callable[[Encode], Work],
        encode: Encode = encode,
        pause_ms: int = SLICE_PAUSE_MS,
    ) -> None:
        self.pause_ms = pause_ms
        self._work = work(encode)
        next(self._work)
        self._given: bytes | None = None
        self._outcome: Outcome | None = None

    def give(self, data: bytes) -> None:
        self._given = data

    def poll(self) -> Outcome | None:
        if self._outcome is None and self._given is not None:
            try:
                for _ in range(SLICE_STEPS):
                    self._work.send(self._given)
            except StopIteration as end:
                self._outcome = end.value
            except DiskFailed as error:
                self._outcome = Failed(error.message)
        return self._outcome

    def kill(self) -> None:
        self._work.close()
        self._outcome = self._outcome or ABANDONED


POLL_MS = 100
NICE = 10
MESSAGE_MAX_BYTES = 2048
"""The maximum size of a message between parent and child. It fits in the pipe buffer, so writing never blocks."""

_IGNORED = (signal.SIGINT, signal.SIGPIPE)
"""A terminal sends SIGINT to all processes, and the supervisor handles it. An orphaned child exits without SIGPIPE."""
_DEFAULT = (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP, signal.SIGUSR2)


class Forked:
    """A `BackgroundJob` that runs in a forked child, on the state as of the fork.

    The parent pauses only for the fork itself. Rules for the child:

    - It closes all descriptors except the two pipes to its parent, because an inherited listener would keep the port
      busy after the parent's death. Descriptors 0 to 2 point to /dev/null, so that stray output cannot land in a file
      that the child opens.
    - It dies with its parent. The kernel sends it a signal, it checks its parent after each step, and the pipe on which
      it waits closes with the parent.
    - It runs no signal handlers. It does not collect garbage, because that would copy the memory pages of all objects.
      It runs at a lower priority, but not the lowest, at which it would never finish on a busy machine.
    - It uses none of its parent's sockets, threads, locks or loggers, and never returns into the parent's code: it
      always exits through `os._exit`.
    """

    pause_ms = POLL_MS

    def __init__(self, name: bytes, work: Callable[[Encode], Work]) -> None:
        self.pid = 0
        self._outcome: Outcome | None = None
        self._to_child: int | None = None
        self._from_child: int | None = None
        parent = os.getpid()
        of_child: list[int] = []
        # Block signals so that the child cannot run the node's signal handlers before it has reset them.
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            readable, self._to_child = os.pipe()
            of_child.append(readable)
            self._from_child, writable = os.pipe()
            of_child.append(writable)
            os.set_blocking(self._from_child, False)
            pid = os.fork()
            if pid == 0:
                _live(name, work, parent, readable, writable)
            self.pid = pid
        except OSError as error:
            self._outcome = Failed(f"cannot fork a child process: {error.strerror or error}")
            self._close()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
            for number in of_child:
                os.close(number)

    def give(self, data: bytes) -> None:
        """See BackgroundJob. `poll` detects a child that has died."""
        if self._to_child is not None:
            with suppress(BrokenPipeError):
                os.write(self._to_child, data)

    def poll(self) -> Outcome | None:
        if self._outcome is not None:
            return self._outcome
        pid, status = os.waitpid(self.pid, os.WNOHANG)
        if pid == 0:
            return None
        assert self._from_child is not None, "there was a child"
        data = b""
        with suppress(BlockingIOError):
            data = os.read(self._from_child, MESSAGE_MAX_BYTES)
        self._close()
        self.pid = 0
        code = os.waitstatus_to_exitcode(status)
        reason = data.decode(errors="replace") or f"the child process exited with status {code}"
        self._outcome = Failed(reason) if code else data
        return self._outcome

    def kill(self) -> None:
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)

    def _close(self) -> None:
        for number in (self._to_child, self._from_child):
            if number is not None:
                os.close(number)
        self._to_child = self._from_child = None


def _live(name: bytes, work: Callable[[Encode], Work], parent: int, readable: int, writable: int) -> NoReturn:
    """The main function of the forked child."""
    code = 1
    try:
        try:
            _prepare(name, parent, (readable, writable))
            os.write(writable, _do(work, parent, readable))
            code = 0
        finally:
            error = sys.exception()
            if error is not None:
                reason = error.message if isinstance(error, DiskFailed) else repr(error)
                os.write(writable, reason.encode(errors="replace")[:MESSAGE_MAX_BYTES])
    finally:
        os._exit(code)


def _do(work: Callable[[Encode], Work], parent: int, readable: int) -> bytes:
    steps = work(encode)
    next(steps)
    given = os.read(readable, MESSAGE_MAX_BYTES)
    try:
        # An empty read means that the parent has died.
        while given and os.getppid() == parent:
            steps.send(given)
    except StopIteration as end:
        return bytes(end.value)
    os._exit(1)


def _prepare(name: bytes, parent: int, pipes: tuple[int, int]) -> None:
    gc.disable()
    die_with_parent(parent)
    set_name(name)
    signal.set_wakeup_fd(-1)
    faulthandler.disable()
    for number in _DEFAULT:
        signal.signal(number, signal.SIG_DFL)
    for number in _IGNORED:
        signal.signal(number, signal.SIG_IGN)
    _close_all_but(pipes)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.nice(NICE)


def _close_all_but(pipes: tuple[int, int]) -> None:
    assert min(pipes) > 2, "the node has its first three descriptors"
    for path in list(Path("/proc/self/fd").iterdir()):
        if int(path.name) not in pipes:
            # The descriptor of the listing itself is closed already.
            with suppress(OSError):
                os.close(int(path.name))
    for number in range(3):
        assert os.open(os.devnull, os.O_RDWR) == number, "the lowest free descriptor"
