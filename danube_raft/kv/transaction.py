"""A transaction on its way through the state machine.

`Draft` goes through the steps and notes what each would change and return. The store stays as it is, so an error in the last
step refuses the whole transaction. Afterwards the machine takes all noted changes at once, in one revision.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, ClassVar

from danube_raft.errors import InvalidArgument, RequestTooLarge
from danube_raft.kv.history import History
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
from danube_raft.kv.reserved import Reserved
from danube_raft.kv.results import NO_COUNTER, NO_SUCH_KEY, RESERVED_KEY
from danube_raft.kv.spans import Span, contains, overlap, span_of_prefix
from danube_raft.wire.arguments import COUNTERS
from danube_raft.wire.byte_key import AnyKey, below
from danube_raft.wire.limits import MAX_INTEGER, MAX_READ_BYTES, MAX_READ_RECORDS
from danube_raft.wire.transactions import EMPTY, EQUAL, EXISTS, RELATIONS, SHORT, TXN, Step, full

_PLACES = {
    "key": KEY,
    "value": VALUE,
    "version": VERSION,
    "mod_revision": MOD_REVISION,
    "create_revision": CREATE_REVISION,
    "lease": LEASE,
}


def next_block(counter: Record | None, count: int) -> tuple[int, bytes]:
    """The first of `count` new ids, and the new value of the counter. Raises InvalidArgument if fewer are left.

    The counter is a record, and not in the memory of a leader: its successor would allocate the same ids again."""
    # The value is a number: no other command may write below the counters.
    last = 0 if counter is None else int(counter[VALUE] or 0)
    if last + count > MAX_INTEGER:
        raise InvalidArgument(details=MAX_INTEGER - last)
    return last + 1, b"%d" % (last + count)


def _holds(record: Record | None, field: str, relation: str, expected: Any) -> bool:
    """Whether a record fulfils a condition. A key that does not exist has no value, and zeros for the rest."""
    if record is None:
        return field != "value" and RELATIONS[relation](0, expected)
    return RELATIONS[relation](record[_PLACES[field]], expected)


class Draft:
    """The changes and the results of the steps that are done, one by one."""

    def __init__(self, history: History, reserved: Reserved, wall_ms: int) -> None:
        self.changes: dict[AnyKey | Span, Record | None] = {}
        """In the order of the steps. By key: the new record, or None if the key is deleted. By span: None, since its keys are deleted."""
        self.leases: list[int] = []
        """Those that the steps put keys under."""
        self._spans: list[Span] = []
        """Those among them. Their keys are looked up at the end: a transaction that is refused must not cost more than its reads may,
        however many there are."""
        self._new: list[AnyKey] = []
        """The keys among them that the store does not have."""
        self._history = history
        self._records = history.records
        self._reserved = reserved
        self._revision = history.revision + 1
        self._wall_ms = wall_ms
        self._records_left = MAX_READ_RECORDS
        self._bytes_left = MAX_READ_BYTES

    def hold(self, conditions: Iterable[Step]) -> bool:
        """Whether the state before the transaction fulfils all conditions."""
        return all(map(self._hold, conditions))

    def _hold(self, condition: Step) -> bool:
        if len(condition) == SHORT:
            field, key, expected = condition
            if field == EMPTY:
                return (next(self._history.keys(*below(key)), None) is None) is expected
            record = self._records.get(key)
            return (
                (record is not None) is expected
                if field == EXISTS
                else _holds(record, field, EQUAL, expected)
            )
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
        """Note what these steps change; returns the result of each. An error refuses the whole transaction."""
        return tuple([self._STEPS[step[0]](self, *full(step)[1:]) for step in steps])

    def _txn(
        self, conditions: tuple[Step, ...], then: tuple[Step, ...], otherwise: tuple[Step, ...]
    ) -> tuple[Any, ...]:
        held = self.hold(conditions)
        return held, self.take(then if held else otherwise)

    def deleted_keys(self, change: AnyKey | Span) -> Sequence[AnyKey]:
        """The keys that one of the `changes` deletes. Those of the earlier ones must be deleted already."""
        if isinstance(change, tuple):
            return self._reserved.other_keys(self._history, *change)
        return (change,) if change in self._records else ()

    # No key is put twice, or put and deleted. So where a step puts, the store has the record from before the transaction.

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
        return (self._delete_span(below(prefix)),)

    def _delete_range(self, start: AnyKey, end: AnyKey | None, prev: bool) -> tuple[Any, ...]:
        span = start, end
        old = tuple(self._free_records(span)) if prev else None
        return self._delete_span(span), old

    def _free_records(self, span: Span) -> Iterator[Record]:
        """The records that a delete of this span removes, for a result. The reserved ones that it passes count as read."""
        for record in self._records_in(span):
            if self._is_reserved(record[KEY]):
                self._spend(0)
            else:
                yield self._returned(record)

    def _delete_span(self, span: Span) -> int:
        """Note that these keys are deleted. Returns their number."""
        count = self._reserved.other_count(self._history, *span) - self._deleted_in(span)
        self.changes[span] = None
        self._spans.append(span)
        return count

    def _deleted_in(self, span: Span) -> int:
        """How many keys in this span the earlier steps delete."""
        if not self.changes:
            return 0
        parts = overlap(self._spans, span)
        count = sum([self._reserved.other_count(self._history, *part) for part in parts])
        for key, record in self.changes.items():
            if record is None and not isinstance(key, tuple) and contains(span, key):
                count += not any(contains(part, key) for part in parts)
        return count

    def _allocate_id(self, counter: str, count: int) -> tuple[Any, ...]:
        key, mark = COUNTERS + counter, self._reserved.mark_of(counter)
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
            and key.startswith(COUNTERS)
            and self._reserved.mark_of(key.removeprefix(COUNTERS)) in self.changes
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
    ) -> tuple[Any, ...]:  # fmt: skip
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
            found = [without_value(record) if keys_only else record for record in found[:limit]]
            self._spend(sum(map(wire_bytes, found)), 0)
        return (tuple(found), more, self._count(span, revision)) if total else (tuple(found), more)

    def _count(self, span: Span, revision: int | None) -> int:
        """How many keys there are in this span."""
        if revision is None:
            new = sum([contains(span, key) for key in self._new])
            return self._history.count(*span) + new - self._deleted_in(span)
        count = 0
        for _ in self._records_in(span, revision):
            self._spend(0)
            count += 1
        return count

    def _present(self, key: AnyKey) -> Record | None:
        """The record after the earlier steps."""
        if key in self.changes:
            return self.changes[key]
        is_deleted = any(contains(span, key) for span in self._spans) and not self._reserved.covers(
            self._history, key
        )
        return None if is_deleted else self._records.get(key)

    def _records_in(self, span: Span, revision: int | None = None, reverse: bool = False) -> Iterator[Record]:
        """The records of these keys after the earlier steps, or at a past revision, in the order of the keys."""
        history = self._history
        found: Iterable[Record | None]
        if revision is None:
            keys = history.keys(*span, reverse)
            new = sorted([key for key in self._new if contains(span, key)], reverse=reverse)
            found = map(self._present, merge(keys, new, reverse=reverse) if new else keys)
        else:
            history.check_revision(revision)
            found = (history.at(key, revision) for key in history.past_keys(*span, reverse))
        for record in found:
            if record is None:
                # Each range passes the keys that an earlier step has deleted. There may be a million of them.
                self._spend(0)
            else:
                yield record

    def _returned(self, record: Record) -> Record:
        """The record, for a result."""
        self._spend(wire_bytes(record))
        return record

    def _spend(self, size: int, records: int = 1) -> None:
        """Count what a read has found. Raises RequestTooLarge if that is too much for one transaction."""
        self._records_left -= records
        self._bytes_left -= size
        if self._records_left < 0 or self._bytes_left < 0:
            raise RequestTooLarge

    _STEPS: ClassVar[dict[str, Callable[..., tuple[Any, ...]]]] = {
        "put": _put,
        "delete": _delete,
        "delete_prefix": _delete_prefix,
        "delete_range": _delete_range,
        "allocate_id": _allocate_id,
        "get": _get,
        "range": _range,
        TXN: _txn,
    }
    """By name: what takes the step. With bound methods each draft would refer to itself, and wait for the garbage collector."""
