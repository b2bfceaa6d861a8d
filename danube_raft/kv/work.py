"""Estimates how long a write keeps every replica busy, so that the receiving node can bound the work in flight.

The unit is one visited record, which takes about a microsecond. An estimate uses the receiving node's current state,
and counts keys without visiting them. Apply never depends on it, so any release may change it.

A write that is missing here costs no more than its size suggests. Apply shares values instead of copying them, so that
includes a write that keeps or returns a large value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any

from danube_raft.kv import limits
from danube_raft.kv.history import History
from danube_raft.kv.spans import Span, prefix_span
from danube_raft.kv.state import ReplicatedState
from danube_raft.kv.transaction import READ_COST_PER_DELETED_SPAN, has_revision_filter, reads_end_of_queue
from danube_raft.wire import key_operations as key_ops
from danube_raft.wire import lease_operations as lease_ops
from danube_raft.wire.byte_key import next_key, prefix_range
from danube_raft.wire.declarations import Operation
from danube_raft.wire.limits import MAX_READ_RECORDS, READ_RECORDS_PER_TXN_STEP
from danube_raft.wire.records import VALUE
from danube_raft.wire.transactions import (
    LONG_CONDITION_LENGTH,
    SINGLE_KEY_STEPS,
    STEP_NAME,
    DeleteRangeStep,
    RangeStep,
    TxnOp,
    WireCondition,
    parse_condition,
    walk_steps,
)

MAX_NEGLIGIBLE_WORK = 200
"""Up to this much work is reported as none, because every request costs a node about as much."""

_WORK_PER_DELETED_KEY = 3
_WORK_PER_TXN_ITEM = 10
"""Every replica validates each step and condition, checks its permissions, and evaluates it."""
_WORK_PER_RANGE = 20
"""Finding and counting the keys of a range step, before it visits any."""
_WORK_PER_PAST_RECORD = 2
_WORK_PER_LEASE = 2
_COMPARED_BYTES_PER_WORK = 4_000
_COMPARISONS_PER_SORTED_VALUE = 10
_SAMPLED_VALUES = 8

_MAX_CHEAP_TXN_STEPS = 128
"""Up to this many steps, `estimate_visited_records` ignores the steps themselves."""


def estimate_work(machine: ReplicatedState, op: Operation[Any]) -> int:
    """Return the work that applying a write would cause on each replica now, or 0 if it is negligible."""
    estimate = _ESTIMATORS.get(op.declaration.name)
    work = 0 if estimate is None else estimate(machine, op)
    return work if work > MAX_NEGLIGIBLE_WORK else 0


# ---------------------------------------------------------------- keys and leases


def _estimate_delete_prefix(machine: ReplicatedState, op: key_ops.DeletePrefixOp) -> int:
    return _WORK_PER_DELETED_KEY * machine.history.count(*prefix_range(op.prefix))


def _estimate_compact(machine: ReplicatedState, op: key_ops.CompactOp) -> int:
    return machine.history.event_position(op.revision + 1)


def _estimate_lease_revoke(machine: ReplicatedState, op: lease_ops.LeaseRevokeOp) -> int:
    return _WORK_PER_DELETED_KEY * _count_lease_keys(machine, op.lease)


def _estimate_lease_time_to_live(machine: ReplicatedState, op: lease_ops.LeaseTimeToLiveOp) -> int:
    return _count_lease_keys(machine, op.lease) if op.keys else 0


def _estimate_lease_keep_alive(_machine: ReplicatedState, op: lease_ops.LeaseKeepAliveOp) -> int:
    """The keys do not count, because each lease remembers the outcome of their check (`lease_access.py`)."""
    return _WORK_PER_LEASE * len(op.leases)


def _estimate_lease_list(machine: ReplicatedState, op: lease_ops.LeaseListOp) -> int:
    """For some users, the listing checks the permissions of all keys of the listed leases."""
    work = _WORK_PER_LEASE * min(len(machine.leases), limits.LEASE_PAGE_SIZE)
    if machine.users.by_name or machine.users.accounts.by_name:
        page = islice(machine.leases.iter_from(op.first, ""), limits.LEASE_PAGE_SIZE)
        work += sum([len(lease.keys) for lease in page])
    return work


def _count_lease_keys(machine: ReplicatedState, lease_id: int) -> int:
    lease = machine.leases.get(lease_id)
    return 0 if lease is None else len(lease.keys)


# ---------------------------------------------------------------- transactions


def _estimate_txn(machine: ReplicatedState, txn: TxnOp) -> int:
    """Both branches count, because the state may select either when the transaction is applied."""
    steps = txn.then + txn.else_
    if {step[STEP_NAME] for step in steps} <= SINGLE_KEY_STEPS:
        return _WORK_PER_TXN_ITEM * len(steps) + _estimate_conditions(machine.history, txn.compare)

    history = machine.history
    conditions = list(txn.compare)
    step_count = 0
    range_count = 0
    put_count = 0
    deleted_key_count = 0
    deleted_span_count = 0
    read_work = 0
    for step in walk_steps(steps):
        step_count += 1
        if isinstance(step, TxnOp):
            conditions += step.compare
        elif isinstance(step, RangeStep):
            range_count += 1
            if step.start is None or step.end != next_key(step.start):
                read_work += _estimate_range(machine, step, put_count, deleted_key_count)
                read_work += READ_COST_PER_DELETED_SPAN * deleted_span_count if step.total else 0
        elif isinstance(step, key_ops.PrefixDelete):
            deleted_span_count += 1
            deleted_key_count += history.count(*prefix_range(step.prefix))
        elif isinstance(step, DeleteRangeStep):
            deleted_span_count += 1
            key_count = history.count(step.start, step.end)
            deleted_key_count += key_count
            read_work += key_count if step.prev else 0
        elif isinstance(step, key_ops.DeleteOp):
            deleted_key_count += 1
        elif isinstance(step, key_ops.PutOp):
            put_count += 1

    # Apply rejects the transaction at its read limit, and deletes no key twice.
    max_read_work = _WORK_PER_PAST_RECORD * (MAX_READ_RECORDS + READ_RECORDS_PER_TXN_STEP * step_count)
    return (
        _WORK_PER_TXN_ITEM * step_count
        + _WORK_PER_RANGE * (range_count + deleted_span_count)
        + _WORK_PER_DELETED_KEY * min(deleted_key_count, len(history.records))
        + min(read_work, max_read_work)
        + _estimate_conditions(history, conditions)
    )


def _estimate_conditions(history: History, conditions: Iterable[WireCondition]) -> int:
    work = 0
    visited_count = 0
    for wire_condition in conditions:
        work += _WORK_PER_TXN_ITEM
        if len(wire_condition) != LONG_CONDITION_LENGTH:
            continue
        condition = parse_condition(wire_condition)
        if condition.end is not None:
            key_count = min(history.count(condition.key, condition.end or None), MAX_READ_RECORDS - visited_count)
            visited_count += key_count
            if condition.field == "value":
                compared_bytes = min(key_count * len(condition.expected), history.state_bytes)
                work += compared_bytes // _COMPARED_BYTES_PER_WORK
    return work + visited_count


def _estimate_range(machine: ReplicatedState, step: RangeStep, put_count: int, deleted_key_count: int) -> int:
    """The counts are those of the earlier steps, whose keys may be in this range."""
    history = machine.history
    span = prefix_span(step.prefix, step.start, step.end)
    if reads_end_of_queue(step) and not deleted_key_count and machine.lock_index.has_long_queue(history, span):
        return put_count

    key_count = history.count(*span) + put_count
    visited_count = key_count
    if step.limit is not None and step.order == "key" and not has_revision_filter(step):
        visited_count = min(key_count, step.limit + 1 + deleted_key_count)

    work = visited_count
    if step.revision is not None:
        # The scan also passes the keys that were created since, and the keys that are deleted.
        later_event_count = len(history.events) - history.event_position(step.revision + 1)
        tombstone_count = history.count_deleted(*span)
        visited_count = min(key_count, visited_count + later_event_count) + tombstone_count
        counted_count = key_count + tombstone_count if step.total else 0
        work = _WORK_PER_PAST_RECORD * (visited_count + counted_count)
    if step.order == "value":
        compared_bytes = _COMPARISONS_PER_SORTED_VALUE * key_count * _sample_value_bytes(history, span)
        work += compared_bytes // _COMPARED_BYTES_PER_WORK
    return work


def _sample_value_bytes(history: History, span: Span) -> int:
    """Return the mean size of the first values in a span."""
    sizes = [len(history.records[key][VALUE] or b"") for key in islice(history.keys(*span), _SAMPLED_VALUES)]
    return sum(sizes) // max(1, len(sizes))


_ESTIMATORS: dict[str, Callable[[ReplicatedState, Any], int]] = {
    TxnOp.declaration.name: _estimate_txn,
    key_ops.DeletePrefixOp.declaration.name: _estimate_delete_prefix,
    key_ops.CompactOp.declaration.name: _estimate_compact,
    lease_ops.LeaseRevokeOp.declaration.name: _estimate_lease_revoke,
    lease_ops.LeaseTimeToLiveOp.declaration.name: _estimate_lease_time_to_live,
    lease_ops.LeaseKeepAliveOp.declaration.name: _estimate_lease_keep_alive,
    lease_ops.LeaseListOp.declaration.name: _estimate_lease_list,
}

OPERATIONS_WITH_WORK = frozenset(_ESTIMATORS)
"""The names of the writes whose `estimate_work` can be above 0."""


# ---------------------------------------------------------------- the size that a transaction is charged


def estimate_visited_records(history: History, txn: TxnOp) -> int | None:
    """Estimate how many records a transaction's ranges would visit now. Returns None if it uses only single keys."""
    conditions = list(txn.compare)
    record_estimates = []
    step_count = len(txn.then) + len(txn.else_)

    if any(step[STEP_NAME] not in SINGLE_KEY_STEPS for step in txn.then + txn.else_):
        step_count = 0
        deleted_span_count = 0
        for step in walk_steps(txn.then, txn.else_):
            step_count += 1
            if isinstance(step, TxnOp):
                conditions += step.compare
            elif isinstance(step, RangeStep):
                if step.start is None or step.end != next_key(step.start):
                    # A total has to count the keys in each span that an earlier step has deleted.
                    counting_cost = READ_COST_PER_DELETED_SPAN * deleted_span_count if step.total else 0
                    record_estimates.append(_estimate_range_read_cost(history, step) + counting_cost)
            elif isinstance(step, (DeleteRangeStep, key_ops.PrefixDelete)):
                if deleted_span_count:
                    record_estimates.append(READ_COST_PER_DELETED_SPAN)
                deleted_span_count += 1
                if isinstance(step, DeleteRangeStep) and step.prev:
                    record_estimates.append(history.count(step.start, step.end))

    for wire_condition in conditions:
        if len(wire_condition) == LONG_CONDITION_LENGTH:
            condition = parse_condition(wire_condition)
            if condition.end is not None:
                record_estimates.append(history.count(condition.key, condition.end or None))

    if step_count > _MAX_CHEAP_TXN_STEPS:
        record_estimates.append(step_count)
    return min(sum(record_estimates), MAX_READ_RECORDS) if record_estimates else None


def _estimate_range_read_cost(history: History, step: RangeStep) -> int:
    count = history.count(*prefix_span(step.prefix, step.start, step.end))
    if step.revision is not None:
        return count + len(history.events) - history.event_position(step.revision)
    if step.limit is not None and step.order == "key" and not has_revision_filter(step):
        return min(count, step.limit + 1)
    return count
