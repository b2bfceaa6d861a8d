"""The pipeline behind `put_many`, `get_many` and `txn_many`: the requests in flight and the finished results. No I/O.

The store takes a batch from its backlog (`backlog.py`), runs it through a sliding window, and then reports its results
in input order.

- No request is in flight when the store calls the application's iterator or callback, so a slow one does not use up a
  deadline.
- Every request is an ordinary `Call`, so each write is applied exactly once. Its deadline starts when it enters the
  window.
- A batch never has two puts of one key, because a retry could reorder them. The second put starts the next batch.
- Jobs start in input order, so the finished jobs are always a prefix of the input.
- A job that times out interrupts the batch, so that the store can check whether the cluster is still available.
- Batch and window are limited by count and by bytes. The size of a response is unknown in advance, so the window starts
  small and expects responses as large as the recent ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Generic, Protocol, TypeVar

from danube_raft.client.core import comparison, operation
from danube_raft.client.core.call import SERIAL_WINDOW_FULL_MESSAGE, Call
from danube_raft.client.core.comparison import RequestSequence
from danube_raft.client.core.link import now_ms
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.core.operation import Request, estimate_size
from danube_raft.client.core.pending_call import PendingCall
from danube_raft.client.core.retry_policy import RETRYABLE_ERRORS
from danube_raft.client.record import MetaOptions
from danube_raft.client.runtime.claim import Claim
from danube_raft.client.value import Codec
from danube_raft.errors import Compacted, DanubeRaftError, InvalidArgument, NoConnection, Overloaded
from danube_raft.wire.client import needs_deduplication_serial

MAX_BATCH_ITEMS = 10_000
MAX_BATCH_BYTES = 16 << 20
"""Limits of the input that is read ahead. The byte limit also applies to the results that wait to be reported."""
WINDOW_REQUESTS_MIN = 64
MAX_WINDOW_REQUESTS = 2_048
MAX_WINDOW_BYTES = 4 << 20
"""Limits of what is in flight. The window leaves half of the session's serials to other writers."""
SLOW_RESPONSE_MS = 400
"""The window grows by one with each faster response, and shrinks by one with each slower response, down to its minimum.
Otherwise requests would queue in a slow cluster until they are retried, which adds to its load."""
MAX_JOBS_PER_WINDOW_REFILL = 256
"""Requests that start before they are sent, so that the node works while the client prepares the next frame."""
RESPONSE_SIZE_DECAY_FACTOR = 0.99
"""With each response, the expected size of responses shrinks by this factor, unless the response is larger."""


class Job:
    """One item of the input, and its result or error."""

    __slots__ = (
        "deadline",
        "error",
        "has_started",
        "has_succeeded",
        "item",
        "key",
        "request",
        "request_sequence",
        "result",
        "size",
    )

    request: Request[Any]
    """The next request, unless the item is invalid."""

    def __init__(self, item: Any, prepare: Callable[[Job], None]) -> None:
        self.item = item
        self.key: bytes | None = None
        """Jobs with the same key run sequentially."""
        self.request_sequence: RequestSequence[Any] | None = None
        """The source of further requests."""
        self.deadline = 0.0
        self.size = 0
        self.has_started = False
        """Set before the first request is sent.

        A started job that has neither succeeded nor failed has an unknown outcome.
        """
        self.has_succeeded = False
        """Set after `result` is final."""
        self.result: Any = None
        self.error: DanubeRaftError | None = None

        try:
            prepare(self)
            self.size = estimate_size(self.request.args)
        except DanubeRaftError as error:
            self.error = error

    def handle_outcome(self, call: Call, error: DanubeRaftError | None) -> bool:
        """Process the outcome of the request. Returns whether there is another request. Raises the error of the job."""
        try:
            if self.request_sequence is not None and isinstance(error, Compacted):
                self.request = self.request_sequence.throw(error)
                return True
            if error is not None:
                raise error

            assert call.result is not None
            self.result = self.request.decode(call.result)
            if self.request_sequence is None:
                return False
            self.request = self.request_sequence.send((self.result, call.revision))
        except StopIteration as stop:
            self.result = stop.value
            return False
        return True


