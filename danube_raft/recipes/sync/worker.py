"""Generated from `aio/worker.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

A worker of a task queue.
"""

from __future__ import annotations

import logging
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from danube_raft import Condition, Key, Lease, MetadataStore, Outcome, Prefix, Record, Step, Txn, errors, when
from danube_raft.recipes.deadline import CHECK_INTERVAL_MS
from danube_raft.recipes.queue_state import QueuePrefixes, QueueState, parse_task_id
from danube_raft.recipes.sync.runtime import run_handler, sleep_ms

T = TypeVar("T")

log = logging.getLogger("danube_raft.recipes")

OUTAGE_ERRORS = (
    errors.Uncertain, errors.Timeout, errors.NoConnection, errors.NoLeader, errors.NotLeader, errors.Overloaded,
)  # fmt: skip
"""Errors after which the same request may succeed."""
OUTAGE_PAUSE_MS = 250
SPARE_TASK_COUNT = 4
"""A worker reads this many more tasks than it last needed, because other workers may have started since."""
MAX_ERROR_CHARACTERS = 1_000


class RetryPolicy(NamedTuple):
    """The arguments of `work` that apply to a failed task."""

    max_attempts: int
    delay_ms: int


class Task:
    """One attempt to run a task. The handler of `TaskQueue.work` receives it."""

    def __init__(self, store: MetadataStore, lease: Lease, record: Record, claim: Record) -> None:
        self.id = parse_task_id(record.key)
        """The ID that `put` returned. It is the same in each attempt, so it can serve as an idempotency key."""
        self.attempt = record.version - 1
        """The number of this attempt, starting at 1."""
        self._store = store
        self._lease = lease
        self._record = record
        self._claim = claim

    @property
    def value(self) -> Any:
        """The value that was passed to `put`, decoded like the `value` of a record."""
        return self._record.value

    @property
    def fence(self) -> Sequence[Condition]:
        """Transaction conditions that hold only during this attempt. Use them as `when(task.fence)`."""
        return _build_fence(self._claim)

    def check(self) -> None:
        """Raise `LeaseNotFound` if the worker has lost its lease, so that another worker can take the task."""
        self._lease.check()

    def complete(self, *steps: Step[Any] | Txn) -> Outcome:
        """Complete the task in one transaction with these steps, which are therefore applied at most once per task.

        A handler without such steps only needs to return.

        Raises:
            LeaseNotFound: The attempt was lost or is already complete. Nothing was written.
        """
        removal = [Key(self._record.key).delete(), Key(self._claim.key).delete()]
        outcome = self._store.txn(when(self.fence).then(*steps, *removal))
        if not outcome:
            raise errors.LeaseNotFound(f"cannot complete the task {self.id}: its claim expired, or it is complete")
        return outcome


