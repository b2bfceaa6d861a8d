"""Value comparison for `compare_and_swap` and transactions. No I/O.

Nodes compare values as bytes, but other clients may encode equal JSON as different bytes. When a comparison fails, the
client therefore reads the stored value and compares it locally. If the values are equal, it retries the write with the
stored bytes as the expected value. Each attempt is atomic, and only the last attempt has an effect.

A `RequestSequence` yields its requests one at a time, and receives the result and revision of each. If a read at such a
revision fails with Compacted, the error is thrown into the sequence, which starts over.

A sequence encodes the caller's values once, for its first request. Later requests reuse those bytes, because the caller
may have modified the values in the meantime.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, SupportsIndex, TypeVar

from danube_raft.client.core import operation
from danube_raft.client.core.operation import Request, build_request
from danube_raft.client.record import Record, SwapResult, lease_id
from danube_raft.client.transaction import (
    Condition,
    Key,
    Nested,
    Outcome,
    Txn,
    check_lease_choice,
    when,
)
from danube_raft.client.value import RAW, Codec, are_equal, stores_json
from danube_raft.errors import Compacted, InvalidArgument, Timeout
from danube_raft.wire.client import validate_before_sending
from danube_raft.wire.declarations import OMITTED
from danube_raft.wire.key_operations import CompareAndSwapOp, RangeOp
from danube_raft.wire.transactions import EMPTY, EXISTS, RELATIONS, TxnOp, TxnResult, WireCondition, parse_condition

T = TypeVar("T")
RequestSequence = Generator[Request[Any], tuple[Any, int], T]

MAX_OPTIMISTIC_ATTEMPTS = 10
"""Maximum number of optimistic attempts that `_run_txn_optimistically` makes under contention."""


def contention_error(timeout_ms: int) -> Timeout:
    """Return the error for a request sequence that did not finish before its deadline."""
    return Timeout(f"concurrent writes kept changing the same keys for {timeout_ms} ms; nothing was written")


def compare_and_swap(
    codec: Codec,
    key: str | bytes,
    expected: Any,
    new: Any,
    ttl_ms: int | None,
    lease: SupportsIndex = 0,
    keep_lease: bool | None = None,
) -> RequestSequence[SwapResult]:
    """Store `new` if the key is as expected."""
    op = CompareAndSwapOp(
        key=key,
        expected=operation.encode_expected(codec, expected),
        new=codec.encode(new),
        ttl_ms=OMITTED if ttl_ms is None and keep_lease is None else ttl_ms,
    )
    lease_number = lease_id(lease) if keep_lease is None else check_lease_choice(lease, keep_lease)
    if ttl_ms is not None:
        operation.check_ttl_choice("compare_and_swap", lease_number, keep_lease)
    needs_txn = lease_number or keep_lease
    if needs_txn:
        validate_before_sending(op.declaration.name, op.to_wire())

    while True:
        result: SwapResult | None
        if needs_txn:
            result, revision = yield _build_leased_swap(codec, op, lease_number, keep_lease)
        else:
            result, revision = yield operation.compare_and_swap(codec, op)

        if result is None or (not result and result.current is None and result.version):
            # The first response was lost, and the record was too large for the nodes to keep for the retry.
            try:
                record, _ = yield operation.get(codec, key, revision)
            except Compacted:
                continue
            result = _build_mismatch(record)

        if result or result.current is None or type(op.expected) is not bytes:
            return result
        stored_bytes = result.current.raw
        assert stored_bytes is not None, "only a keys-only listing omits values"
        if not are_equal(codec, op.expected, stored_bytes):
            return result
        op = op._replace(expected=stored_bytes)


def _build_leased_swap(
    codec: Codec, op: CompareAndSwapOp, lease: int, keep_lease: bool | None
) -> Request[SwapResult | None]:
    """Express a swap as a transaction, to attach or keep a lease. Its result is None if a mismatch lacks its record."""
    key = Key(op.key)
    if op.expected is None:
        condition = key.is_absent()
    elif type(op.expected) is bytes:
        condition = Condition("value", op.key, op.expected)
    else:
        condition = Condition("mod_revision", op.key, op.expected)
    put = key.put(op.new, lease=lease, keep_lease=keep_lease)
    get = key.get()
    txn = when(condition).then(put).otherwise(get)

    def convert(result: TxnResult) -> SwapResult | None:
        if result.succeeded:
            put_result = txn.outcome(result, codec)[put]
            return SwapResult(swapped=True, revision=put_result.revision, version=put_result.version, current=None)
        if result.step_results is None:
            return None
        return _build_mismatch(txn.outcome(result, codec)[get])

    return build_request(txn.to_wire(RAW), convert)


def _build_mismatch(record: Record | None) -> SwapResult:
    if record is None:
        return SwapResult(swapped=False, revision=0, version=0, current=None)
    return SwapResult(swapped=False, revision=record.mod_revision, version=record.version, current=record)


def transact(codec: Codec, txn: Txn) -> RequestSequence[Outcome]:
    """Run a transaction, comparing JSON values by their decoded form."""
    if not isinstance(txn, Txn):
        raise InvalidArgument("expected a transaction: build it with when(…)")
    op = txn.to_wire(codec)
    request = operation.txn(codec, txn, op)
    if not stores_json(codec):
        return (yield from _run_txn_once(request))

    _check_json_conditions(txn)
    conditions = tuple(
        [
            condition._replace(expected=parse_condition(wire_condition).expected)
            for condition, wire_condition in zip(txn.conditions, op.compare, strict=True)
        ]
    )
    if all(condition.field != "value" for condition in conditions):
        return (yield from _run_txn_once(request))
    if any(step.name not in ("get", "range") for step in txn.else_steps):
        # The `otherwise` branch writes, so the nodes must not take it merely because of a different JSON encoding.
        validate_before_sending(request.op, request.args)
        return (yield from _run_txn_optimistically(codec, txn, op, conditions))

    while True:
        outcome = yield from _run_txn_once(request)
        if outcome:
            return outcome
        try:
            succeeded, conditions = yield from _evaluate_conditions(codec, conditions, outcome.revision)
        except Compacted:
            continue
        if not succeeded:
            return outcome
        request = operation.txn(codec, txn, op._replace(compare=_encode_conditions(codec, conditions)))


def _encode_conditions(codec: Codec, conditions: tuple[Condition, ...]) -> tuple[WireCondition, ...]:
    return tuple([condition.to_wire(codec) for condition in conditions])


def _check_json_conditions(txn: Txn, *, is_nested: bool = False) -> None:
    """Raise InvalidArgument for a JSON value condition that the nodes could only compare as bytes."""
    for condition in txn.conditions:
        if condition.field == "value" and (is_nested or not condition.is_simple):
            raise InvalidArgument(
                "JSON values can be compared only with has(value=…) in a top-level transaction, because equal JSON "
                "can have different bytes: to compare bytes, open the store with raw=True, or use `txn "
                "--compare-bytes`"
            )
    for step in (*txn.steps, *txn.else_steps):
        if isinstance(step, Nested):
            _check_json_conditions(step.txn, is_nested=True)


def _run_txn_once(request: Request[Outcome]) -> RequestSequence[Outcome]:
    outcome: Outcome
    outcome, outcome.revision = yield request
    return outcome


def _run_txn_optimistically(
    codec: Codec, txn: Txn, op: TxnOp, conditions: tuple[Condition, ...]
) -> RequestSequence[Outcome]:
    """Run a transaction optimistically.

    First assume that the conditions hold. If that fails, read the keys to choose the branch, and run it on the
    condition that they have not changed.
    """
    succeeded = True
    guard_conditions = conditions
    for _ in range(MAX_OPTIMISTIC_ATTEMPTS):
        branch = op.then if succeeded else op.else_
        guarded_op = TxnOp(compare=_encode_conditions(codec, guard_conditions), then=branch)
        result: TxnResult
        result, revision = yield build_request(guarded_op, lambda result: result)
        if result.succeeded:
            outcome = txn.outcome(result._replace(succeeded=succeeded), codec)
            outcome.revision = revision
            return outcome
        succeeded, guard_conditions = yield from _evaluate_conditions(codec, conditions, None)

    # Under constant contention, let the nodes choose the branch. They compare bytes, but this always terminates.
    return (yield from _run_txn_once(operation.txn(codec, txn, op)))


def _evaluate_conditions(
    codec: Codec, conditions: tuple[Condition, ...], revision: int | None
) -> RequestSequence[tuple[bool, tuple[Condition, ...]]]:
    """Evaluate the conditions locally. Also return byte-level guards with which nodes can verify the result."""
    guards = []
    for condition in conditions:
        succeeded, guard_condition = yield from _evaluate_condition(codec, condition, revision)
        if not succeeded:
            return False, (guard_condition,)
        guards.append(guard_condition)
    return True, tuple(guards)


def _evaluate_condition(
    codec: Codec, condition: Condition, revision: int | None
) -> RequestSequence[tuple[bool, Condition]]:
    if not condition.is_simple:
        return (yield from _evaluate_relational_condition(codec, condition, revision))

    field = condition.field
    key = condition.key
    expected = condition.expected
    if field == EMPTY:
        page, _ = yield operation.list_records(codec, RangeOp(prefix=key, limit=1, revision=revision, keys_only=True))
        is_empty = not page.items
        return is_empty == expected, Condition(EMPTY, key, is_empty)

    record, _ = yield operation.get(codec, key, revision)
    if field == EXISTS:
        exists = record is not None
        return exists == expected, Condition(EXISTS, key, exists)
    if field != "value":
        actual_value = 0 if record is None else getattr(record, field)
        return actual_value == expected, Condition(field, key, actual_value)
    if record is not None and are_equal(codec, expected, record.raw):
        return True, Condition(field, key, record.raw)
    # The revision is shorter than the value.
    return False, Condition("mod_revision", key, 0 if record is None else record.mod_revision)


def _evaluate_relational_condition(
    codec: Codec, condition: Condition, revision: int | None
) -> RequestSequence[tuple[bool, Condition]]:
    """Evaluate a condition that has a relation or a range end, like `_evaluate_condition`."""
    field, key, expected, relation, end = condition
    if end is None:
        record, _ = yield operation.get(codec, key, revision)
        records = [] if record is None else [record]
    else:
        page, _ = yield operation.list_records(
            codec, RangeOp(start=key, end=end or None, revision=revision, keys_only=True)
        )
        records = page.items

    for record in records:
        actual_value = getattr(record, field)
        if not RELATIONS[relation](actual_value, expected):
            return False, Condition(field, record.key, actual_value)
    if not records and not RELATIONS[relation](0, expected):
        return False, Condition("create_revision", key, 0, end=end)
    return True, condition
