"""Generated from `aio/task_queue.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The task queue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from danube_raft import Key, MetadataStore, errors, when
from danube_raft.recipes.arguments import check_client, check_integer
from danube_raft.recipes.queue_state import DeadLetter, QueuePrefixes, create_task_id, parse_task_id
from danube_raft.recipes.sync.runtime import sleep_ms
from danube_raft.recipes.sync.worker import OUTAGE_ERRORS, OUTAGE_PAUSE_MS, RetryPolicy, Task, Worker, log

RESTART_ERRORS = (*OUTAGE_ERRORS, errors.LeaseNotFound, errors.ClusterIdMismatch, errors.NoSpace, errors.Fatal)
"""Errors after which a worker starts over with a new lease."""


class TaskQueue:
    """A distributed queue of tasks, with retries and dead letters. Workers take the oldest tasks first.

    A task stays in the queue until one attempt completes it, or until it becomes a dead letter. If a worker crashes or
    loses its lease, another worker takes its task, so a handler can run twice for one task.

    Threads and tasks can share the object.

    Args:
        store: The client, whose codec encodes the values of the tasks.
        name: Name of the queue, which is the prefix of its keys.
    """

    def __init__(self, store: MetadataStore, name: str) -> None:
        check_client(store, MetadataStore)
        self._store = store.with_options(consistency="linearizable")
        self._raw_store = self._store.with_options(raw=True)
        self._name = name
        self._prefixes = QueuePrefixes(name)

    def put(self, value: Any) -> str:
        """Add a task, and return its ID.

        Raises:
            Uncertain: The task may have been added, or may still be.
        """
        revision = self._store.revision()
        task_id = create_task_id(revision)
        self._store.put(self._prefixes.tasks + task_id, value)
        return task_id

    def work(
        self,
        handler: Callable[[Task], object],
        *,
        stop: Callable[[], object] | None = None,
        max_attempts: int = 3,
        retry_delay_ms: int = 1_000,
        ttl_ms: int = 30_000,
    ) -> None:
        """Run tasks, one at a time, until `stop` returns true. For more workers, call this in more threads or tasks.

        The worker outlasts failed tasks, outages and the loss of its lease. It logs them to `danube_raft.recipes`.

        Args:
            handler: Called as `handler(task)`. If it returns, the task is complete. If it raises, the attempt fails.
            stop: Called between tasks, and ten times per second while the worker is idle. None never stops.
            max_attempts: A task becomes a dead letter after this many attempts, including those of crashed workers.
            retry_delay_ms: How long a failed task waits for its next attempt, in milliseconds. Other tasks continue.
            ttl_ms: TTL of the worker's lease in milliseconds. If the worker crashes, even while it is idle, one task
                waits for up to this long. The lease is renewed, so a handler may take longer.

        Raises:
            Rejected: The client was closed, or the cluster rejects the worker, as with `PermissionDenied`.
        """
        check_integer("max_attempts", max_attempts, minimum=1)
        check_integer("retry_delay_ms", retry_delay_ms, minimum=0)
        retry_policy = RetryPolicy(max_attempts, retry_delay_ms)
        if stop is None:
            stop = _never_stop

        while True:
            try:
                # `stop` may send requests too.
                if stop():
                    return
                with self._store.lease(ttl_ms) as lease:
                    Worker(self._store, self._prefixes, lease, handler, retry_policy).run(stop)
            except RESTART_ERRORS as error:
                log.warning("a worker of the queue %s starts over after %r", self._name, error)
                sleep_ms(OUTAGE_PAUSE_MS)
            else:
                return

    def count(self) -> int:
        """Return the number of tasks that are waiting or running. Dead letters do not count."""
        return self._store.count(self._prefixes.tasks)

    def dead_letters(self, *, limit: int | None = None) -> list[DeadLetter]:
        """Return the dead letters, oldest task first. They remain until you call `requeue` or `discard`.

        Args:
            limit: Maximum number of dead letters to return.
        """
        revision = self._store.revision()
        records = self._store.get_prefix(self._prefixes.dead, limit=limit, revision=revision)
        error_records = self._raw_store.get_prefix(self._prefixes.errors, limit=limit, revision=revision)
        error_by_id = {parse_task_id(record.key): record.value.decode() for record in error_records}

        dead_letters = []
        for record in records:
            task_id = parse_task_id(record.key)
            dead_letters.append(DeadLetter(task_id, error_by_id.get(task_id, ""), record))
        return dead_letters

    def requeue(self, task_id: str) -> bool:
        """Turn a dead letter into a task again, with its ID and with all attempts. Return whether it existed."""
        dead_key = Key(self._prefixes.dead + task_id)
        record = self._raw_store.get(dead_key.name)
        if record is None:
            return False
        add_task = Key(self._prefixes.tasks + task_id).put(record.raw)
        delete_error = Key(self._prefixes.errors + task_id).delete()
        outcome = self._raw_store.txn(when(dead_key.exists()).then(add_task, dead_key.delete(), delete_error))
        return outcome.held

    def discard(self, task_id: str) -> bool:
        """Delete a dead letter. Return whether it existed."""
        dead_key = Key(self._prefixes.dead + task_id)
        delete_error = Key(self._prefixes.errors + task_id).delete()
        outcome = self._raw_store.txn(when(dead_key.exists()).then(dead_key.delete(), delete_error))
        return outcome.held


def _never_stop() -> bool:
    return False
