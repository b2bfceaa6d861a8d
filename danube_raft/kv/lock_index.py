"""An index of lock queues in queue order, so that a handover costs the same in a long queue as in a short queue.

The store sorts keys by name, but a queue is sorted by `create_revision`. A long queue is therefore sorted once, when a
request first needs it, and then follows the history's events. A short queue is sorted for each request, so writes do
not pay for locks with little contention.

Invariant: each indexed queue equals a sorted read of its keys at `_revision`.

A queue can be dropped at any time, because the next request rebuilds it. The index belongs to one node, and is not part
of the replicated state. Transactions use it during apply, so no result or cost may depend on which queues it holds.
"""

from __future__ import annotations

from typing import NamedTuple

from sortedcontainers import SortedList

from danube_raft.errors import InvalidArgument, RequestTooLarge
from danube_raft.kv.history import History
from danube_raft.kv.prefixes import PrefixTable
from danube_raft.kv.record import Record
from danube_raft.kv.results import TOO_MANY_LOCK_KEYS, error_message
from danube_raft.kv.spans import Span
from danube_raft.wire.byte_key import AnyKey, prefix_range
from danube_raft.wire.lock_keys import is_waiter
from danube_raft.wire.records import CREATE_REVISION, KEY, LEASE

MAX_UNINDEXED_KEYS = 16
"""A queue with up to this many keys under its name is sorted for each request."""
MAX_KEYS_PER_QUEUE = 20_000
"""Maximum keys under a lock's name, because other requests wait while a queue is sorted. The etcd port reads a longer
queue in pages. It exceeds `limits.MAX_KEYS_PER_LOCK`, so etcd clients that join later do not evict native waiters."""
MAX_INDEX_SIZE = 250_000
"""Maximum waiters in all indexed queues, plus `MAX_UNINDEXED_KEYS` per queue. The longest queue is dropped first."""
MAX_FOLLOW_WORK_UNITS = 10_000
"""Maximum events and queue updates in one `follow`. Beyond it all queues are dropped, to avoid delaying clients."""


class QueueId(NamedTuple):
    """Selects the keys that a client waits for: the lock's waiters, or for etcd clients every key with the prefix."""

    prefix: AnyKey
    is_native: bool

    def includes(self, record: Record) -> bool:
        """Whether a record whose key has the prefix is in the queue."""
        return not self.is_native or is_waiter(str(self.prefix), record[KEY], record[LEASE])


class LockQueue:
    """The keys of a lock's waiters, holder first. Keys that were created in one transaction are in key order."""

    def __init__(self, history: History, queue_id: QueueId) -> None:
        records = map(history.records.__getitem__, history.keys(*prefix_range(queue_id.prefix)))
        self._create_revisions = {record[KEY]: record[CREATE_REVISION] for record in filter(queue_id.includes, records)}
        self._waiters = SortedList(zip(self._create_revisions.values(), self._create_revisions, strict=True))

    def __len__(self) -> int:
        return len(self._create_revisions)

    def __getitem__(self, queue_position: int) -> AnyKey:
        key: AnyKey
        _, key = self._waiters[queue_position]
        return key

    def find_position(self, key: AnyKey) -> int | None:
        """Return the number of waiters ahead of `key`, or None if it is not in the queue."""
        create_revision = self._create_revisions.get(key)
        return None if create_revision is None else self._waiters.bisect_left((create_revision, key))

    def find_ends(self, max_create_revision: int) -> set[AnyKey]:
        """Of the keys created up to this revision, return the first, the last, and the first of the last revision."""
        count = self._waiters.bisect_left((max_create_revision + 1,))
        if not count:
            return set()
        last_revision, last_key = self._waiters[count - 1]
        first_of_last_revision = self[self._waiters.bisect_left((last_revision,))]
        return {self[0], last_key, first_of_last_revision}

    def update(self, key: AnyKey, record: Record | None) -> None:
        """Place `key` according to its current record, or remove it if `record` is None."""
        if key in self._create_revisions:
            self._waiters.remove((self._create_revisions.pop(key), key))
        if record is not None:
            self._create_revisions[key] = record[CREATE_REVISION]
            self._waiters.add((record[CREATE_REVISION], key))