def prepare_put(codec: Codec, lease: int, keep_lease: bool | None, job: Job) -> None:
    """Prepare a job whose item is a (key, value) pair."""
    if not isinstance(job.item, tuple | list) or len(job.item) != 2:
        raise InvalidArgument("an item of put_many must be a (key, value) pair")
    key, value = job.item
    job.request = operation.put(codec, key, value, MetaOptions.NONE, prev=False, lease=lease, keep_lease=keep_lease)
    if isinstance(key, str):
        job.key = key.encode(errors="surrogatepass")
    elif isinstance(key, bytes):
        job.key = bytes(key)


def prepare_get(codec: Codec, revision: int | None, job: Job) -> None:
    """Prepare a job whose item is a key."""
    job.request = operation.get(codec, job.item, revision)


def prepare_txn(codec: Codec, job: Job) -> None:
    """Prepare a job whose item is a transaction."""
    job.request_sequence = comparison.transact(codec, job.item)
    job.request = next(job.request_sequence)


class SerialPermits(Protocol):
    """The permits for the serials of a session (see `ClientSession`)."""

    def try_acquire(self) -> bool:
        """Take a permit if one is free."""

    def release(self, count: int = 1) -> None:
        """Return permits."""


PermitsT = TypeVar("PermitsT", bound=SerialPermits)


