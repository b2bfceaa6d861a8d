"""Txn: translates a transaction into the node's conditions and steps, and its results back.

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
from itertools import takewhile
from typing import Any, Final

from danube_raft.etcd.api import messages
from danube_raft.etcd.api.flow import large_read_queue
from danube_raft.etcd.api.flow.chunks import CHUNK_BYTES, ChunkedMessage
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
from danube_raft.etcd.grpc.call import Status
from danube_raft.kv.reserved import may_be_reserved
from danube_raft.kv.transaction import record_satisfies_condition
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, STALE
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import Operation, WireStep
from danube_raft.wire.key_operations import CompareAndSwapOp, DeleteOp, RangeOp
from danube_raft.wire.limits import DEFAULT_MAX_TXN_STEPS, MAX_INTEGER, MAX_KEY_BYTES
from danube_raft.wire.records import KEY, VALUE, WireRecord
from danube_raft.wire.transactions import (
    EQUAL,
    DeleteRangeStep,
    GetStep,
    PutStep,
    RangeStep,
    RangeStepResult,
    ReadTxnOp,
    TxnOp,
    TxnResult,
    WireCondition,
    long_condition,
    parse_condition,
    parse_step,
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
    steps: list[Operation[Any]] = []
    transaction = _translate_txn(request, max_txn_ops, steps)
    read_steps = [step for step in steps if isinstance(step, (GetStep, RangeStep))]

    if len(read_steps) == len(steps):
        operations = (*request.success, *request.failure)
        # etcd serves a transaction without operations as a serializable read. Here it is linearizable, because it may
        # check a lock.
        is_serializable = bool(operations) and all(operation.request_range.serializable for operation in operations)
        transaction = _mark_watchable(transaction)
        read_txn = ReadTxnOp(
            transaction.compare, transaction.then, transaction.else_, large_read_queue.SMALL_READ_BYTES
        )
        consistency = STALE if is_serializable else LINEARIZABLE
        reply = yield from read_in_one_reply(read_txn, consistency)
        if not has_result(reply):
            return (yield from read_in_pages(partial(_read_txn_at, request), consistency, reply))
    else:
        if any(isinstance(step, RangeStep) and step.revision for step in read_steps):
            transaction = _mark_watchable(transaction)
        yield from wait_before_write(steps)
        reply = yield NodeRequest(transaction)

    txn_response = messages.TxnResponse()
    result = TxnOp.read_result(reply[REPLY_RESULT:])
    chunked = _ResponseBuilder(reply[REPLY_REVISION]).fill(txn_response, request, result)
    check_recipe_key_collision(request, txn_response)
    with_header(txn_response if chunked is None else chunked.summary, reply)
    return chunked or txn_response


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
    return step._replace(revision=step.revision or revision, watchable=step.revision is not None).to_step()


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


def _translate_txn(request: Any, operations_left: int, steps: list[Operation[Any]]) -> TxnOp:
    """Translate a transaction, and add the reads and writes of all its branches to `steps`.

    As in etcd, a nested transaction may have as many operations as the enclosing ones leave of the limit.
    """
    operations_left -= max(len(request.compare), len(request.success), len(request.failure))
    if operations_left < 0:
        raise server_error(Status.INVALID_ARGUMENT, TOO_MANY_OPERATIONS)

    return TxnOp(
        compare=tuple(map(_translate_compare, request.compare)),
        then=tuple([_translate_operation(operation, operations_left, steps) for operation in request.success]),
        else_=tuple([_translate_operation(operation, operations_left, steps) for operation in request.failure]),
    )


def _mark_watchable(transaction: TxnOp) -> TxnOp:
    """Return the transaction with the argument `watchable` in each range step."""

    def mark_step(wire_step: WireStep) -> WireStep:
        step = parse_step(wire_step)
        if isinstance(step, TxnOp):
            return _mark_watchable(step).to_step()
        return step._replace(watchable=True).to_step() if isinstance(step, RangeStep) else wire_step

    then = tuple(map(mark_step, transaction.then))
    else_ = tuple(map(mark_step, transaction.else_))
    return transaction._replace(then=then, else_=else_)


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


def _translate_operation(operation: Any, operations_left: int, steps: list[Operation[Any]]) -> WireStep:
    kind = operation.WhichOneof("request")
    if kind is None:
        raise server_error(Status.INVALID_ARGUMENT, "key not found")
    request = getattr(operation, kind)
    if kind == "request_txn":
        return _translate_txn(request, operations_left, steps).to_step()

    check_key(request.key)
    step: Operation[Any]
    if kind == "request_put":
        step = put_step(request)
    elif kind == "request_delete_range":
        step = DeleteOp(key=request.key, prev=request.prev_kv) if is_one_key(request) else delete_range_step(request)
    elif _is_plain_get(request):
        step = GetStep(key=request.key)
    else:
        step = range_step(request)
    steps.append(step)
    return step.to_step()


def _is_plain_get(request: Any) -> bool:
    """Whether a range reads one key and has no options. The node serves that much faster as a get."""
    return len(request.ListFields()) == 1 and 0 < len(request.key) <= MAX_KEY_BYTES


def _fill_records(response: Any, field_name: str, records: Sequence[WireRecord]) -> ChunkedMessage | None:
    """Add the records to a response or, if they are a long list, return the response with the records in chunks."""
    if len(records) > 1 and sum([len(record[KEY]) + len(record[VALUE] or b"") for record in records]) > CHUNK_BYTES:
        chunked = ChunkedMessage(response, field_name)
        chunked.add_records(records)
        return chunked
    for record in records:
        fill_key_value(getattr(response, field_name).add(), record)
    return None


class _ResponseBuilder:
    """Fills the responses to the operations. As in etcd, those before the first change report the previous revision."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._headers_before_first_write: list[Any] | None = []
        """The headers of the operations so far; None: an operation has changed a key."""

    def fill(self, txn_response: Any, request: Any, result: TxnResult) -> ChunkedMessage | None:
        """Fill the response to one transaction, which may be nested.

        Long lists of records are left out. If there are any, the result is the complete response.
        """
        chunked_by_position: dict[int, ChunkedMessage] = {}
        txn_response.succeeded = result.succeeded
        txn_response.header.SetInParent()
        branch = request.success if result.succeeded else request.failure

        for operation, step_result in zip(branch, result.step_results or (), strict=True):
            kind = operation.WhichOneof("request")
            op_request = getattr(operation, kind)
            response = txn_response.responses.add()
            chunked = None
            if kind == "request_txn":
                chunked = self.fill(response.response_txn, op_request, TxnOp.read_result(step_result))
            elif kind == "request_put":
                self._set_revision(response.response_put.header, has_changed_key=True)
                previous_record = PutStep.read_result(step_result).previous
                if previous_record is not None:
                    fill_key_value(response.response_put.prev_kv, previous_record)
            elif kind == "request_delete_range":
                chunked = self._fill_delete(response.response_delete_range, op_request, step_result)
            elif _is_plain_get(op_request):
                record = GetStep.read_result(step_result).record
                records = () if record is None else (record,)
                self._fill_range(response.response_range, op_request, RangeStepResult(records, False, len(records)))
            else:
                chunked = self._fill_range(response.response_range, op_request, RangeStep.read_result(step_result))

            if chunked is not None:
                element = ChunkedMessage(messages.ResponseOp(), response.WhichOneof("response"), (chunked,))
                chunked_by_position[len(txn_response.responses) - 1] = element

        if not chunked_by_position:
            return None
        elements = [
            chunked_by_position.get(position) or ChunkedMessage(response)
            for position, response in enumerate(txn_response.responses)
        ]
        return ChunkedMessage(messages.TxnResponse(header={}, succeeded=result.succeeded), "responses", elements)

    def _fill_delete(self, response: Any, request: Any, step_result: WireArray) -> ChunkedMessage | None:
        chunked = None
        if is_one_key(request):
            key_result = DeleteOp.read_result(step_result)
            response.deleted = key_result.removed_count
            if key_result.previous is not None:
                fill_key_value(response.prev_kvs.add(), key_result.previous)
        else:
            range_result = DeleteRangeStep.read_result(step_result)
            response.deleted = range_result.removed_count
            chunked = _fill_records(response, "prev_kvs", range_result.previous_records or ())
        self._set_revision(response.header, has_changed_key=response.deleted > 0)
        return chunked

    def _fill_range(self, response: Any, request: Any, result: RangeStepResult) -> ChunkedMessage | None:
        self._set_revision(response.header, has_changed_key=False)
        response.count = result.total
        response.more = result.has_more and not request.count_only
        return _fill_records(response, "kvs", () if request.count_only else result.records)

    def _set_revision(self, header: Any, has_changed_key: bool) -> None:
        header.revision = self._revision
        if self._headers_before_first_write is None:
            return
        if has_changed_key:
            for earlier_header in self._headers_before_first_write:
                earlier_header.revision = self._revision - 1
            self._headers_before_first_write = None
        else:
            self._headers_before_first_write.append(header)