class LockIndex:
    """The long queues of one history. A returned queue is valid until the history changes."""

    def __init__(self) -> None:
        self.sorted_key_count = 0
        """Total number of keys that were visited to build queues."""
        self._queues: dict[QueueId, LockQueue] = {}
        self._queue_ids_by_prefix: PrefixTable[QueueId] = PrefixTable()
        self._used_queue_ids: set[QueueId] = set()
        """The indexed queues that were read since the last `drop_unused`."""
        self._size = 0
        self._revision = 0

    def __len__(self) -> int:
        return len(self._queues)

    def read_native_queue(self, history: History, name: str) -> LockQueue:
        """Return the queue of a native lock. Raises InvalidArgument if its name has too many keys under it."""
        key_count = history.count(*prefix_range(name + "/"))
        if key_count > MAX_KEYS_PER_QUEUE:
            raise InvalidArgument(error_message(InvalidArgument.code, TOO_MANY_LOCK_KEYS), TOO_MANY_LOCK_KEYS)
        return self._read_queue(history, QueueId(name + "/", is_native=True), key_count)

    def read_etcd_queue(self, history: History, prefix: AnyKey) -> LockQueue:
        """Return all keys with a prefix as a queue. Raises RequestTooLarge if there are too many."""
        key_count = history.count(*prefix_range(prefix))
        if key_count > MAX_KEYS_PER_QUEUE:
            raise RequestTooLarge(
                f"the lock's name has more than {MAX_KEYS_PER_QUEUE} keys under it: read them with range",
                TOO_MANY_LOCK_KEYS,
            )
        return self._read_queue(history, QueueId(prefix, is_native=False), key_count)

    def find_long_queue(self, history: History, span: Span) -> LockQueue | None:
        """Return the keys of a span as a queue, or None if it is no prefix, or too short or too long for the index."""
        prefix, _ = span
        key_count = history.count(*span)
        if MAX_UNINDEXED_KEYS < key_count <= MAX_KEYS_PER_QUEUE and span == prefix_range(prefix):
            return self._read_queue(history, QueueId(prefix, is_native=False), key_count)
        return None

    def has_long_queue(self, history: History, span: Span) -> bool:
        """Whether `find_long_queue` would find the span's keys already sorted."""
        prefix, _ = span
        is_indexed = QueueId(prefix, is_native=False) in self._queues
        return is_indexed and span == prefix_range(prefix) and history.count(*span) <= MAX_KEYS_PER_QUEUE

    def _read_queue(self, history: History, queue_id: QueueId, key_count: int) -> LockQueue:
        self.follow(history)
        queue = self._queues.get(queue_id)
        if queue is None:
            queue = LockQueue(history, queue_id)
            self.sorted_key_count += key_count

        if key_count > MAX_UNINDEXED_KEYS:
            self._used_queue_ids.add(queue_id)
            if queue_id not in self._queues:
                self._add(queue_id, queue)
        return queue

    def follow(self, history: History) -> None:
        """Apply the new events to the queues. Call this regularly, because a compaction of such events drops all."""
        revision = self._revision
        self._revision = history.revision
        if revision == history.revision or not self._queues:
            return

        first_event_position = history.event_position(revision + 1)
        work_units = len(history.events) - first_event_position
        if revision < history.compaction_revision or work_units > MAX_FOLLOW_WORK_UNITS:
            self.clear()
            return

        for event in history.events[first_event_position:]:
            for queue_id in self._queue_ids_by_prefix.find(event[KEY]):
                work_units += 1
                self._update(queue_id, event[KEY], history.records.get(event[KEY]))
            if work_units > MAX_FOLLOW_WORK_UNITS:
                self.clear()
                return
        self._enforce_size_limit()

    def drop_unused(self) -> None:
        """Drop the queues that were not read, or were short, since the previous call."""
        for queue_id in [queue_id for queue_id in self._queues if queue_id not in self._used_queue_ids]:
            self._drop(queue_id)
        self._used_queue_ids.clear()

    def clear(self) -> None:
        """Drop all queues."""
        for queue_id in list(self._queues):
            self._drop(queue_id)

    def _add(self, queue_id: QueueId, queue: LockQueue) -> None:
        self._queues[queue_id] = queue
        self._queue_ids_by_prefix.add(queue_id, (queue_id.prefix,))
        self._size += len(queue) + MAX_UNINDEXED_KEYS
        self._enforce_size_limit()

    def _update(self, queue_id: QueueId, key: AnyKey, record: Record | None) -> None:
        queue = self._queues[queue_id]
        self._size -= len(queue)
        is_waiting = record is not None and queue_id.includes(record)
        queue.update(key, record if is_waiting else None)
        self._size += len(queue)

    def _drop(self, queue_id: QueueId) -> None:
        self._size -= len(self._queues.pop(queue_id)) + MAX_UNINDEXED_KEYS
        self._queue_ids_by_prefix.remove(queue_id, (queue_id.prefix,))
        self._used_queue_ids.discard(queue_id)

    def _enforce_size_limit(self) -> None:
        while self._size > MAX_INDEX_SIZE:
            self._drop(max(self._queues, key=lambda queue_id: len(self._queues[queue_id])))