class Pipeline(Generic[PermitsT]):
    """The state of one bulk call. `new_call(request, now, timeout_ms, claim)` creates the call for a request.

    The I/O thread or task calls `advance` while `is_running`. In between it waits for a permit if
    `is_waiting_for_permit`, and for a call to complete if `must_wait_for_reply`. A task always ends with `cancel`. A
    thread needs no cleanup, because its claim ends.
    """

    def __init__(
        self,
        new_call: Callable[[Request[Any], float, int, Claim | None], Call],
        permits: PermitsT,
        timeout_ms: int,
        stops_at_error: bool,
    ) -> None:
        self.timeout_ms = timeout_ms
        self.permits = permits
        self.claim: Claim | None = None
        """Owns the serials while a thread drives the pipeline."""
        self.queued_jobs: deque[Job] = deque()
        """The jobs of the batch that have not started."""
        self.is_waiting_for_permit = False
        """Whether the next write lacks a permit, and no call of this pipeline can free one."""
        self.has_timed_out = False
        """Whether a job has used up its retries. No further job starts until the store resets this."""
        self.has_stopped_on_error = False
        """Whether a job has failed, and `stops_at_error` keeps all further jobs from starting."""
        self.wake: Callable[[], object] = lambda: None
        """Called when a call completes and no other completed call is waiting for `advance`."""

        self._new_call = new_call
        self._stops_at_error = stops_at_error
        self._can_start_more_jobs = False
        self._started_jobs: list[Job] = []
        self._jobs_with_next_request: deque[Job] = deque()
        """Started jobs whose next request waits for the window."""
        self._in_flight: dict[PendingCall, Job] = {}
        self._completed_calls: list[PendingCall] = []

        self._window_size = WINDOW_REQUESTS_MIN
        self._in_flight_request_bytes = 0
        self._unreported_result_bytes = 0
        self._expected_response_bytes = 0.0

    @property
    def is_running(self) -> bool:
        """Whether there is work to do before the results are reported."""
        return bool(self._in_flight or self._next_job_queue())

    @property
    def must_wait_for_reply(self) -> bool:
        """Whether `advance` has nothing to do until a call completes."""
        return bool(self._in_flight) and not self._completed_calls and not self._can_start_more_jobs

    @property
    def has_started(self) -> bool:
        """Whether any job has started since `pop_finished`."""
        return bool(self._started_jobs)

    def pop_finished(self) -> list[Job]:
        """Remove and return the finished jobs, in input order."""
        assert not self._in_flight
        finished_jobs = self._started_jobs
        self._started_jobs = []
        self._unreported_result_bytes = 0
        return finished_jobs

    def advance(self, multiplexer: Multiplexer) -> None:
        """Process the completed calls, and refill the window."""
        now = now_ms()
        self._process_completed_calls(now)

        self.is_waiting_for_permit = False
        self._can_start_more_jobs = False
        for _ in range(MAX_JOBS_PER_WINDOW_REFILL):
            queue = self._next_job_queue()
            if not queue or self._is_window_full():
                return
            job = queue[0]
            needs_permit = job.error is None and needs_deduplication_serial(job.request.op)
            if needs_permit and not self.permits.try_acquire():
                self.is_waiting_for_permit = not self._in_flight
                return
            self._start_job(multiplexer, self._pop_job(queue), now)
        self._can_start_more_jobs = True

    def resume_after_permit_wait(self, multiplexer: Multiplexer, has_permit: bool) -> None:
        """Continue after `is_waiting_for_permit`: start the next write with the acquired permit, or fail it."""
        job = self._pop_job(self._next_job_queue())
        if has_permit:
            self._start_job(multiplexer, job, now_ms())
        else:
            self._fail_job(job, Overloaded(SERIAL_WINDOW_FULL_MESSAGE))

    def cancel(self, multiplexer: Multiplexer) -> None:
        """Abandon the requests in flight, and release their serials."""
        while self._in_flight:
            pending_call, _ = self._in_flight.popitem()
            self.permits.release(pending_call.call.close())
            multiplexer.cancel(pending_call)

    def _next_job_queue(self) -> deque[Job]:
        """The queue from which the next request starts."""
        is_batch_paused = (
            self.has_stopped_on_error or self.has_timed_out or self._unreported_result_bytes >= MAX_BATCH_BYTES
        )
        if self._jobs_with_next_request or is_batch_paused:
            return self._jobs_with_next_request
        return self.queued_jobs

    def _pop_job(self, queue: deque[Job]) -> Job:
        job = queue.popleft()
        if queue is self.queued_jobs:
            job.has_started = True
            self._started_jobs.append(job)
        return job

    def _is_window_full(self) -> bool:
        in_flight_count = len(self._in_flight)
        expected_bytes = self._in_flight_request_bytes + in_flight_count * self._expected_response_bytes
        return in_flight_count >= self._window_size or expected_bytes >= MAX_WINDOW_BYTES

    def _start_job(self, multiplexer: Multiplexer, job: Job, now: float) -> None:
        if job.error is not None:
            self._fail_job(job, job.error)
            return

        if not job.deadline:
            job.deadline = now + self.timeout_ms
        remaining_ms = round(job.deadline - now)
        try:
            if remaining_ms < 1:
                raise comparison.contention_error(self.timeout_ms)
            pending_call = PendingCall(self._new_call(job.request, now, remaining_ms, self.claim), self._on_call_done)
        except DanubeRaftError as error:
            permit_count = 1 if needs_deduplication_serial(job.request.op) else 0
            self.permits.release(permit_count)
            self._fail_job(job, error)
            return

        self._in_flight[pending_call] = job
        self._in_flight_request_bytes += job.size
        multiplexer.start(pending_call, now)

    def _on_call_done(self, pending_call: PendingCall) -> None:
        if not self._completed_calls:
            self.wake()
        self._completed_calls.append(pending_call)

    def _process_completed_calls(self, now: float) -> None:
        completed_calls = self._completed_calls
        self._completed_calls = []
        slow_request_cutoff_time = now - min(SLOW_RESPONSE_MS, self.timeout_ms / 4)
        for pending_call in completed_calls:
            job = self._in_flight.pop(pending_call)
            call = pending_call.call
            self.permits.release(call.close())
            self._in_flight_request_bytes -= job.size

            job_started_at = job.deadline - self.timeout_ms
            is_slow = job_started_at < slow_request_cutoff_time
            self._window_size += -1 if is_slow else 1
            response_bytes = estimate_size(call.result or ())
            self._unreported_result_bytes += response_bytes
            self._expected_response_bytes = max(
                response_bytes, self._expected_response_bytes * RESPONSE_SIZE_DECAY_FACTOR
            )

            try:
                if job.handle_outcome(call, pending_call.error):
                    self._jobs_with_next_request.append(job)
                else:
                    job.has_succeeded = True
            except DanubeRaftError as error:
                self._fail_job(job, error)
        self._window_size = min(max(self._window_size, WINDOW_REQUESTS_MIN), MAX_WINDOW_REQUESTS)

    def _fail_job(self, job: Job, error: DanubeRaftError) -> None:
        job.error = error
        self.has_stopped_on_error = self._stops_at_error
        if isinstance(error, (*RETRYABLE_ERRORS, NoConnection)):
            self.has_timed_out = True
