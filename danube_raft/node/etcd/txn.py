"""Txn: translates a transaction into the node's conditions and steps, and its results back.

A transaction that only reads is served as a read. It needs no write permission, and no quorum if all its ranges are
serializable.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from danube_raft.grpc.call import Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.kv import DESCEND, SORT_TARGETS, check_order, positive_or_none, put_step
from danube_raft.node.etcd.records import (
    check_key,
    clamp,
    fill_key_value,
    is_one_key,
    key_range,
    server_error,
    to_node_lease_id,
    with_header,
)
from danube_raft.node.etcd.service import NodeRequest, Procedure, parse_status
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, R_REVISION, STALE
from danube_raft.wire.limits import MAX_INTEGER, MAX_STEPS
from danube_raft.wire.transactions import TXN, Step, iter_steps

COMPARE_FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
"""The field name of each comparison target."""
RELATIONS: Final = ("=", ">", "<", "!=")
_REVISION: Final = 6
"""The index of the revision in a range step."""


def txn(request: Any) -> Procedure:
    """Serve Txn."""
    arguments = _translate_txn(request, MAX_STEPS)
    steps = [step for step in iter_steps(*arguments[1:]) if step[0] != TXN]
    if all(step[0] == "range" for step in steps):
        operations = (*request.success, *request.failure)
        # etcd serves a transaction without operations as a serializable read. Here it is linearizable, because it may
        # check a lock.
        is_serializable = bool(operations) and all(operation.request_range.serializable for operation in operations)
        reply = yield NodeRequest("read_txn", _mark_watchable(*arguments), STALE if is_serializable else LINEARIZABLE)
    else:
        reads_history = any(step[0] == "range" and step[_REVISION] for step in steps)
        if reads_history and parse_status((yield NodeRequest("status")))["feature_level"] >= 3:
            arguments = _mark_watchable(*arguments)
        reply = yield NodeRequest("txn", arguments)
    txn_response = messages.TxnResponse()
    _ResponseBuilder(reply[R_REVISION]).fill(txn_response, request, *reply[R_RESULT:])
    return with_header(txn_response, reply)


def _translate_txn(request: Any, operations_left: int) -> tuple[Any, ...]:
    """As in etcd, a nested transaction may have as many operations as the enclosing ones leave of the limit."""
    operations_left -= max(len(request.compare), len(request.success), len(request.failure))
    if operations_left < 0:
        raise server_error(Status.INVALID_ARGUMENT, "too many operations in txn request")
    return (
        tuple(map(_translate_compare, request.compare)),
        tuple([_translate_operation(operation, operations_left) for operation in request.success]),
        tuple([_translate_operation(operation, operations_left) for operation in request.failure]),
    )


def _mark_watchable(conditions: tuple[Step, ...], *branches: tuple[Step, ...]) -> tuple[Any, ...]:
    """Return the transaction with the argument `watchable` in each range step."""

    def mark_step(step: Step) -> Step:
        if step[0] == TXN:
            return TXN, *_mark_watchable(*step[1:])
        return (*step, True) if step[0] == "range" else step

    return conditions, *[tuple(map(mark_step, branch)) for branch in branches]


def _translate_compare(compare: Any) -> Step:
    check_key(compare.key)
    if not 0 <= compare.target < len(COMPARE_FIELDS) or not 0 <= compare.result < len(RELATIONS):
        raise server_error(Status.INVALID_ARGUMENT, "invalid comparison")
    field, relation = COMPARE_FIELDS[compare.target], RELATIONS[compare.result]
    expected = getattr(compare, field)
    if field == "lease":
        expected = to_node_lease_id(expected)
    elif field != "value":
        if expected < 0:
            # Every version and revision is greater, so the comparison is always true or always false.
            relation, expected = "<", MAX_INTEGER if relation in (">", "!=") else 0
        expected = clamp(expected)
    if is_one_key(compare):
        return field, relation, compare.key, None, expected
    start, end = key_range(compare)
    return field, relation, start, end or b"", expected


def _translate_operation(operation: Any, operations_left: int) -> Step:
    kind = operation.WhichOneof("request")
    if kind is None:
        raise server_error(Status.INVALID_ARGUMENT, "key not found")
    request = getattr(operation, kind)
    if kind == "request_txn":
        return TXN, *_translate_txn(request, operations_left)
    check_key(request.key)
    if kind == "request_put":
        return put_step(request)
    if kind == "request_delete_range":
        if is_one_key(request):
            return "delete", request.key, request.prev_kv
        return "delete_range", *key_range(request), request.prev_kv
    check_order(request)
    return (
        "range", b"", 1 if request.count_only else positive_or_none(request.limit), request.keys_only or request.count_only, *key_range(request),
        positive_or_none(request.revision), SORT_TARGETS[request.sort_target], request.sort_order == DESCEND,
        *_revision_filter(request.min_mod_revision, request.max_mod_revision),
        *_revision_filter(request.min_create_revision, request.max_create_revision), True,
    )  # fmt: skip


def _revision_filter(lowest: int, highest: int) -> tuple[int, int | None]:
    """A revision filter for the node. A negative upper limit excludes every record."""
    return (MAX_INTEGER, None) if highest < 0 else (clamp(lowest), positive_or_none(highest))


class _ResponseBuilder:
    """Fills the responses to the operations. As in etcd, those before the first change report the previous revision."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._headers_before_change: list[Any] | None = []
        """The headers of the operations so far; None: an operation has changed a key."""

    def fill(self, txn_response: Any, request: Any, succeeded: bool, results: Iterable[Any]) -> None:
        """Fill the response to one transaction, which may be nested."""
        txn_response.succeeded = succeeded
        txn_response.header.SetInParent()
        for operation, result in zip(request.success if succeeded else request.failure, results, strict=True):
            kind = operation.WhichOneof("request")
            op_request, response = getattr(operation, kind), txn_response.responses.add()
            if kind == "request_txn":
                self.fill(response.response_txn, op_request, *result)
            elif kind == "request_put":
                self._set_revision(response.response_put.header, True)
                if result[2] is not None:
                    fill_key_value(response.response_put.prev_kv, result[2])
            elif kind == "request_delete_range":
                delete_response = response.response_delete_range
                delete_response.deleted, previous = result
                self._set_revision(delete_response.header, delete_response.deleted > 0)
                for record in (previous,) if is_one_key(op_request) else previous or ():
                    if record is not None:
                        fill_key_value(delete_response.prev_kvs.add(), record)
            else:
                range_response = response.response_range
                self._set_revision(range_response.header, False)
                records, more, range_response.count = result
                range_response.more = more and not op_request.count_only
                for record in () if op_request.count_only else records:
                    fill_key_value(range_response.kvs.add(), record)

    def _set_revision(self, header: Any, has_changed: bool) -> None:
        header.revision = self._revision
        if self._headers_before_change is None:
            return
        if has_changed:
            for earlier_header in self._headers_before_change:
                earlier_header.revision = self._revision - 1
            self._headers_before_change = None
        else:
            self._headers_before_change.append(header)
