"""Evaluates transactions without modifying the store.

A `Draft` executes the steps and records each step's changes and result. The store is not modified during evaluation, so
an error in any step rejects the whole transaction. `machine.py` then applies all recorded changes atomically, in one
revision.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, ClassVar

from danube_raft.errors import InvalidArgument, RequestTooLarge
from danube_raft.kv.counts import count_keys_at
from danube_raft.kv.history import PROGRESS_INTERVAL_KEYS, History
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.record import (
    CREATE_REVISION,
    KEY,
    LEASE,
    MOD_REVISION,
    VALUE,
    VERSION,
    Record,
    next_version,
    wire_bytes,
    without_value,
)
from danube_raft.kv.reserved import client_view, reserved_keys_at
from danube_raft.kv.results import NO_COUNTER, NO_SUCH_KEY, READ_LIMIT_MESSAGE, RESERVED_KEY
from danube_raft.kv.spans import Span, contains, intersect, prefix_span
from danube_raft.wire import level_2
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import AnyKey, next_key, prefix_range
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE, MAX_INTEGER, MAX_READ_BYTES, MAX_READ_RECORDS, MAX_STEPS
from danube_raft.wire.transactions import EMPTY, EQUAL, EXISTS, RELATIONS, SHORT, TXN, Step, full, iter_steps

_FIELD_POSITIONS = {
    "key": KEY,
    "value": VALUE,
    "version": VERSION,
    "mod_revision": MOD_REVISION,
    "create_revision": CREATE_REVISION,
    "lease": LEASE,
}

_CHANGES_PER_RECORD = 16
"""A range read or delete visits all earlier changes. From feature level 3 on, this many count as one visited record."""
_RECORDS_PER_SPAN = 4
"""The cost, in visited records, of counting the keys in one span that an earlier step has deleted."""


def read_limits(feature_level: int) -> tuple[int, int]:
    """Return the maximum number of records that one command may visit, and of bytes that it may return."""
    if feature_level < 3:
        return level_2.MAX_READ_RECORDS, level_2.MAX_READ_BYTES
    return MAX_READ_RECORDS, MAX_READ_BYTES


def estimate_visited_records(history: History, conditions: tuple[Step, ...], *branches: tuple[Step, ...]) -> int | None:
    """Estimate how many records a transaction's ranges would visit now. Returns None if it uses only single keys."""
    steps = list(iter_steps(*branches))
    all_conditions = [*conditions, *(condition for step in steps if step[0] == TXN for condition in step[1])]
    spans = [
        (condition[2], condition[3] or None)
        for condition in all_conditions
        if len(condition) > SHORT and condition[3] is not None
    ]
    counts = [history.count(*span) for span in spans]
    for step in steps:
        if step[0] in ("delete_range", "delete_prefix") and len(steps) > 1:
            # Each later range has to count the keys that this step deletes.
            counts.append(_RECORDS_PER_SPAN * len(steps))
        if step[0] == "delete_range" and full(step)[3]:
            counts.append(history.count(*step[1:3]))
        elif step[0] == "range":
            _, prefix, limit, _, start, end, revision, order, _, *filters = full(step)[:13]
            if start is not None and end == next_key(start):
                continue
            count = history.count(*prefix_span(prefix, start, end))
            if revision is not None:
                count += len(history.events) - history.event_position(revision)
            elif limit is not None and order == "key" and not any(filters):
                count = min(count, limit + 1)
            counts.append(count)
    if len(steps) > MAX_STEPS:
        counts.append(len(steps) ** 2 // _CHANGES_PER_RECORD)
    return min(sum(counts), MAX_READ_RECORDS) if counts else None


def allocate_id_block(counter: Record | None, count: int) -> tuple[int, bytes]:
    """Return the first of `count` new IDs and the counter's new value. Raises InvalidArgument if too few are left.

    A counter is a replicated record. If it lived in the leader's memory, the next leader would allocate the same IDs.
    """
    # The value is always a number, because no other command may write a counter.
    last_id = 0 if counter is None else int(counter[VALUE] or 0)
    if last_id + count > MAX_INTEGER:
        raise InvalidArgument(details=MAX_INTEGER - last_id)
    return last_id + 1, b"%d" % (last_id + count)


def _satisfies(record: Record | None, field: str, relation: str, expected: Any) -> bool:
    """Whether a record satisfies a condition. An absent key has no value, and zero in all other fields."""
    if record is None and field == "value":
        return False
    actual: Any = 0 if record is None else record[_FIELD_POSITIONS[field]]
    if field == "lease":
        # Flipping the sign bit orders the IDs as etcd's signed ones.
        actual, expected = actual ^ FIRST_NEGATIVE_LEASE, expected ^ FIRST_NEGATIVE_LEASE
    return RELATIONS[relation](actual, expected)


class Draft:
    """The accumulated changes of a transaction while its steps are evaluated."""

    def __init__(self, history: History, feature_level: int, wall_ms: int) -> None:
        self.changes: dict[AnyKey | Span, Record | None] = {}
        """Changes in step order. A key maps to its new record, or to None if deleted. A deleted span maps to None."""
        self.leases: list[int] = []
        """The leases that the steps attach keys to."""
        self._deleted_spans: list[Span] = []
        """The deleted spans, sorted and disjoint. Their keys are enumerated only at the end, so that a rejected
        transaction costs no more than its read limit, however many keys it would delete."""
        self._created_keys: list[AnyKey] = []
        """Keys that the transaction creates."""
        self._history = history
        self._records = history.records
        self._feature_level = feature_level
        self._reserved = reserved_keys_at(feature_level)
        self._revision = history.revision + 1
        self._wall_ms = wall_ms
        self._max_records, self._max_bytes = read_limits(feature_level)
        self.records_visited = self.bytes_returned = 0
        self._next_progress_at = PROGRESS_INTERVAL_KEYS
        """When to report progress next, in visited records. One entry may hold many expensive transactions."""

    def evaluate_conditions(self, conditions: Iterable[Step]) -> bool:
        """Whether the state before the transaction satisfies all conditions."""
        return all(map(self._evaluate_condition, conditions))

    def _evaluate_condition(self, condition: Step) -> bool:
        if len(condition) == SHORT:
            field, key, expected = condition
            if field == EMPTY:
                return (next(self._history.keys(*prefix_range(key)), None) is None) is expected
            record = self._records.get(key)
            return (record is not None) is expected if field == EXISTS else _satisfies(record, field, EQUAL, expected)
        field, relation, key, end, expected = condition
        if end is None:
            return (
                self._evaluate_condition((field, key, expected))
                if relation == EQUAL
                else _satisfies(self._records.get(key), field, relation, expected)
            )
        range_key = None
        for range_key in self._history.keys(key, end or None):
            self._charge(0)
            if not _satisfies(self._records[range_key], field, relation, expected):
                return False
        return range_key is not None or _satisfies(None, field, relation, expected)

    def execute_steps(self, steps: Iterable[Step]) -> tuple[Any, ...]:
        """Evaluate the steps and return the result of each. An error rejects the whole transaction."""
        return tuple([self._STEP_HANDLERS[step[0]](self, *full(step)[1:]) for step in steps])

    def execute_txn(
        self, conditions: tuple[Step, ...], then: tuple[Step, ...], otherwise: tuple[Step, ...]
    ) -> tuple[Any, ...]:
        """Evaluate one of two branches. Returns whether the conditions held, and the results of the steps."""
        succeeded = self.evaluate_conditions(conditions)
        return succeeded, self.execute_steps(then if succeeded else otherwise)

    def deleted_keys(self, change: AnyKey | Span) -> Sequence[AnyKey]:
        """Return the keys that an item of `changes` deletes. All earlier items must already be applied."""
        if isinstance(change, tuple):
            return self._reserved.unreserved_keys(self._history, *change)
        return (change,) if change in self._records else ()

    # No key is put twice, or both put and deleted, so a put always replaces the record from before the transaction.

    def _put(
        self, key: AnyKey, value: bytes, prev: bool, lease: int, keep_value: bool, keep_lease: bool
    ) -> tuple[Any, ...]:
        self._check_not_reserved(key)
        if lease and not keep_lease:
            self.leases.append(lease)
        if keep_value or keep_lease:
            current = self._records.get(key)
            if current is None or current[VALUE] is None:
                raise InvalidArgument(details=NO_SUCH_KEY)
            value = current[VALUE] if keep_value else value
            lease = current[LEASE] if keep_lease else lease
        old, record = self._write(key, value, lease)
        return self._revision, record[VERSION], self._charge_and_render(old) if prev and old is not None else None

    def _delete(self, key: AnyKey, prev: bool) -> tuple[Any, ...]:
        self._check_not_reserved(key)
        old = self._current_record(key)
        if old is None:
            return 0, None
        self.changes[key] = None
        return 1, self._charge_and_render(old) if prev and old is not None else None

    def _delete_prefix(self, prefix: AnyKey) -> tuple[Any, ...]:
        return (self._delete_span(prefix_range(prefix)),)

    def _delete_range(self, start: AnyKey, end: AnyKey | None, prev: bool) -> tuple[Any, ...]:
        span = start, end
        old = tuple(self._deletable_records(span)) if prev else None
        return self._delete_span(span), old

    def _deletable_records(self, span: Span) -> Iterator[Record]:
        """Yield the records that deleting this span removes. Skipped reserved records count towards the read limit."""
        for record in self._iter_records(span):
            if self._is_reserved(record[KEY]):
                self._charge(0)
            else:
                yield self._charge_and_render(record)

    def _delete_span(self, span: Span) -> int:
        """Record the deletion of a span, and return the number of keys that it deletes."""
        self._charge_for_changes()
        count = self._reserved.count_unreserved(self._history, *span) - self._count_deleted(span)
        self.changes[span] = None
        self._deleted_spans = intersect([*self._deleted_spans, span], ("", None))
        return count

    def _count_deleted(self, span: Span) -> int:
        """How many keys in this span the earlier steps delete."""
        if not self.changes:
            return 0
        parts = intersect(self._deleted_spans, span)
        if self._feature_level >= 3:
            self._charge(0, _RECORDS_PER_SPAN * len(parts) + len(self._deleted_spans) // _RECORDS_PER_SPAN)
        count = sum([self._reserved.count_unreserved(self._history, *part) for part in parts])
        for key, record in self.changes.items():
            if record is None and not isinstance(key, tuple) and contains(span, key):
                count += not self._is_in_deleted_span(key)
        return count

    def _allocate_id(self, counter: str, count: int) -> tuple[Any, ...]:
        key, mark = COUNTERS_PREFIX + counter, self._reserved.mark_key(counter)
        old = self._records.get(key)
        if mark is not None and mark not in self._records:
            if old is not None or self.changes.get(key) is not None:
                raise InvalidArgument(details=NO_COUNTER)
            self._write(mark, b"", 0)
        first_id, value = allocate_id_block(old, count)
        self._write(key, value, 0)
        return (first_id,)

    def _check_not_reserved(self, key: AnyKey) -> None:
        if self._is_reserved(key):
            raise InvalidArgument(details=RESERVED_KEY)

    def _is_reserved(self, key: AnyKey) -> bool:
        """Whether the key is reserved, or has become a counter in an earlier step."""
        return self._reserved.covers(self._history, key) or (
            isinstance(key, str)
            and key.startswith(COUNTERS_PREFIX)
            and self._reserved.mark_key(key.removeprefix(COUNTERS_PREFIX)) in self.changes
        )

    def _write(self, key: AnyKey, value: bytes, lease: int) -> tuple[Record | None, Record]:
        old = self._records.get(key)
        if old is None:
            self._created_keys.append(key)
        record = self.changes[key] = next_version(old, key, value, self._revision, lease, self._wall_ms)
        return old, record

    # ---------------------------------------------------------------- reading

    def _get(self, key: AnyKey) -> tuple[Any, ...]:
        record = self._current_record(key)
        return (None if record is None else self._charge_and_render(record),)

    def _range(
        self, prefix: AnyKey, limit: int | None, keys_only: bool, start: AnyKey | None, end: AnyKey | None,
        revision: int | None, order: str, descending: bool, min_mod: int, max_mod: int | None, min_create: int,
        max_create: int | None, total: bool, watchable: bool,
    ) -> tuple[Any, ...]:  # fmt: skip
        if revision is not None and self._feature_level >= 4:
            self._history.check_revision(revision, watchable)
        elif revision is not None:
            # Replicas of release 0.3.0 accept a read in a gap, and all replicas must get the same result.
            self._history.check_uncompacted(revision, watchable)
        self._charge_for_changes()
        span = prefix_span(prefix, start, end)
        by_key, more = order == "key", False
        records: list[Record] = []
        for record in self._iter_records(span, revision, descending and by_key):
            if not (
                min_mod <= record[MOD_REVISION] <= (max_mod or MAX_INTEGER)
                and min_create <= record[CREATE_REVISION] <= (max_create or MAX_INTEGER)
            ):
                self._charge(0)
            elif by_key and len(records) == limit:
                more = True
                break
            elif by_key:
                records.append(self._charge_and_render(without_value(record) if keys_only else record))
            else:
                self._charge(0)
                records.append(record)
        if not by_key:
            records.sort(key=itemgetter(_FIELD_POSITIONS[order]), reverse=descending)
            more = limit is not None and len(records) > limit
            records = [without_value(record) if keys_only else self._client_view(record) for record in records[:limit]]
            self._charge(sum(map(wire_bytes, records)), 0)
        return (tuple(records), more, self._count(span, revision)) if total else (tuple(records), more)

    def _count(self, span: Span, revision: int | None) -> int:
        """Count the keys in a span, after the earlier steps or at a past revision."""
        if revision is None:
            created_count = sum([contains(span, key) for key in self._created_keys])
            return self._history.count(*span) + created_count - self._count_deleted(span)
        count = 0
        for _ in self._iter_records(span, revision):
            self._charge(0)
            count += 1
        return count

    def _current_record(self, key: AnyKey) -> Record | None:
        """Return a key's record as modified by the earlier steps."""
        if key in self.changes:
            return self.changes[key]
        if self._deleted_spans and self._is_in_deleted_span(key) and not self._reserved.covers(self._history, key):
            return None
        return self._records.get(key)

    def _is_in_deleted_span(self, key: AnyKey) -> bool:
        position = bisect_right(self._deleted_spans, key, key=itemgetter(0))
        return position > 0 and contains(self._deleted_spans[position - 1], key)

    def _iter_records(self, span: Span, revision: int | None = None, reverse: bool = False) -> Iterator[Record]:
        """Yield a span's records in key order, as modified by the earlier steps or at a past revision."""
        history = self._history
        records: Iterable[Record | None]
        if revision is None:
            keys = history.keys(*span, reverse)
            created_keys = sorted([key for key in self._created_keys if contains(span, key)], reverse=reverse)
            records = map(self._current_record, merge(keys, created_keys, reverse=reverse) if created_keys else keys)
        else:
            records = (history.record_at(key, revision) for key in history.retained_keys(*span, reverse))
        for record in records:
            if record is None:
                # Skipping a deleted key counts as work, because an earlier step may have deleted a million of them.
                self._charge(0)
            else:
                yield record

    def _charge_and_render(self, record: Record) -> Record:
        """Prepare a record for a result, and charge it to the read limit."""
        self._charge(wire_bytes(record))
        return self._client_view(record)

    def _client_view(self, record: Record) -> Record:
        """Apply `client_view` from feature level 3 on. Sessions cache results, so they must match 0.2.0 below that."""
        return record if record[VALUE] or self._feature_level < 3 else client_view(self._history, record)

    def _charge_for_changes(self) -> None:
        if self._feature_level >= 3:
            self._charge(0, len(self.changes) // _CHANGES_PER_RECORD)

    def _charge(self, size: int, records: int = 1) -> None:
        """Charge a read to the transaction's limits. Raises RequestTooLarge if a limit is exceeded."""
        self.records_visited += records
        self.bytes_returned += size
        if self.records_visited > self._next_progress_at:
            self._next_progress_at = self.records_visited + PROGRESS_INTERVAL_KEYS
            self._history.report_progress()
        if self.records_visited > self._max_records or self.bytes_returned > self._max_bytes:
            raise RequestTooLarge(READ_LIMIT_MESSAGE)

    _STEP_HANDLERS: ClassVar[dict[str, Callable[..., tuple[Any, ...]]]] = {
        "put": _put,
        "delete": _delete,
        "delete_prefix": _delete_prefix,
        "delete_range": _delete_range,
        "allocate_id": _allocate_id,
        "get": _get,
        "range": _range,
        TXN: execute_txn,
    }
    """The handler of each step. Bound methods would put every draft in a reference cycle."""


class ReadDraft(Draft):
    """A read-only transaction. It is not replicated, so its limits and methods do not depend on the feature level."""

    def __init__(self, history: History, max_count_keys: int) -> None:
        super().__init__(history, FEATURE_LEVEL, 0)
        self._max_count_keys = max_count_keys

    def _count(self, span: Span, revision: int | None) -> int:
        count, work = count_keys_at(self._history, span, revision or self._history.revision, self._max_count_keys)
        self._charge(0, work)
        return super()._count(span, revision) if count is None else count