class Worker:
    """Runs one task at a time."""

    def __init__(
        self,
        store: MetadataStore,
        prefixes: QueuePrefixes,
        lease: Lease,
        handler: Callable[[Task], object],
        retry_policy: RetryPolicy,
    ) -> None:
        self._store = store
        self._raw_store = store.with_options(raw=True)
        self._prefixes = prefixes
        self._lease = lease
        self._handler = handler
        self._retry_policy = retry_policy
        self._idle_key = f"{prefixes.idle}{lease.id}"
        self._task_read_limit = SPARE_TASK_COUNT

    def run(self, stop: Callable[[], object]) -> None:
        """Run tasks until `stop` returns true."""
        state = self._become_idle()
        while not stop():
            task_record = state.find_task(self._idle_key)
            if task_record is None and state.has_all_tasks:
                with suppress(errors.Compacted):
                    task_record = self._wait_for_task(state, stop)
                if stop():
                    return

            if task_record is None:
                state = self._become_idle()
                continue
            state = self._run_task(task_record)

    def _become_idle(self, *earlier_steps: Txn) -> QueueState:
        """Apply the steps, and return the state in which the worker is idle. An idle worker keeps its position."""
        prefixes = self._prefixes
        mark_idle = Key(self._idle_key).put(b"", lease=self._lease)
        reads = [Prefix(prefix).get(keys_only=True) for prefix in (prefixes.claims, prefixes.delays, prefixes.idle)]
        read_tasks = Prefix(prefixes.tasks).get(keys_only=True, limit=self._task_read_limit)
        outcome = self._commit(when().then(*earlier_steps, mark_idle, *reads, read_tasks))

        records = [record for read in (*reads, read_tasks) for record in outcome[read].records]
        state = QueueState(prefixes, records, outcome.revision, has_all_tasks=not outcome[read_tasks].more)
        self._task_read_limit = state.count_needed_tasks() + SPARE_TASK_COUNT
        return state

    def _wait_for_task(self, state: QueueState, stop: Callable[[], object]) -> Record | None:
        """Return the worker's next task. Return None after a stop, or if the state must be read again."""
        prefixes = self._prefixes
        watched_prefixes = [prefixes.tasks, prefixes.claims, prefixes.delays, prefixes.idle]
        with self._store.watch(watched_prefixes, from_revision=state.revision + 1, keys_only=True) as watch:
            while not stop() and not watch.closed and state.has_key(self._idle_key):
                self._lease.check()
                if (task_record := state.find_task(self._idle_key)) is not None:
                    return task_record
                events = watch.changes(timeout_ms=CHECK_INTERVAL_MS)
                state.apply_events(events)
        return None

    def _claim(self, task_record: Record) -> Record | None:
        """Claim a task that was ready, and return the claim. Return None if another worker was faster."""
        task_key = Key(task_record.key)
        claim_key = Key(self._prefixes.claims + parse_task_id(task_record.key))
        count_attempt = task_key.attach(0)
        read_claim = claim_key.get()
        outcome = self._commit(
            when(task_key.has(mod_revision=task_record.mod_revision))
            .then(count_attempt, claim_key.put(b"", lease=self._lease), Key(self._idle_key).delete(), read_claim)
            .otherwise(read_claim)
        )
        # The condition also fails if an uncertain request of this worker was applied.
        claim = outcome[read_claim]
        return claim if claim is not None and claim.lease == self._lease.id else None

    def _run_task(self, task_record: Record) -> QueueState:
        """Claim and run a task that was ready, record its result, and become idle."""
        claim = self._claim(task_record)
        if claim is None:
            return self._become_idle()

        # The session has seen the claim, so the read needs no quorum.
        record = self._retry(lambda: self._store.get(task_record.key, consistency="session"))
        if record is None or record.mod_revision != claim.create_revision:
            raise errors.LeaseNotFound(f"lost the claim {claim.key} before its task started")

        task = Task(self._store, self._lease, record, claim)
        error = self._call_handler(task)
        if error is None:
            return self._release_claim(claim, Key(record.key).delete())

        if task.attempt >= self._retry_policy.max_attempts:
            try:
                return self._release_claim(claim, *self._build_dead_letter(record, error))
            except errors.RequestTooLarge:
                log.warning("the task %s is too large for a dead letter: delete the key %s", task.id, record.key)
        self._delay_retry(task)
        return self._release_claim(claim)

    def _release_claim(self, claim: Record, *steps: Step[Any]) -> QueueState:
        """Delete the claim and apply the steps, unless the claim is gone. Then become idle."""
        return self._become_idle(when(_build_fence(claim)).then(Key(claim.key).delete(), *steps))

    def _call_handler(self, task: Task) -> str | None:
        """Return why the attempt failed, or None if it succeeded."""
        max_attempts = self._retry_policy.max_attempts
        if task.attempt > max_attempts:
            log.error("the task %s has no attempt left, because its last worker was lost", task.id)
            return "the worker exited or lost its lease during the last attempt"
        try:
            run_handler(partial(self._handler, task))
        except Exception as error:
            log.exception("the task %s failed in attempt %d of %d", task.id, task.attempt, max_attempts)
            return "".join(traceback.format_exception_only(error)).strip()
        return None

    def _build_dead_letter(self, record: Record, error: str) -> list[Step[Any]]:
        task_id = parse_task_id(record.key)
        encoded_error = error[:MAX_ERROR_CHARACTERS].encode(errors="backslashreplace")
        return [
            Key(record.key).delete(),
            Key(self._prefixes.dead + task_id).put(record.raw),
            Key(self._prefixes.errors + task_id).put(encoded_error),
        ]

    def _delay_retry(self, task: Task) -> None:
        if delay_ms := self._retry_policy.delay_ms:
            self._retry(partial(self._raw_store.put_with_ttl, self._prefixes.delays + task.id, b"", delay_ms))

    def _commit(self, txn: Txn) -> Outcome:
        return self._retry(partial(self._raw_store.txn, txn))

    def _retry(self, send_request: Callable[[], T]) -> T:
        """Send an idempotent request, and retry it through an outage until the lease is lost."""
        while True:
            self._lease.check()
            with suppress(*OUTAGE_ERRORS):
                return send_request()
            sleep_ms(OUTAGE_PAUSE_MS)


def _build_fence(claim: Record) -> Sequence[Condition]:
    return Key(claim.key).has(create_revision=claim.create_revision)
