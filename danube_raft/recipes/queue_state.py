"""The keys of a task queue, and the rule that assigns its tasks to workers. This module does no I/O.

    tasks/ID     the value. Each claim rewrites it, so its version counts the attempts, even those that end in a crash.
    claims/ID    exists while a worker runs the task, with that worker's lease
    delays/ID    exists while a failed task waits for its retry, with a TTL
    idle/LEASE   exists while a worker waits for a task, with that worker's lease
    dead/ID      the value of a dead letter
    errors/ID    why its last attempt failed

A task is *ready* if it has neither a claim nor a delay. Both expire, so no client has to recover a task.

The n-th oldest idle worker claims the n-th oldest ready task. A claim removes the worker and the task from both lists
at once, which leaves all other pairs as they were:

    idle    w1  w2  w3        w2 claims t2        w1  w3
    ready   t1  t2  t3  t4    ─────────────>      t1  t3  t4

Workers therefore do not compete for a task, and need no lock. Pairs shift only if an idle worker leaves or an older
task becomes ready. Safety does not depend on the pairs, because a claim is a conditional write.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any
from uuid import uuid4

from danube_raft import Event, Record
from danube_raft.recipes.arguments import build_prefix
from danube_raft.recipes.events import apply_events


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A task whose attempts have all failed, returned by `TaskQueue.dead_letters`."""

    id: str
    """The ID of the task."""
    error: str
    """Why the last attempt failed."""
    record: Record
    """The record that stores the value."""

    @property
    def value(self) -> Any:
        """The value of the task, decoded like the `value` of a record."""
        return self.record.value


class QueuePrefixes:
    """The prefixes of a queue's keys."""

    def __init__(self, name: str) -> None:
        root = build_prefix(name, "queue")
        self.tasks = f"{root}tasks/"
        self.claims = f"{root}claims/"
        self.delays = f"{root}delays/"
        self.idle = f"{root}idle/"
        self.dead = f"{root}dead/"
        self.errors = f"{root}errors/"


def create_task_id(revision: int) -> str:
    """Return a unique ID that sorts after the IDs of all tasks that the store had at this revision."""
    return f"{revision:016}-{uuid4().hex}"


def parse_task_id(key: str) -> str:
    """Return the ID in any key of a task."""
    return key.rpartition("/")[2]


class QueueState:
    """A worker's copy of the claims, the delays, the idle workers and the oldest tasks."""

    def __init__(self, prefixes: QueuePrefixes, records: Iterable[Record], revision: int, has_all_tasks: bool) -> None:
        self.revision = revision
        """The revision at which the records were read."""
        self.has_all_tasks = has_all_tasks
        self._prefixes = prefixes
        self._record_by_key = {record.key: record for record in records}

    def apply_events(self, events: list[Event]) -> None:
        """Update a copy that has all tasks."""
        apply_events(events, self._record_by_key)

    def has_key(self, key: str) -> bool:
        """Whether the copy has this key."""
        return key in self._record_by_key

    def count_needed_tasks(self) -> int:
        """Return how many of the oldest tasks a copy needs at most, to find the task of any idle worker."""
        return len(self._record_by_key) - len(self._select(self._prefixes.tasks))

    def find_task(self, idle_key: str) -> Record | None:
        """Return the task that an idle worker should claim, or None if the copy has none for it."""
        idle_since = self._record_by_key[idle_key].create_revision
        position = sum(worker.create_revision < idle_since for worker in self._select(self._prefixes.idle))
        ready_keys = sorted(task.key for task in self._select(self._prefixes.tasks) if self._is_ready(task))
        if position >= len(ready_keys):
            return None
        return self._record_by_key[ready_keys[position]]

    def _is_ready(self, task: Record) -> bool:
        task_id = parse_task_id(task.key)
        return not self.has_key(self._prefixes.claims + task_id) and not self.has_key(self._prefixes.delays + task_id)

    def _select(self, prefix: str) -> list[Record]:
        return [record for key, record in self._record_by_key.items() if key.startswith(prefix)]
