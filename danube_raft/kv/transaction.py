"""Evaluates transactions without modifying the store.

A `TxnDraft` executes the steps and records each step's changes and result. The store is not modified during evaluation,
so an error in any step rejects the whole transaction. `machine.py` then applies all recorded changes atomically, in one
revision.

No step visits all earlier changes, so the cost is linear in the steps and in the records that they visit, apart from
sorting.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice, repeat
from operator import countOf, itemgetter
from typing import Any, ClassVar

from sortedcontainers import SortedKeyList

from danube_raft.errors import InvalidArgument, RequestTooLarge
from danube_raft.kv.counts import count_keys_at
from danube_raft.kv.history import PROGRESS_INTERVAL_KEYS, History
from danube_raft.kv.key_index import KeyIndex
from danube_raft.kv.limits import FEATURE_LEVEL
from danube_raft.kv.lock_index import LockIndex
from danube_raft.kv.record import WIRE_OVERHEAD_BYTES, Record, next_version, wire_bytes, without_value
from danube_raft.kv.reserved import client_view, reserved_keys_for_level
from danube_raft.kv.results import KEY_IS_NOT_A_COUNTER, NO_SUCH_KEY, READ_LIMIT_MESSAGE, RESERVED_KEY, leased_key_error
from danube_raft.kv.spans import Span, contains, intersect, prefix_span
from danube_raft.wire import features
from danube_raft.wire import key_operations as key_ops
from danube_raft.wire.arguments import COUNTER_MARKER_KEYS_PREFIX, COUNTERS_PREFIX
from danube_raft.wire.byte_key import AnyKey, prefix_end, prefix_range
from danube_raft.wire.codec import WireArray, new_tuple
from danube_raft.wire.declarations import OMITTED, Handlers, RemovedResult
from danube_raft.wire.limits import (
    DEFAULT_MAX_REQUEST_BYTES,
    DEFAULT_MAX_TXN_STEPS,
    FIRST_NEGATIVE_LEASE_ID,
    LEVEL_2_MAX_READ_BYTES,
    LEVEL_2_MAX_READ_RECORDS,
    MAX_INTEGER,
    MAX_READ_BYTES,
    MAX_READ_RECORDS,
    READ_BYTES_PER_TXN_STEP,
    READ_RECORDS_PER_TXN_STEP,
)
from danube_raft.wire.records import (
    CREATE_REVISION,
    KEY,
    LEASE,
    MOD_REVISION,
    RECORD_FIELDS,
    VALUE,
    VERSION,
    WireRecord,
)
from danube_raft.wire.transactions import (
    EMPTY,
    EXISTS,
    RELATIONS,
    STEP_NAME,
    Branch,
    DeletePrefixStep,
    DeleteRangeResult,
    DeleteRangeStep,
    GetStep,
    PutStep,
    RangeStep,
    RangeStepResult,
    ReadTxnOp,
    TxnOp,
    TxnResult,
    WireCondition,
    parse_condition,
    parse_step,
)

_CHANGES_PER_READ_COST_UNIT = 16
"""At feature levels 3 and 4, each range read or delete counts this many earlier changes as one visited record."""
READ_COST_PER_DELETED_SPAN = 4
"""The cost, in visited records, of counting the keys in one span that an earlier step has deleted."""
_BATCH_RECORDS = 200
"""A range collects this many records at a time, before it charges them or drops those beyond its limit."""
_NO_LIMIT = 1 << 30
"""More records than any read limit allows, and few enough for `islice` on every platform."""
_MARKS_START = COUNTER_MARKER_KEYS_PREFIX
_MARKS_END = prefix_end(COUNTER_MARKER_KEYS_PREFIX) or ""
"""`client_view` changes no record outside this span."""


def read_limits(feature_level: int) -> tuple[int, int]:
    """Return the maximum number of records that one command may visit, and of bytes that it may return."""
    if feature_level < features.LARGE_TRANSACTIONS:
        return LEVEL_2_MAX_READ_RECORDS, LEVEL_2_MAX_READ_BYTES
    return MAX_READ_RECORDS, MAX_READ_BYTES


def reads_end_of_queue(step: RangeStep) -> bool:
    """Whether a range asks for the oldest or newest key, as etcd's lock recipes do."""
    has_other_filter = step.min_mod_revision or step.max_mod_revision or step.min_create_revision
    return (step.order, step.limit, step.revision) == ("create_revision", 1, None) and not has_other_filter


