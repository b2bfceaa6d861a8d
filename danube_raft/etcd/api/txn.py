"""Txn: translates a transaction into the node's conditions and steps. `txn_response.py` translates back.

A transaction that only reads is served as a read. It needs no write permission, and no quorum if all its ranges are
serializable. If it is too large for one reply of the node, the port evaluates it itself, page by page at one revision.

kube-apiserver creates and updates every object with the same transaction: if the key has this mod_revision, put it, or
else get it. That is the node's `compare_and_swap`, which is cheaper for this process and for every replica. Both forms
need the same permissions, and must give the same response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain, takewhile
from typing import Any, Final

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.flow import large_read_queue
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import LONG_READ, WaitForMemory
from danube_raft.etcd.api.flow.large_reads import (
    Reading,
    has_result,
    read_in_one_reply,
    read_in_pages,
    wait_before_write,
)
from danube_raft.etcd.api.kv import delete_range_step, put_step, range_step, read_range_at
from danube_raft.etcd.api.locks import check_recipe_key_collision
from danube_raft.etcd.api.procedure import NodeRequest, Procedure
from danube_raft.etcd.api.records import (
    check_key,
    clamp_to_supported_int_range,
    fill_key_value,
    is_one_key,
    key_range,
    server_error,
    to_node_lease_id,
    with_header,
)
from danube_raft.etcd.api.request_limits import TOO_MANY_OPERATIONS, check_operation_count
from danube_raft.etcd.api.txn_response import ResponseBuilder
from danube_raft.etcd.grpc.call import Status
from danube_raft.kv.reserved import may_be_reserved
from danube_raft.kv.transaction import record_satisfies_condition
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, STALE
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import WireStep
from danube_raft.wire.key_operations import CompareAndSwapOp, DeleteOp, RangeOp
from danube_raft.wire.limits import DEFAULT_MAX_TXN_STEPS, MAX_INTEGER, MAX_KEY_BYTES
from danube_raft.wire.records import WireRecord
from danube_raft.wire.transactions import (
    EQUAL,
    DeleteRangeStep,
    GetStep,
    RangeStep,
    RangeStepResult,
    ReadTxnOp,
    TxnOp,
    WireCondition,
    long_condition,
    parse_condition,
    short_condition,
)

COMPARE_FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
"""The field name of each comparison target."""
COMPARE_OPERATORS: Final = ("=", ">", "<", "!=")
_MOD_REVISION_EQUALS: Final = COMPARE_FIELDS.index("mod_revision"), COMPARE_OPERATORS.index(EQUAL)
MAX_BATCHED_RANGES: Final = 256
"""The ranges in one request to the node, while the port evaluates a transaction."""


def txn(request: Any, max_txn_ops: int = DEFAULT_MAX_TXN_STEPS) -> Procedure:
    """Serve Txn."""
    swap = _translate_swap(request)
    if swap is None:
        return _run_transaction(request, max_txn_ops)
    return _run_swap(swap, reads_on_failure=bool(request.failure))


def _translate_swap(request: Any) -> CompareAndSwapOp | None:
    """Return the compare-and-swap that does exactly what a transaction does, or None."""
    compares = request.compare
    success = request.success
    failure = request.failure
    if len(compares) != 1 or len(success) != 1 or len(failure) > 1:
        return None

    compare = compares[0]
    put = success[0].request_put
    key = compare.key
    expected = compare.mod_revision
    if (compare.target, compare.result) != _MOD_REVISION_EQUALS or compare.range_end or put.key != key:
        return None
    if put.lease or put.prev_kv or put.ignore_value or put.ignore_lease:
        return None
    # A swap rejects a reserved key even if the comparison fails.
    if not 0 < len(key) <= MAX_KEY_BYTES or may_be_reserved(key) or not 0 <= expected <= MAX_INTEGER:
        return None

    if failure:
        read = failure[0].request_range
        if read.key != key or not _is_plain_get(read):
            return None
    return CompareAndSwapOp(key, expected or None, put.value, ttl_ms=None)


def _run_swap(swap: CompareAndSwapOp, reads_on_failure: bool) -> Procedure:
    reply = yield NodeRequest(swap)
    result = swap.read_result(reply[REPLY_RESULT:])
    response = messages.TxnResponse()
    if result.succeeded:
        response.succeeded = True
        response.responses.add().response_put.header.revision = reply[REPLY_REVISION]
    elif reads_on_failure:
        range_response = response.responses.add().response_range
        range_response.header.revision = reply[REPLY_REVISION]
        if result.current is not None:
            range_response.count = 1
            fill_key_value(range_response.kvs.add(), result.current)
    return with_header(response, reply)


def _run_transaction(request: Any, max_txn_ops: int) -> Procedure:
    check_operation_count(request, max_txn_ops)
    translator = _Translator()
    transaction = translator.translate(request, max_txn_ops)

    if translator.has_writes:
        yield from wait_before_write(translator.range_steps)
        reply = yield NodeRequest(transaction)
    else:
        read_txn = ReadTxnOp(
            transaction.compare, transaction.then, transaction.else_, large_read_queue.SMALL_READ_BYTES
        )
        consistency = STALE if _is_serializable(request) else LINEARIZABLE
        reply = yield from read_in_one_reply(read_txn, consistency)
        if not has_result(reply):
            return (yield from read_in_pages(partial(_read_txn_at, request), consistency, reply))

    txn_response = messages.TxnResponse()
    result = TxnOp.read_result(reply[REPLY_RESULT:])
    chunked = ResponseBuilder(reply[REPLY_REVISION]).fill(txn_response, request, transaction, result)
    check_recipe_key_collision(request, txn_response)
    with_header(txn_response if chunked is None else chunked.summary, reply)
    return chunked or txn_response


def _is_serializable(request: Any) -> bool:
    """Whether all operations are serializable reads. Conditions alone need a quorum: they may check a lock."""
    has_operations = bool(request.success or request.failure)
    return has_operations and all(each.request_range.serializable for each in chain(request.success, request.failure))


class _ReadAhead:
    """Reads consecutive items of a transaction in one request to the node, as many as fit in its reply.

    `to_step` returns the range that an item reads, or None if the item needs requests of its own.
    """

    def __init__(self, items: Sequence[Any], to_step: Callable[[Any], WireStep | None]) -> None:
        self._items = items
        self._to_step = to_step
        self._position = 0
        self._batch_size = MAX_BATCHED_RANGES
        self._results: deque[WireArray] = deque()

    def read_next(self) -> Reading[RangeStepResult | None]:
        """The result of the next item, or None if it has no step or is too large."""
        if not self._results:
            items = self._items[self._position : self._position + self._batch_size]
            steps: tuple[Any, ...] = tuple(takewhile(bool, map(self._to_step, items)))
            while steps and not self._results:
                read_txn = ReadTxnOp(compare=(), then=steps, else_=(), max_bytes=large_read_queue.SHORT_READ_BYTES)
                reply = yield NodeRequest(read_txn, STALE)
                if has_result(reply):
                    self._results += ReadTxnOp.read_result(reply[REPLY_RESULT:]).step_results or ()
                steps = steps[: len(steps) // 2]
            self._batch_size = min(2 * len(self._results) or 1, MAX_BATCHED_RANGES)

        self._position += 1
        return RangeStep.read_result(self._results.popleft()) if self._results else None


def _read_txn_at(request: Any, revision: int, held_bytes: int = 0) -> Reading[ChunkedMessage]:
    """Evaluate a transaction that only reads. The node has validated it, and checked all of its permissions."""
    succeeded = yield from _compare_all_at(request.compare, revision)
    response = ChunkedMessage(messages.TxnResponse(header={}, succeeded=succeeded), "responses")
    operations = request.success if succeeded else request.failure
    read_ahead = _ReadAhead(operations, partial(_operation_step_at, revision))

    for operation in operations:
        total_bytes = held_bytes + response.record_bytes
        yield WaitForMemory(LONG_READ, total_bytes)

        range_request = operation.request_range
        result = yield from read_ahead.read_next()
        if result is not None:
            kind = "response_range"
            has_more = result.has_more and not range_request.count_only
            summary = messages.RangeResponse(header={"revision": revision}, count=result.total, more=has_more)
            element = ChunkedMessage(summary, "kvs")
            element.add_records(() if range_request.count_only else result.records)
        elif operation.HasField("request_txn"):
            kind = "response_txn"
            element = yield from _read_txn_at(operation.request_txn, revision, total_bytes)
        else:
            kind = "response_range"
            element = yield from read_range_at(range_request, revision, total_bytes)
            element.summary.header.revision = revision

        response.add_element(ChunkedMessage(messages.ResponseOp(), kind, (element,)))
    return response


def _operation_step_at(revision: int, operation: Any) -> WireStep | None:
    """`read_range_at` rejects a range above `revision`, which the node may have reached in the meantime."""
    if operation.HasField("request_txn") or operation.request_range.revision > revision:
        return None
    step = range_step(operation.request_range)
    return step._replace(revision=step.revision or revision).to_step()


def _compare_step_at(revision: int, compare: Any) -> WireStep:
    start, end = key_range(compare)
    keys_only = COMPARE_FIELDS[compare.target] != "value"
    return RangeStep(prefix=b"", keys_only=keys_only, start=start, end=end, revision=revision).to_step()


def _compare_all_at(compares: Sequence[Any], revision: int) -> Reading[bool]:
    read_ahead = _ReadAhead(compares, partial(_compare_step_at, revision))
    for compare in compares:
        field, relation, _, _, expected = parse_condition(_translate_compare(compare))
        holds = partial(record_satisfies_condition, field=field, relation=relation, expected=expected)
        result = yield from read_ahead.read_next()
        if result is not None:
            is_satisfied = all(map(holds, result.records)) if result.records else holds(None)
        else:
            start, end = key_range(compare)
            range_op = RangeOp(start=start, end=end, revision=revision, keys_only=field != "value")
            is_satisfied = yield from _compare_pages(range_op, holds)
        if not is_satisfied:
            return False
    return True


def _compare_pages(range_op: RangeOp, holds: Callable[[WireRecord | None], bool]) -> Reading[bool]:
    is_empty = True
    while True:
        page = range_op.read_result((yield NodeRequest(range_op, STALE))[REPLY_RESULT:])
        if not all(map(holds, page.records)):
            return False
        is_empty = is_empty and not page.records
        if page.token is None:
            return not is_empty or holds(None)
        range_op = range_op._replace(token=page.token)


class _Translator:
    """Translates a transaction, and notes what the operations of all its branches do."""

    def __init__(self) -> None:
        self.has_writes = False
        self.range_steps: list[RangeStep | DeleteRangeStep] = []

    def translate(self, request: Any, operations_left: int) -> TxnOp:
        """As in etcd, a nested transaction may have as many operations as the enclosing ones leave of the limit."""
        operations_left -= max(len(request.compare), len(request.success), len(request.failure))
        if operations_left < 0:
            raise server_error(Status.INVALID_ARGUMENT, TOO_MANY_OPERATIONS)

        return TxnOp(
            compare=tuple(map(_translate_compare, request.compare)),
            then=tuple([self._translate_operation(operation, operations_left) for operation in request.success]),
            else_=tuple([self._translate_operation(operation, operations_left) for operation in request.failure]),
        )

    def _translate_operation(self, operation: Any, operations_left: int) -> WireStep:
        kind = operation.WhichOneof("request")
        if kind == "request_range":
            return self._translate_range(operation.request_range)
        if kind == "request_txn":
            return self.translate(operation.request_txn, operations_left).to_step()

        self.has_writes = True
        if kind == "request_put":
            return put_step(operation.request_put).to_step()
        if kind == "request_delete_range":
            return self._translate_delete(operation.request_delete_range)
        raise server_error(Status.INVALID_ARGUMENT, "key not found")

    def _translate_range(self, request: Any) -> WireStep:
        if _is_plain_get(request):
            return GetStep.declaration.name, request.key
        check_key(request.key)
        step = range_step(request)
        self.range_steps.append(step)
        return step.to_step()

    def _translate_delete(self, request: Any) -> WireStep:
        check_key(request.key)
        if is_one_key(request):
            return DeleteOp(key=request.key, prev=request.prev_kv).to_step()
        step = delete_range_step(request)
        self.range_steps.append(step)
        return step.to_step()


def _translate_compare(compare: Any) -> WireCondition:
    check_key(compare.key)
    if not 0 <= compare.target < len(COMPARE_FIELDS) or not 0 <= compare.result < len(COMPARE_OPERATORS):
        raise server_error(Status.INVALID_ARGUMENT, "invalid comparison")

    field = COMPARE_FIELDS[compare.target]
    relation = COMPARE_OPERATORS[compare.result]
    expected = getattr(compare, field)
    if field == "lease":
        expected = to_node_lease_id(expected)
    elif field != "value":
        if expected < 0:
            # Every version and revision is greater, so the comparison is always true or always false.
            is_always_true = relation in (">", "!=")
            relation = "<"
            expected = MAX_INTEGER if is_always_true else 0
        expected = clamp_to_supported_int_range(expected)

    if is_one_key(compare):
        if relation == EQUAL:
            return short_condition(field=field, key=compare.key, expected=expected)
        return long_condition(field=field, relation=relation, key=compare.key, end=None, expected=expected)
    start, end = key_range(compare)
    return long_condition(field=field, relation=relation, key=start, end=end or b"", expected=expected)


def _is_plain_get(request: Any) -> bool:
    """Whether a range reads one key, with no option but its consistency. The node serves that much faster as a get."""
    expected_field_count = 2 if request.serializable else 1
    return len(request.ListFields()) == expected_field_count and 0 < len(request.key) <= MAX_KEY_BYTES
