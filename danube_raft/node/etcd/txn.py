"""Txn: translates a transaction into the node's conditions and steps, and its results back.

A transaction that only reads is served as a read. It needs no write permission, and no quorum if all its ranges are
serializable.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from danube_raft.grpc.call import Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.kv import DESCEND, TARGETS, check_order, positive, put_step
from danube_raft.node.etcd.records import (
    answered,
    check_key,
    clamped,
    fill,
    is_one_key,
    refused,
    span_of,
    unsigned,
)
from danube_raft.node.etcd.service import Ask, Plan, status_of
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, R_REVISION, STALE
from danube_raft.wire.limits import MAX_INTEGER, MAX_STEPS
from danube_raft.wire.transactions import TXN, Step, iter_steps

FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
"""The field name of each comparison target."""
RELATIONS: Final = ("=", ">", "<", "!=")
_REVISION: Final = 6
"""The index of the revision in a range step."""


def txn(request: Any) -> Plan:
    """Serve Txn."""
    arguments = _arguments(request, MAX_STEPS)
    steps = [step for step in iter_steps(*arguments[1:]) if step[0] != TXN]
    if all(step[0] == "range" for step in steps):
        operations = (*request.success, *request.failure)
        # etcd serves a transaction without operations as a serializable read. Here it is linearizable, because it may
        # check a lock.
        is_serializable = bool(operations) and all(operation.request_range.serializable for operation in operations)
        reply = yield Ask("read_txn", _watchable(*arguments), STALE if is_serializable else LINEARIZABLE)
    else:
        reads_past = any(step[0] == "range" and step[_REVISION] for step in steps)
        if reads_past and status_of((yield Ask("status")))["feature_level"] >= 3:
            arguments = _watchable(*arguments)
        reply = yield Ask("txn", arguments)
    answer = messages.TxnResponse()
    _Responses(reply[R_REVISION]).fill(answer, request, *reply[R_RESULT:])
    return answered(answer, reply)


def _arguments(request: Any, allowed: int) -> tuple[Any, ...]:
    """As in etcd, a nested transaction may have as many operations as the enclosing ones leave of the limit."""
    allowed -= max(len(request.compare), len(request.success), len(request.failure))
    if allowed < 0:
        raise refused(Status.INVALID_ARGUMENT, "too many operations in txn request")
    return (
        tuple(map(_condition, request.compare)),
        tuple([_step(operation, allowed) for operation in request.success]),
        tuple([_step(operation, allowed) for operation in request.failure]),
    )


def _watchable(conditions: tuple[Step, ...], *branches: tuple[Step, ...]) -> tuple[Any, ...]:
    """The same transaction with the argument `watchable` in each range step."""

    def changed(step: Step) -> Step:
        if step[0] == TXN:
            return TXN, *_watchable(*step[1:])
        return (*step, True) if step[0] == "range" else step

    return conditions, *[tuple(map(changed, branch)) for branch in branches]


def _condition(compare: Any) -> Step:
    check_key(compare.key)
    if not 0 <= compare.target < len(FIELDS) or not 0 <= compare.result < len(RELATIONS):
        raise refused(Status.INVALID_ARGUMENT, "invalid comparison")
    field, relation = FIELDS[compare.target], RELATIONS[compare.result]
    expected = getattr(compare, field)
    if field == "lease":
        expected = unsigned(expected)
    elif field != "value":
        if expected < 0:
            # Every version and revision is greater, so the comparison is always true or always false.
            relation, expected = "<", MAX_INTEGER if relation in (">", "!=") else 0
        expected = clamped(expected)
    if is_one_key(compare):
        return field, relation, compare.key, None, expected
    start, end = span_of(compare)
    return field, relation, start, end or b"", expected


def _step(operation: Any, allowed: int) -> Step:
    kind = operation.WhichOneof("request")
    if kind is None:
        raise refused(Status.INVALID_ARGUMENT, "key not found")
    request = getattr(operation, kind)
    if kind == "request_txn":
        return TXN, *_arguments(request, allowed)
    check_key(request.key)
    if kind == "request_put":
        return put_step(request)
    if kind == "request_delete_range":
        if is_one_key(request):
            return "delete", request.key, request.prev_kv
        return "delete_range", *span_of(request), request.prev_kv
    check_order(request)
    return (
        "range", b"", 1 if request.count_only else positive(request.limit), request.keys_only or request.count_only, *span_of(request),
        positive(request.revision), TARGETS[request.sort_target], request.sort_order == DESCEND,
        *_interval(request.min_mod_revision, request.max_mod_revision),
        *_interval(request.min_create_revision, request.max_create_revision), True,
    )  # fmt: skip


def _interval(lowest: int, highest: int) -> tuple[int, int | None]:
    """A revision filter for the node. A negative upper limit excludes every record."""
    return (MAX_INTEGER, None) if highest < 0 else (clamped(lowest), positive(highest))


class _Responses:
    """Fills the responses to the operations. As in etcd, those before the first change report the previous revision."""

    def __init__(self, revision: int) -> None:
        self._revision = revision
        self._unchanged: list[Any] | None = []
        """The headers of the operations so far; None: an operation has changed a key."""

    def fill(self, answer: Any, request: Any, held: bool, results: Iterable[Any]) -> None:
        """Fill the response to one transaction, which may be nested."""
        answer.succeeded = held
        answer.header.SetInParent()
        for operation, result in zip(request.success if held else request.failure, results, strict=True):
            kind = operation.WhichOneof("request")
            asked, response = getattr(operation, kind), answer.responses.add()
            if kind == "request_txn":
                self.fill(response.response_txn, asked, *result)
            elif kind == "request_put":
                self._stamp(response.response_put.header, True)
                if result[2] is not None:
                    fill(response.response_put.prev_kv, result[2])
            elif kind == "request_delete_range":
                deleted = response.response_delete_range
                deleted.deleted, previous = result
                self._stamp(deleted.header, deleted.deleted > 0)
                for record in (previous,) if is_one_key(asked) else previous or ():
                    if record is not None:
                        fill(deleted.prev_kvs.add(), record)
            else:
                found = response.response_range
                self._stamp(found.header, False)
                records, more, found.count = result
                found.more = more and not asked.count_only
                for record in () if asked.count_only else records:
                    fill(found.kvs.add(), record)

    def _stamp(self, header: Any, changes: bool) -> None:
        header.revision = self._revision
        if self._unchanged is None:
            return
        if changes:
            for earlier in self._unchanged:
                earlier.revision = self._revision - 1
            self._unchanged = None
        else:
            self._unchanged.append(header)