def has_revision_filter(step: RangeStep) -> bool:
    """Whether a range may skip records because of their revisions."""
    return bool(step.min_mod_revision or step.max_mod_revision or step.min_create_revision or step.max_create_revision)


def _filter_by_revisions(step: RangeStep, records: Iterable[Record]) -> Iterator[Record]:
    min_mod_revision = step.min_mod_revision
    max_mod_revision = step.max_mod_revision or MAX_INTEGER
    min_create_revision = step.min_create_revision
    max_create_revision = step.max_create_revision or MAX_INTEGER
    return (
        record
        for record in records
        if min_mod_revision <= record[MOD_REVISION] <= max_mod_revision
        and min_create_revision <= record[CREATE_REVISION] <= max_create_revision
    )


def _convert_marks(records: Iterable[Record], convert: Callable[[Record], Record]) -> Iterator[Record]:
    """Like `map`, but without a call for a record that cannot be the mark of a counter."""
    return (
        record if record[VALUE] or not _MARKS_START <= record[KEY] < _MARKS_END else convert(record)
        for record in records
    )


def allocate_id_block(counter: Record | None, count: int, new_counter_value: int) -> tuple[int, bytes]:
    """Return the first of `count` new IDs and the counter's new value. Raises InvalidArgument if too few are left.

    A counter is a replicated record. If it lived in the leader's memory, the next leader would allocate the same IDs.
    """
    # The value is always a number, because no other command may write a counter.
    last_id = new_counter_value if counter is None else int(counter[VALUE] or 0)
    if last_id + count > MAX_INTEGER:
        raise InvalidArgument(details=MAX_INTEGER - last_id)
    return last_id + 1, b"%d" % (last_id + count)


def record_satisfies_condition(record: WireRecord | None, field: str, relation: str, expected: Any) -> bool:
    """Whether a record satisfies a condition. An absent key has no value, and zero in all other fields."""
    if record is None and field == "value":
        return False
    actual: Any = 0 if record is None else record[RECORD_FIELDS[field]]
    if field == "lease":
        # Flipping the sign bit orders the IDs as etcd's signed ones.
        actual = actual ^ FIRST_NEGATIVE_LEASE_ID
        expected = expected ^ FIRST_NEGATIVE_LEASE_ID
    return RELATIONS[relation](actual, expected)


class _KeySet:
    """Keys that are sorted only if a later step has a range, which most transactions do not."""

    __slots__ = ("_index", "unsorted_keys")

    def __init__(self) -> None:
        self.unsorted_keys: list[AnyKey] = []
        self._index: KeyIndex | None = None

    def _sorted(self) -> KeyIndex | None:
        if self.unsorted_keys:
            self._index = self._index or KeyIndex()
            self._index.add_sorted(sorted(self.unsorted_keys))
            self.unsorted_keys.clear()
        return self._index

    def keys(self, span: Span, reverse: bool = False) -> Iterable[AnyKey]:
        index = self._sorted()
        return index.irange(*span, (True, False), reverse) if index else ()

    def count(self, span: Span) -> int:
        index = self._sorted()
        start, end = span
        if not index:
            return 0
        end_position = len(index) if end is None else index.bisect_left(end)
        count: int = end_position - index.bisect_left(start)
        return max(0, count)

    def remove(self, span: Span) -> None:
        if index := self._sorted():
            index.remove_sorted(list(self.keys(span)))


