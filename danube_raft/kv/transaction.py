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
from danube_raft.kv.counts import count_at
from danube_raft.kv.history import PROGRESS_KEYS, History
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.record import (
    CREATE_REVISION,
    KEY,
    LEASE,
    MOD_REVISION,
    VALUE,
    VERSION,
    Record,
    successor,
    wire_bytes,
    without_value,
)
from danube_raft.kv.reserved import readable, reserved_at
from danube_raft.kv.results import NO_COUNTER, NO_SUCH_KEY, RESERVED_KEY, TOO_MUCH_READ
from danube_raft.kv.spans import Span, contains, overlap, span_of_prefix
from danube_raft.wire import level_2
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import AnyKey, next_key, prefix_range
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE, MAX_INTEGER, MAX_READ_BYTES, MAX_READ_RECORDS, MAX_STEPS
from danube_raft.wire.transactions import EMPTY, EQUAL, EXISTS, RELATIONS, SHORT, TXN, Step, full, iter_steps

_PLACES = {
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


def visits(history: History, conditions: tuple[Step, ...], *branches: tuple[Step, ...]) -> int | None:
    """Estimate how many records a transaction's ranges would visit now. Returns None if it uses only single keys."""
    steps = list(iter_steps(*branches))
    compared = [*conditions, *(condition for step in steps if step[0] == TXN for condition in step[1])]
    spans = [(each[2], each[3] or None) for each in compared if len(each) > SHORT and each[3] is not None]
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
            count = history.count(*span_of_prefix(prefix, start, end))
            if revision is not None:
                count += len(history.events) - history.position(revision)
            elif limit is not None and order == "key" and not any(filters):
                count = min(count, limit + 1)
            counts.append(count)
    if len(steps) > MAX_STEPS:
        counts.append(len(steps) ** 2 // _CHANGES_PER_RECORD)
    return min(sum(counts), MAX_READ_RECORDS) if counts else None


def next_block(counter: Record | None, count: int) -> tuple[int, bytes]:
    """Return the first of `count` new IDs and the counter's new value. Raises InvalidArgument if too few are left.

    A counter is a replicated record. If it lived in the leader's memory, the next leader would allocate the same IDs.
    """
    # The value is always a number, because no other command may write a counter.
    last = 0 if counter is None else int(counter[VALUE] or 0)
    if last + count > MAX_INTEGER:
        raise InvalidArgument(details=MAX_INTEGER - last)
    return last + 1, b"%d" % (last + count)


def _holds(record: Record | None, field: str, relation: str, expected: Any) -> bool:
    """Whether a record satisfies a condition. An absent key has no value, and zero in all other fields."""
    if record is None and field == "value":
        return False
    found: Any = 0 if record is None else record[_PLACES[field]]
    if field == "lease":
        # Flipping the sign bit orders the IDs as etcd's signed ones.
        found, expected = found ^ FIRST_NEGATIVE_LEASE, expected ^ FIRST_NEGATIVE_LEASE
    return RELATIONS[relation](found, expected)


class Draft:
    """The accumulated changes of a transaction while its steps are evaluated."""

    def __init__(self, history: History, feature_level: int, wall_ms: int) -> None:
        self.changes: dict[AnyKey | Span, Record | None] = {}
        """Changes in step order. A key maps to its new record, or to None if deleted. A deleted span maps to None."""
        self.leases: list[int] = []
        """The leases that the steps attach keys to."""
        self._spans: list[Span] = []
        """The deleted spans, sorted and disjoint. Their keys are enumerated only at the end, so that a rejected
        transaction costs no more than its read limit, however many keys it would delete."""
        self._new: list[AnyKey] = []
        """Keys that the transaction creates."""
        self._history = history
        self._records = history.records
        self._feature_level = feature_level
        self._reserved = reserved_at(feature_level)
        self._revision = history.revision + 1
        self._wall_ms = wall_ms
        self._max_records, self._max_bytes = read_limits(feature_level)
        self.records_spent = self.bytes_spent = 0
        self._progress_at = PROGRESS_KEYS
        """When to report progress next, in visited records. One entry may hold many expensive transactions."""

    def hold(self, conditions: Iterable[Step]) -> bool:
        """Whether the state before the transaction satisfies all conditions."""
        return all(map(self._hold, conditions))

    def _hold(self, condition: Step) -> bool:
        if len(condition) == SHORT:
            field, key, expected = condition
            if field == EMPTY:
                return (next(self._history.keys(*prefix_range(key)), None) is None) is expected
            record = self._records.get(key)
            return (record is not None) is expected if field == EXISTS else _holds(record, field, EQUAL, expected)
        field, relation, key, end, expected = condition
        if end is None:
            return (
                self._hold((field, key, expected))
                if relation == EQUAL
                else _holds(self._records.get(key), field, relation, expected)
            )
        found = None
        for found in self._history.keys(key, end or None):
            self._spend(0)
            if not _holds(self._records[found], field, relation, expected):
                return False
        return found is not None or _holds(None, field, relation, expected)

    def take(self, steps: Iterable[Step]) -> tuple[Any, ...]:
        """Evaluate the steps and return the result of each. An error rejects the whole transaction."""
        return tuple([self._STEPS[step[0]](self, *full(step)[1:]) for step in steps])

    def nested(
        self, conditions: tuple[Step, ...], then: tuple[Step, ...], otherwise: tuple[Step, ...]
    ) -> tuple[Any, ...]:
        """Evaluate one of two branches. Returns whether the conditions held, and the results of the steps."""
        held = self.hold(conditions)
        return held, self.take(then if held else otherwise)

    def deleted_keys(self, change: AnyKey | Span) -> Sequence[AnyKey]:
        """Return the keys that an item of `changes` deletes. All earlier items must already be applied."""
        if isinstance(change, tuple):
            return self._reserved.other_keys(self._history, *change)
        return (change,) if change in self._records else ()

    # No key is put twice, or both put and deleted, so a put always replaces the record from before the transaction.

    def _put(
        self, key: AnyKey, value: bytes, prev: bool, lease: int, keep_value: bool, keep_lease: bool
    ) -> tuple[Any, ...]:
        self._check_free(key)
        if lease and not keep_lease:
            self.leases.append(lease)
        if keep_value or keep_lease:
            present = self._records.get(key)
            if present is None or present[VALUE] is None:
                raise InvalidArgument(details=NO_SUCH_KEY)
            value = present[VALUE] if keep_value else value
            lease = present[LEASE] if keep_lease else lease
        old, record = self._write(key, value, lease)
        return self._revision, record[VERSION], self._returned(old) if prev and old is not None else None

    def _delete(self, key: AnyKey, prev: bool) -> tuple[Any, ...]:
        self._check_free(key)
        old = self._present(key)
        if old is None:
            return 0, None
        self.changes[key] = None
        return 1, self._returned(old) if prev and old is not None else None

    def _delete_prefix(self, prefix: AnyKey) -> tuple[Any, ...]:
        return (self._delete_span(prefix_range(prefix)),)

    def _delete_range(self, start: AnyKey, end: AnyKey | None, prev: bool) -> tuple[Any, ...]:
        span = start, end
        old = tuple(self._free_records(span)) if prev else None
        return self._delete_span(span), old

    def _free_records(self, span: Span) -> Iterator[Record]:
        """Yield the records that deleting this span removes. Skipped reserved records count towards the read limit."""
        for record in self._records_in(span):
            if self._is_reserved(record[KEY]):
                self._spend(0)
            else:
                yield self._returned(record)

    def _delete_span(self, span: Span) -> int:
        """Record the deletion of a span, and return the number of keys that it deletes."""
        self._spend_on_changes()
        count = self._reserved.other_count(self._history, *span) - self._deleted_in(span)
        self.changes[span] = None
        self._spans = overlap([*self._spans, span], ("", None))
        return count

    def _deleted_in(self, span: Span) -> int:
        """How many keys in this span the earlier steps delete."""
        if not self.changes:
            return 0
        parts = overlap(self._spans, span)
        if self._feature_level >= 3:
            self._spend(0, _RECORDS_PER_SPAN * len(parts) + len(self._spans) // _RECORDS_PER_SPAN)
        count = sum([self._reserved.other_count(self._history, *part) for part in parts])
        for key, record in self.changes.items():
            if record is None and not isinstance(key, tuple) and contains(span, key):
                count += not self._in_deleted_span(key)
        return count

    def _allocate_id(self, counter: str, count: int) -> tuple[Any, ...]:
        key, mark = COUNTERS_PREFIX + counter, self._reserved.mark_of(counter)
        old = self._records.get(key)
        if mark is not None and mark not in self._records:
            if old is not None or self.changes.get(key) is not None:
                raise InvalidArgument(details=NO_COUNTER)
            self._write(mark, b"", 0)
        first, value = next_block(old, count)
        self._write(key, value, 0)
        return (first,)

    def _check_free(self, key: AnyKey) -> None:
        if self._is_reserved(key):
            raise InvalidArgument(details=RESERVED_KEY)

    def _is_reserved(self, key: AnyKey) -> bool:
        """Whether the key is reserved, or has become a counter in an earlier step."""
        return self._reserved.covers(self._history, key) or (
            isinstance(key, str)
            and key.startswith(COUNTERS_PREFIX)
            and self._reserved.mark_of(key.removeprefix(COUNTERS_PREFIX)) in self.changes
        )

    def _write(self, key: AnyKey, value: bytes, lease: int) -> tuple[Record | None, Record]:
        old = self._records.get(key)
        if old is None:
            self._new.append(key)
        record = self.changes[key] = successor(old, key, value, self._revision, lease, self._wall_ms)
        return old, record

    # ---------------------------------------------------------------- reading

    def _get(self, key: AnyKey) -> tuple[Any, ...]:
        record = self._present(key)
        return (None if record is None else self._returned(record),)

    def _range(
        self, prefix: AnyKey, limit: int | None, keys_only: bool, start: AnyKey | None, end: AnyKey | None, revision: int | None,
        order: str, descending: bool, min_mod: int, max_mod: int | None, min_create: int, max_create: int | None, total: bool,
        watchable: bool,
    ) -> tuple[Any, ...]:  # fmt: skip
        if revision is not None and self._feature_level >= 4:
            self._history.check_revision(revision, watchable)
        elif revision is not None:
            # Replicas of release 0.3.0 accept a read in a gap, and all replicas must get the same result.
            self._history.check_uncompacted(revision, watchable)
        self._spend_on_changes()
        span = span_of_prefix(prefix, start, end)
        by_key, more = order == "key", False
        found: list[Record] = []
        for record in self._records_in(span, revision, descending and by_key):
            if not (
                min_mod <= record[MOD_REVISION] <= (max_mod or MAX_INTEGER)
                and min_create <= record[CREATE_REVISION] <= (max_create or MAX_INTEGER)
            ):
                self._spend(0)
            elif by_key and len(found) == limit:
                more = True
                break
            elif by_key:
                found.append(self._returned(without_value(record) if keys_only else record))
            else:
                self._spend(0)
                found.append(record)
        if not by_key:
            found.sort(key=itemgetter(_PLACES[order]), reverse=descending)
            more = limit is not None and len(found) > limit
            found = [without_value(record) if keys_only else self._readable(record) for record in found[:limit]]
            self._spend(sum(map(wire_bytes, found)), 0)
        return (tuple(found), more, self._count(span, revision)) if total else (tuple(found), more)

    def _count(self, span: Span, revision: int | None) -> int:
        """Count the keys in a span, after the earlier steps or at a past revision."""
        if revision is None:
            new = sum([contains(span, key) for key in self._new])
            return self._history.count(*span) + new - self._deleted_in(span)
        count = 0
        for _ in self._records_in(span, revision):
            self._spend(0)
            count += 1
        return count

    def _present(self, key: AnyKey) -> Record | None:
        """Return a key's record as modified by the earlier steps."""
        if key in self.changes:
            return self.changes[key]
        if self._spans and self._in_deleted_span(key) and not self._reserved.covers(self._history, key):
            return None
        return self._records.get(key)

    def _in_deleted_span(self, key: AnyKey) -> bool:
        after = bisect_right(self._spans, key, key=itemgetter(0))
        return after > 0 and contains(self._spans[after - 1], key)

    def _records_in(self, span: Span, revision: int | None = None, reverse: bool = False) -> Iterator[Record]:
        """Yield a span's records in key order, as modified by the earlier steps or at a past revision."""
        history = self._history
        found: Iterable[Record | None]
        if revision is None:
            keys = history.keys(*span, reverse)
            new = sorted([key for key in self._new if contains(span, key)], reverse=reverse)
            found = map(self._present, merge(keys, new, reverse=reverse) if new else keys)
        else:
            found = (history.at(key, revision) for key in history.past_keys(*span, reverse))
        for record in found:
            if record is None:
                # Skipping a deleted key counts as work, because an earlier step may have deleted a million of them.
                self._spend(0)
            else:
                yield record

    def _returned(self, record: Record) -> Record:
        """Prepare a record for a result, and charge it to the read limit."""
        self._spend(wire_bytes(record))
        return self._readable(record)

    def _readable(self, record: Record) -> Record:
        """Apply `readable` from feature level 3 on. Sessions cache results, so they must match 0.2.0 below that."""
        return record if record[VALUE] or self._feature_level < 3 else readable(self._history, record)

    def _spend_on_changes(self) -> None:
        if self._feature_level >= 3:
            self._spend(0, len(self.changes) // _CHANGES_PER_RECORD)

    def _spend(self, size: int, records: int = 1) -> None:
        """Charge a read to the transaction's limits. Raises RequestTooLarge if a limit is exceeded."""
        self.records_spent += records
        self.bytes_spent += size
        if self.records_spent > self._progress_at:
            self._progress_at = self.records_spent + PROGRESS_KEYS
            self._history.progress()
        if self.records_spent > self._max_records or self.bytes_spent > self._max_bytes:
            raise RequestTooLarge(TOO_MUCH_READ)

    _STEPS: ClassVar[dict[str, Callable[..., tuple[Any, ...]]]] = {
        "put": _put,
        "delete": _delete,
        "delete_prefix": _delete_prefix,
        "delete_range": _delete_range,
        "allocate_id": _allocate_id,
        "get": _get,
        "range": _range,
        TXN: nested,
    }
    """The handler of each step. Bound methods would put every draft in a reference cycle."""


class ReadDraft(Draft):
    """A read-only transaction. It is not replicated, so its limits and methods do not depend on the feature level."""

    def __init__(self, history: History, max_count_keys: int) -> None:
        super().__init__(history, FEATURE_LEVEL, 0)
        self._max_count_keys = max_count_keys

    def _count(self, span: Span, revision: int | None) -> int:
        count, work = count_at(self._history, span, revision or self._history.revision, self._max_count_keys)
        self._spend(0, work)
        return super()._count(span, revision) if count is None else count
