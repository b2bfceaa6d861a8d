"""The part of a background job that may block: hashing, writing, reading and fsync.

That part is a generator (`JobSteps`), which receives the job's data one chunk at a time. A node runs it in a thread, so
that a hung disk does not stop the kv-server. The simulator runs the same generator in the event loop, because virtual
time has no threads. The generator never touches the state machine.
"""

from __future__ import annotations

import threading
from _queue import SimpleQueue  # gevent's replacement in `queue` fails between threads
from collections.abc import Generator
from typing import Final, NamedTuple, TypeAlias

from danube_raft.errors import DiskFailed

JobSteps: TypeAlias = Generator[None, bytes, bytes]
"""Each `yield` evaluates to the next chunk, and to `END_OF_INPUT` after the last one. The generator must not block
before its first `yield`. It returns its result or raises DiskFailed, and is closed if the job is aborted."""
END_OF_INPUT: Final = b""
MAX_QUEUED_CHUNKS = 8
STEPS_PER_POLL = 4


class JobFailure(NamedTuple):
    """The outcome of a job that produced no result. `reason` is human-readable."""

    reason: str


Outcome: TypeAlias = bytes | JobFailure
ABANDONED = JobFailure("the result is no longer needed")
OUT_OF_MEMORY = JobFailure("the kv-server ran out of memory")


class Worker:
    """Runs a job's generator in the calling thread, a few steps in each call of `poll`."""

    def __init__(self, steps: JobSteps) -> None:
        next(steps)
        self._steps = steps
        self._chunks: SimpleQueue[bytes | None] = SimpleQueue()
        """None only wakes an aborted worker. It differs from `END_OF_INPUT`, which would complete a partial file."""
        self._has_input_ended = False
        self._is_aborted = False
        self._outcome: Outcome | None = None

    @property
    def is_full(self) -> bool:
        """Whether `put` has to wait."""
        return self._chunks.qsize() >= MAX_QUEUED_CHUNKS

    def put(self, chunk: bytes) -> None:
        """Queue the next chunk, or `END_OF_INPUT`."""
        self._chunks.put(chunk)

    def abort(self) -> None:
        """Close the generator after its current step. It has ended only once `poll` returns an outcome."""
        self._is_aborted = True
        self._chunks.put(None)

    def poll(self) -> Outcome | None:
        """Return None until the generator has ended. Never waits for input."""
        for _ in range(STEPS_PER_POLL):
            if self._outcome is None and (self._has_input_ended or not self._chunks.empty()):
                self._run_step()
        return self._outcome

    def join(self) -> None:
        """Wait until an aborted generator has ended."""
        self.poll()

    def _run_step(self) -> None:
        chunk = END_OF_INPUT if self._has_input_ended else self._chunks.get()
        self._has_input_ended = chunk == END_OF_INPUT
        try:
            if chunk is None or self._is_aborted:
                self._steps.close()
                self._outcome = ABANDONED
            else:
                self._steps.send(chunk)
        except StopIteration as stop:
            self._outcome = stop.value
        except DiskFailed as error:
            self._outcome = JobFailure(error.message)
        except MemoryError:
            self._outcome = OUT_OF_MEMORY


class ThreadWorker(Worker):
    """Runs a job's generator in a thread of its own. Hashing and file I/O release the GIL."""

    def __init__(self, steps: JobSteps) -> None:
        super().__init__(steps)
        self._bug: Exception | None = None
        self._thread = threading.Thread(target=self._run, name="danube-raft-job", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            self._outcome = JobFailure(f"cannot start a thread: {error}")

    def poll(self) -> Outcome | None:
        if self._bug is not None:
            raise self._bug
        return self._outcome

    def join(self) -> None:
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        try:
            while self._outcome is None:
                self._run_step()
        except Exception as error:  # noqa: BLE001 -- `poll` raises it
            self._bug = error