class TxnDraft:
    """The accumulated changes of a transaction while its steps are evaluated."""

    _handlers: ClassVar[Handlers[TxnDraft]] = {}
    """The handler of each step. Bound methods would put every draft in a reference cycle."""
    _is_replicated: ClassVar[bool] = True

    def __init__(
        self,
        history: History,
        feature_level: int,
        wall_ms: int,
        new_counter_value: int = 0,
        lock_index: LockIndex | None = None,
    ) -> None:
        self.changes: dict[AnyKey | Span, Record | None] = {}
        """Changes in step order. A key maps to its new record, or to None if deleted. A deleted span maps to None."""
        self.leased_puts: list[tuple[AnyKey, int]] = []
        """The key and the lease of each put that names a lease."""
        self._deleted_spans: Any = ()
        """The deleted spans, sorted and disjoint. Their keys are enumerated only at the end, so that a rejected
        transaction costs no more than its read limit, however many keys it would delete."""
        self._created_keys = _KeySet()
        self._deleted_keys = _KeySet()
        """The keys that were deleted one by one, and are in no deleted span."""

        self._history = history
        self._lock_index = lock_index
        self._records = history.records
        self._feature_level = feature_level
        self._reserved_keys = reserved_keys_for_level(feature_level)
        self._revision = history.revision + 1
        self._wall_ms = wall_ms
        self._new_counter_value = new_counter_value

        self._max_records, self._max_bytes = read_limits(feature_level)
        self._max_result_bytes = MAX_INTEGER
        """The limit that a read asks for. It exempts no record."""
        self.records_visited = 0
        self.bytes_returned = 0
        self._has_large_limits = feature_level >= features.LARGE_REQUESTS
        self._step_count = 0
        self._exempt_bytes = 0
        """The largest record, if it exceeds the default request size. It does not count towards the limit."""
        self._progress_report_threshold = PROGRESS_INTERVAL_KEYS
        """When to report progress next, in visited records. One entry may hold many expensive transactions."""

    def evaluate_conditions(self, conditions: Iterable[WireCondition]) -> bool:
        """Whether the state before the transaction satisfies all conditions."""
        return all(map(self._evaluate_condition, conditions))

    def _evaluate_condition(self, condition: WireCondition) -> bool:
        field, relation, key, end, expected = parse_condition(condition)
        if field == EMPTY:
            is_empty = next(self._history.keys(*prefix_range(key)), None) is None
            return is_empty is expected
        if field == EXISTS:
            return (key in self._records) is expected
        if end is None:
            record = self._records.get(key)
            comparable_record = self._to_comparable_record(record) if record else None
            return record_satisfies_condition(comparable_record, field, relation, expected)

        return self._evaluate_range_condition((key, end or None), field, relation, expected)

    def _evaluate_range_condition(self, span: Span, field: str, relation: str, expected: Any) -> bool:
        """Every key in a range must satisfy the condition. An empty range counts as one absent key."""
        visited_before = self.records_visited
        records = self._visit(map(self._records.__getitem__, self._history.keys(*span)))
        if field == "value":
            records = _convert_marks(records, self._to_comparable_record)
        actual_values: Iterator[Any] = map(itemgetter(RECORD_FIELDS[field]), records)
        expected_value = expected
        if field == "lease":
            actual_values = map(FIRST_NEGATIVE_LEASE_ID.__xor__, actual_values)
            expected_value ^= FIRST_NEGATIVE_LEASE_ID

        if not all(map(RELATIONS[relation], actual_values, repeat(expected_value))):
            self._consume_read_budget(0)  # the record that ended the scan
            return False
        return self.records_visited > visited_before or record_satisfies_condition(None, field, relation, expected)

    def execute_steps(self, steps: Branch) -> tuple[WireArray, ...]:
        """Evaluate the steps and return the result of each. An error rejects the whole transaction."""
        results = []
        for step in steps:
            self._step_count += 1
            if self._step_count > DEFAULT_MAX_TXN_STEPS and self._has_large_limits:
                self._max_records += READ_RECORDS_PER_TXN_STEP
                self._max_bytes += READ_BYTES_PER_TXN_STEP
                if not self._step_count % PROGRESS_INTERVAL_KEYS:
                    self._history.report_progress()

            op = parse_step(step)
            results.append(op.result_to_wire(self._handlers[step[STEP_NAME]](self, op)))
        return tuple(results)

    def execute_txn(self, txn: TxnOp | ReadTxnOp) -> TxnResult:
        """Evaluate the branch that the conditions select."""
        succeeded = self.evaluate_conditions(txn.compare)
        return TxnResult(succeeded, self.execute_steps(txn.then if succeeded else txn.else_))

    TxnOp.handler(_handlers)(execute_txn)

    def deleted_keys(self, change: AnyKey | Span) -> Sequence[AnyKey]:
        """Return the keys that an item of `changes` deletes. All earlier items must already be applied."""
        if isinstance(change, tuple):
            return self._reserved_keys.unreserved_keys(self._history, *change)
        return (change,) if change in self._records else ()

    # No key is put twice, or both put and deleted, so a put always replaces the record from before the transaction.

    @PutStep.handler(_handlers)
    def _put(self, step: PutStep) -> key_ops.PutOpResult:
        key = step.key
        value = step.value
        lease = step.lease or 0
        self._check_not_reserved(key)
        if lease and not step.keep_lease:
            self.leased_puts.append((key, lease))

        if step.keep_value or step.keep_lease:
            current_record = self._records.get(key)
            if current_record is None or current_record[VALUE] is None:
                raise InvalidArgument(details=NO_SUCH_KEY)
            if step.keep_value:
                value = current_record[VALUE]
            if step.keep_lease:
                lease = current_record[LEASE]

        old_record, record = self._write(key, value, lease)
        drops_lease_unasked = step.lease is OMITTED and old_record is not None and old_record[LEASE] != lease
        if drops_lease_unasked and self._feature_level >= features.LEASE_PROTECTION:
            raise leased_key_error(key)
        previous_record = self._prepare_record_for_result(old_record) if step.prev and old_record is not None else None
        return new_tuple(key_ops.PutOpResult, (self._revision, record[VERSION], previous_record))

    @key_ops.DeleteOp.handler(_handlers)
    def _delete(self, step: key_ops.DeleteOp) -> key_ops.DeleteResult:
        self._check_not_reserved(step.key)
        old_record = self._current_record(step.key)
        if old_record is None:
            return key_ops.DeleteResult(removed_count=0, previous=None)

        self.changes[step.key] = None
        self._deleted_keys.unsorted_keys.append(step.key)
        previous_record = self._prepare_record_for_result(old_record) if step.prev else None
        return key_ops.DeleteResult(removed_count=1, previous=previous_record)

    @DeletePrefixStep.handler(_handlers)
    def _delete_prefix(self, step: DeletePrefixStep) -> RemovedResult:
        return RemovedResult(self._delete_span(prefix_range(step.prefix)))

    @DeleteRangeStep.handler(_handlers)
    def _delete_range(self, step: DeleteRangeStep) -> DeleteRangeResult:
        span = step.start, step.end
        previous_records = tuple(self._deletable_records(span)) if step.prev else None
        return DeleteRangeResult(self._delete_span(span), previous_records)

    def _deletable_records(self, span: Span) -> list[Record]:
        """Return the records that deleting this span removes. Reserved records count towards the read limit too."""
        records = self._visit(self._iter_records(span))
        return self._collect(record for record in records if not self._is_reserved(record[KEY]))

    def _delete_span(self, span: Span) -> int:
        """Record the deletion of a span, and return the number of keys that it deletes."""
        self._add_read_cost_of_prior_writes()
        count = self._reserved_keys.count_unreserved(self._history, *span) - self._count_deleted(span)
        self.changes[span] = None

        neighbors = self._find_deleted_spans_near(span)
        # Most transactions delete no span. An insertion into a plain list would move all later spans.
        self._deleted_spans = self._deleted_spans or SortedKeyList(key=itemgetter(0))
        spans = self._deleted_spans
        merged_spans = intersect([*neighbors, span], ("", None))
        for replaced_span in {*neighbors}.difference(merged_spans):
            spans.remove(replaced_span)
        for new_span in {*merged_spans}.difference(neighbors):
            spans.add(new_span)

        self._deleted_keys.remove(span)
        return count

    def _find_deleted_spans_near(self, span: Span) -> list[Span]:
        """Return the deleted spans that overlap or touch `span`, and at most one more."""
        spans = self._deleted_spans
        if not spans:
            return []
        start, end = span
        preceding_span = islice(spans.irange_key(None, start, (True, False), reverse=True), 1)
        return [*preceding_span, *spans.irange_key(start, end)]

    def _count_deleted(self, span: Span) -> int:
        """How many keys in this span the earlier steps delete."""
        if not self.changes:
            return 0
        deleted_subspans = intersect(self._find_deleted_spans_near(span), span)
        if self._feature_level >= features.LARGE_TRANSACTIONS:
            search_cost = 0 if self._has_large_limits else len(self._deleted_spans) // READ_COST_PER_DELETED_SPAN
            self._consume_read_budget(0, READ_COST_PER_DELETED_SPAN * len(deleted_subspans) + search_cost)
        count = sum([self._reserved_keys.count_unreserved(self._history, *subspan) for subspan in deleted_subspans])
        return count + self._deleted_keys.count(span)

    @key_ops.AllocateIdOp.handler(_handlers)
    def _allocate_id(self, step: key_ops.AllocateIdOp) -> key_ops.AllocateIdResult:
        key = step.key
        counter_mark_key = self._reserved_keys.counter_mark_key(step.counter)
        old_record = self._records.get(key)
        if counter_mark_key is not None and counter_mark_key not in self._records:
            if old_record is not None or self.changes.get(key) is not None:
                raise InvalidArgument(details=KEY_IS_NOT_A_COUNTER)
            self._write(counter_mark_key, b"", 0)

        first_id, value = allocate_id_block(old_record, step.count, self._new_counter_value)
        self._write(key, value, 0)
        return key_ops.AllocateIdResult(first_id)

    def _check_not_reserved(self, key: AnyKey) -> None:
        if self._is_reserved(key):
            raise InvalidArgument(details=RESERVED_KEY)

    def _is_reserved(self, key: AnyKey) -> bool:
        """Whether the key is reserved, or has become a counter in an earlier step."""
        return self._reserved_keys.covers(self._history, key) or (
            isinstance(key, str)
            and key.startswith(COUNTERS_PREFIX)
            and self._reserved_keys.counter_mark_key(key.removeprefix(COUNTERS_PREFIX)) in self.changes
        )

    def _write(self, key: AnyKey, value: bytes, lease: int) -> tuple[Record | None, Record]:
        old_record = self._records.get(key)
        if old_record is None:
            self._created_keys.unsorted_keys.append(key)
        record = next_version(old_record, key, value, self._revision, lease, self._wall_ms)
        self.changes[key] = record
        return old_record, record

    # ---------------------------------------------------------------- reading

    @GetStep.handler(_handlers)
    def _get(self, step: GetStep) -> key_ops.GetResult:
        record = self._current_record(step.key)
        visible_record = None if record is None else self._prepare_record_for_result(record)
        return new_tuple(key_ops.GetResult, (visible_record,))

    @RangeStep.handler(_handlers)
    def _range(self, step: RangeStep) -> RangeStepResult:
        revision = step.revision
        limit = min(step.limit or _NO_LIMIT, _NO_LIMIT)

        if revision is not None and self._feature_level >= features.HISTORY_GAPS:
            self._history.check_revision(revision, step.watchable)
        elif revision is not None:
            # Replicas of release 0.3.0 accept a read in a gap, and all replicas must get the same result.
            self._history.check_revision_not_compacted(revision, step.watchable)
        self._add_read_cost_of_prior_writes()

        span = prefix_span(step.prefix, step.start, step.end)
        matches = self._visit(self._iter_candidates(step, span))
        if has_revision_filter(step):
            matches = _filter_by_revisions(step, matches)

        if step.order == "key":
            records = self._collect(islice(map(without_value, matches) if step.keys_only else matches, limit))
            has_more = next(matches, None) is not None
            self._consume_read_budget(0, 0)
        else:
            records = self._sort(step, matches, limit)
            has_more = len(records) > limit
            # Unlike in key order, a mark is charged with the value that the client sees.
            page = _convert_marks(records[:limit], self._to_client_visible_record)
            records = self._collect(map(without_value, page) if step.keys_only else page)

        total = self._count(span, revision) if step.total else None
        return RangeStepResult(tuple(records), has_more, total)

    def _sort(self, step: RangeStep, matches: Iterator[Record], limit: int) -> list[Record]:
        """Sort the records of a range. Beyond its limit, keep one, which shows that there are more."""
        if step.order == "value":
            matches = _convert_marks(matches, self._to_comparable_record)
        sort_key = itemgetter(RECORD_FIELDS[step.order])

        records: list[Record] = []
        while batch := list(islice(matches, limit + _BATCH_RECORDS)):
            records += batch
            records.sort(key=sort_key, reverse=step.descending)
            del records[limit + 1 :]
        return records

    def _iter_candidates(self, step: RangeStep, span: Span) -> Iterator[Record]:
        """Yield at least the records that decide the result of a range, in the order of a scan.

        etcd's lock recipes read the oldest or newest key of a queue, which the index finds. In apply, the skipped keys
        count towards the read limit, because a replica of another release may scan them and must get the same result.
        Otherwise they count only if this step had to index them.
        """
        reads_end_of_unchanged_queue = reads_end_of_queue(step) and not (
            self._deleted_spans or self._deleted_keys.count(span)
        )
        if reads_end_of_unchanged_queue and self._lock_index is not None:
            sorted_before = self._lock_index.sorted_key_count
            queue = self._lock_index.find_long_queue(self._history, span)
            if queue is not None:
                keys = queue.find_ends(step.max_create_revision or MAX_INTEGER)
                if self._is_replicated or self._lock_index.sorted_key_count > sorted_before:
                    self._consume_read_budget(0, len(queue) - len(keys))
                candidate_keys = merge(sorted(keys), self._created_keys.keys(span))
                return filter(None, map(self._current_record, candidate_keys))

        return self._iter_records(span, step.revision, reverse=step.descending and step.order == "key")

    def _count(self, span: Span, revision: int | None) -> int:
        """Count the keys in a span, after the earlier steps or at a past revision."""
        if revision is None:
            return self._history.count(*span) + self._created_keys.count(span) - self._count_deleted(span)
        key_count = self._history.count(*span) + self._history.count_deleted(*span)
        self._consume_read_budget(0, min(key_count, self._max_records + 1))
        return key_count - countOf(self._history.records_at(*span, revision), None)

    def _current_record(self, key: AnyKey) -> Record | None:
        """Return a key's record as modified by the earlier steps."""
        if key in self.changes:
            return self.changes[key]
        if self._deleted_spans and self._is_in_deleted_span(key) and not self._reserved_keys.covers(self._history, key):
            return None
        return self._records.get(key)

    def _is_in_deleted_span(self, key: AnyKey) -> bool:
        next_span_index = self._deleted_spans.bisect_key_right(key)
        return next_span_index > 0 and contains(self._deleted_spans[next_span_index - 1], key)

    def _may_overlap_deleted_span(self, span: Span) -> bool:
        start, end = span
        last_span = next(self._deleted_spans.irange_key(None, end, (True, False), reverse=True), None)
        if last_span is None:
            return False
        _, last_end = last_span
        return last_end is None or start < last_end

    def _iter_records(self, span: Span, revision: int | None = None, reverse: bool = False) -> Iterator[Record]:
        """Iterate over a span's records in key order, as modified by the earlier steps or at a past revision."""
        history = self._history
        if revision is not None:
            return self._skip_absent(history.records_at(*span, revision, reverse))

        keys: Iterable[AnyKey] = history.keys(*span, reverse)
        changes = self.changes
        records = self._records
        if not changes:
            return map(records.__getitem__, keys)

        if self._created_keys.count(span):
            keys = merge(keys, self._created_keys.keys(span, reverse), reverse=reverse)
        if self._deleted_spans and self._may_overlap_deleted_span(span):
            return self._skip_absent(map(self._current_record, keys))
        return self._skip_absent(changes[key] if key in changes else records[key] for key in keys)

    def _skip_absent(self, records: Iterable[Record | None]) -> Iterator[Record]:
        """Skipping a deleted key counts as work, because an earlier step may have deleted a million of them."""
        for record in records:
            if record is None:
                self._consume_read_budget(0)
            else:
                yield record

    def _visit(self, records: Iterable[Record]) -> Iterator[Record]:
        """Yield the records, and charge each as visited once the caller asks for the next.

        The limit is checked only now and then, so a caller that stops early must call `_consume_read_budget`.
        """
        for record in records:
            yield record
            self.records_visited += 1
            if self.records_visited > self._progress_report_threshold:
                self._consume_read_budget(0, 0)
        self._consume_read_budget(0, 0)

    def _collect(self, records: Iterator[Record]) -> list[Record]:
        """Prepare visited records for a result, and charge their bytes to the read limit."""
        result: list[Record] = []
        while batch := list(islice(records, _BATCH_RECORDS)):
            sizes = list(map(wire_bytes, batch))
            # Only a single record can be exempt from the limit.
            largest_size = max(sizes)
            self._consume_read_budget(largest_size, 0)
            self.bytes_returned += sum(sizes) - largest_size
            self._consume_read_budget(0, 0)
            result += _convert_marks(batch, self._to_client_visible_record)
        return result

    def _prepare_record_for_result(self, record: Record) -> Record:
        """Prepare a record for a result, and charge it to the read limit."""
        self._consume_read_budget(wire_bytes(record))
        return record if record[VALUE] else self._to_client_visible_record(record)

    def _to_client_visible_record(self, record: Record) -> Record:
        """Apply `client_view` from feature level 3 on. Sessions cache results, so they must match 0.2.0 below that."""
        if record[VALUE] or self._feature_level < features.CLIENT_VIEW_IN_RESULTS:
            return record
        changes = self.changes if self._feature_level >= features.CLIENT_VIEW_IN_CONDITIONS else ()
        return client_view(self._history, record, changes)

    def _to_comparable_record(self, record: Record) -> Record:
        """The record as conditions and sorting see it: as in a read from feature level 4 on, and as stored before."""
        if record[VALUE] or self._feature_level < features.CLIENT_VIEW_IN_CONDITIONS:
            return record
        return self._to_client_visible_record(record)

    def _add_read_cost_of_prior_writes(self) -> None:
        if features.LARGE_TRANSACTIONS <= self._feature_level < features.LARGE_REQUESTS:
            self._consume_read_budget(0, len(self.changes) // _CHANGES_PER_READ_COST_UNIT)

    def _consume_read_budget(self, size: int, records: int = 1) -> None:
        """Charge a read to the transaction's limits. Raises RequestTooLarge if a limit is exceeded."""
        self.records_visited += records
        self.bytes_returned += size
        if size > DEFAULT_MAX_REQUEST_BYTES and self._has_large_limits:
            self._exempt_bytes = max(self._exempt_bytes, size)
        if self.records_visited > self._progress_report_threshold:
            self._progress_report_threshold = self.records_visited + PROGRESS_INTERVAL_KEYS
            self._history.report_progress()
        if (
            self.records_visited > self._max_records
            or self.bytes_returned - self._exempt_bytes > self._max_bytes
            or self.bytes_returned > self._max_result_bytes
        ):
            raise RequestTooLarge(READ_LIMIT_MESSAGE)


class ReadTxnDraft(TxnDraft):
    """A read-only transaction. It is not replicated, so its limits and methods do not depend on the feature level."""

    _is_replicated = False

    def __init__(
        self, history: History, max_count_keys: int, max_bytes: int | None, lock_index: LockIndex | None
    ) -> None:
        super().__init__(history, FEATURE_LEVEL, 0, lock_index=lock_index)
        if max_bytes is not None:
            self._max_records = min(self._max_records, max_bytes // WIRE_OVERHEAD_BYTES)
            self._max_result_bytes = max_bytes
        self.sorted_value_bytes = 0
        """Comparing large values takes time that `records_visited` does not show."""
        self._max_count_keys = max_count_keys

    def _sort(self, step: RangeStep, matches: Iterator[Record], limit: int) -> list[Record]:
        if step.order != "value":
            return super()._sort(step, matches, limit)
        records = list(matches)
        self.sorted_value_bytes += sum(map(len, filter(None, map(itemgetter(VALUE), records))))
        return super()._sort(step, iter(records), limit)

    def _count(self, span: Span, revision: int | None) -> int:
        count, work_units = count_keys_at(self._history, span, revision or self._history.revision, self._max_count_keys)
        self._consume_read_budget(0, work_units)
        return super()._count(span, revision) if count is None else count
