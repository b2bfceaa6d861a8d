"""Background jobs: writing a snapshot, computing a digest, and verifying a snapshot file.

    event loop:  frozen state --slices--> chunks --bounded queue-->  worker:  hash, write, fsync

- A job freezes the state when it is created, which copies almost nothing (`kv/snapshot.py`).
- One job runs at a time, and the others wait with their frozen states. A job that waits for its first input, or whose
  worker is stuck after an abort, holds up no other job.
- A slice lasts half as long as the time since the previous slice, and at least one step. While the node has other work,
  a pause of the same length follows. A job therefore takes at most half of a busy event loop, and still gets a third of
  a saturated one if its iterations take less than twice `MAX_SLICE_MS`. An idle node only polls between slices.
- A job is aborted `snapshot_max_ms` after it was created. That releases its frozen state at once, even on a hung disk.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TypeAlias

from danube_raft.config import NEVER
from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import SLICE_ITEMS, FrozenState
from danube_raft.node.histogram import Stopwatch
from danube_raft.node.kv_server.background.job_worker import (
    ABANDONED,
    END_OF_INPUT,
    OUT_OF_MEMORY,
    JobFailure,
    JobSteps,
    Outcome,
    Worker,
)
from danube_raft.node.kv_server.background.memory import MIN_SHRINK_BYTES_FOR_RELEASE
from danube_raft.node.kv_server.service import Replica, Service, Stage
from danube_raft.node.system.allocator import trim_heap

MAX_SLICE_MS = 25
MIN_PAUSE_MS = 1
MAX_WORKER_POLL_INTERVAL_MS = 100
"""While a job waits for its worker, the poll interval grows to this value."""
_NS_PER_MS = 1_000_000

log = logging.getLogger("danube_raft.kv_server")


class Job:
    """Feeds the encoding of `machine`, as of now, to `steps`. Without a machine, `steps` receives no chunks."""

    def __init__(
        self,
        steps: JobSteps,
        machine: Machine | None,
        start_worker: Callable[[JobSteps], Worker] = Worker,
        slice_items: int = SLICE_ITEMS,
        min_pause_ms: int = MIN_PAUSE_MS,
    ) -> None:
        self.min_pause_ms = min_pause_ms
        """The pause between slices on an idle node. Virtual time needs one, because no time passes in a slice."""
        self.worker = start_worker(steps)
        self.abort_reason: JobFailure | None = None
        self._state = None if machine is None else FrozenState(machine, slice_items)
        self._has_more_input = True
        self.has_pinned_much = False
        """Whether the job has freed enough versions for a trim of the heap to be worthwhile."""

    @property
    def pinned_bytes(self) -> int:
        """See `FrozenState.pinned_bytes`."""
        return 0 if self._state is None else self._state.pinned_bytes

    def step(self) -> bool:
        """Do a few milliseconds of work. Returns False if the job has to wait for its worker."""
        if not self._has_more_input or self.worker.is_full:
            return False
        try:
            chunk = None if self._state is None else next(self._state, None)
        except MemoryError:
            self.abort(OUT_OF_MEMORY)
            return False
        if chunk is None:
            self.worker.put(END_OF_INPUT)
            self.release_state()
        elif chunk:
            self.worker.put(chunk)
        return True

    def abort(self, reason: JobFailure) -> None:
        """Stop the job. It has ended only once its worker has an outcome."""
        self.abort_reason = reason
        self.worker.abort()
        self.release_state()

    def release_state(self) -> None:
        """Drop the frozen state, and feed the worker no more."""
        if self._state is not None:
            self.has_pinned_much = self._state.dropped_bytes >= MIN_SHRINK_BYTES_FOR_RELEASE
            self._state.close()
        self._state = None
        self._has_more_input = False


CreateJob: TypeAlias = Callable[[JobSteps, Machine | None], Job]
OnJobDone: TypeAlias = Callable[[Outcome, int], None]


class JobService(Service):
    """Runs the node's background jobs. `pid` identifies this process in the status."""

    stage = Stage.PREPARE

    def __init__(self, replica: Replica, create_job: CreateJob, stopwatch: Stopwatch, pid: int) -> None:
        self.pid = pid
        self._replica = replica
        self._create_job = create_job
        self._stopwatch = stopwatch
        self._jobs: dict[Job, tuple[OnJobDone, int, int]] = {}
        """Each job that has not ended, with its callback, the time of its creation and its timeout."""
        self._run_queue: list[Job] = []
        self._next_slice_at = 0
        self._last_step_at = 0
        self._slice_ended_ns = 0
        self._activity_at_last_slice = 0

    @property
    def pinned_bytes(self) -> int:
        """An upper bound of the memory that the jobs hold beyond the state, in the units of the state's size."""
        return sum(job.pinned_bytes for job in self._jobs)

    def create(self, steps: JobSteps, machine: Machine | None, on_done: OnJobDone, now: int) -> Job:
        """Create a job, which waits for `enqueue`. When it ends, `on_done` gets its outcome and the current time."""
        job = self._create_job(steps, machine)
        timeout_ms = self._replica.config.snapshot_timeout_ms(self._replica.machine.state_bytes)
        self._jobs[job] = on_done, now, timeout_ms
        self.wake(now + timeout_ms)
        return job

    def enqueue(self, job: Job, now: int, first_input: bytes = b"") -> None:
        """Run a job after the other enqueued jobs. Its generator receives any `first_input` before the state."""
        if job.abort_reason is not None or job in self._run_queue:
            return
        if first_input:
            job.worker.put(first_input)
        if not self._run_queue:
            self._next_slice_at = now + job.min_pause_ms
            self._last_step_at = now
            self._slice_ended_ns = self._stopwatch()
        self._run_queue.append(job)
        self.wake(self._next_slice_at)

    def abandon(self, job: Job | None) -> None:
        """Abort a job, if there is one. Its outcome will be ABANDONED."""
        if job is not None:
            job.abort(ABANDONED)
            self.wake()

    def discarding_state(self) -> None:
        for job in self._jobs:
            self.abandon(job)

    def tick(self, now: int) -> None:
        """Run a slice if it is due, and finish the jobs that have ended."""
        for job, (_, created_at, timeout_ms) in self._jobs.items():
            if job.abort_reason is None and now >= created_at + timeout_ms:
                log.warning("aborting a background job after %d ms: check the disk and the load", now - created_at)
                job.abort(JobFailure(f"timed out after {now - created_at} ms"))

        if self._run_queue and now >= self._next_slice_at:
            self._run_slice(self._run_queue[0], now)

        for job in [job for job in self._jobs if job.abort_reason is not None]:
            if job in self._run_queue:
                self._run_queue.remove(job)
            self._finish_if_ended(job, now)

        for job, (_, created_at, timeout_ms) in self._jobs.items():
            if job.abort_reason is None:
                self.wake(created_at + timeout_ms)
            else:
                self.wake(now + MAX_WORKER_POLL_INTERVAL_MS)
        self.wake(self._next_slice_at if self._run_queue else NEVER)

    def _run_slice(self, job: Job, now: int) -> None:
        started_ns = self._stopwatch()
        end_ns = started_ns + min((started_ns - self._slice_ended_ns) // 2, MAX_SLICE_MS * _NS_PER_MS)
        while has_stepped := job.step():
            self._last_step_at = now
            if self._stopwatch() >= end_ns:
                break
        self._slice_ended_ns = self._stopwatch()
        slice_ms = (self._slice_ended_ns - started_ns) / _NS_PER_MS

        activity = self._replica.requests + self._replica.applied_bytes
        pause_ms: float = job.min_pause_ms
        if activity != self._activity_at_last_slice:
            pause_ms = max(pause_ms, MIN_PAUSE_MS, slice_ms)
        if not has_stepped:
            pause_ms = max(pause_ms, MIN_PAUSE_MS, min((now - self._last_step_at) // 8, MAX_WORKER_POLL_INTERVAL_MS))
        self._activity_at_last_slice = activity
        self._next_slice_at = now + round(slice_ms + pause_ms) if pause_ms else now
        self._finish_if_ended(job, now)

    def _finish_if_ended(self, job: Job, now: int) -> None:
        if (outcome := job.worker.poll()) is None:
            return
        job.release_state()
        if job.has_pinned_much:
            trim_heap()
        if job in self._run_queue:
            self._run_queue.remove(job)
        on_done, _, _ = self._jobs.pop(job)
        on_done(job.abort_reason or outcome, now)

    def close(self) -> None:
        """Abort all jobs and wait for their workers, which must not touch a file after the next start has begun."""
        self.discarding_state()
        for job in self._jobs:
            job.worker.join()
