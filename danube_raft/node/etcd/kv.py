"""Range, Put, DeleteRange, Txn and Compact."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from operator import itemgetter
from typing import Any, Final

from danube_raft.errors import Compacted
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.pages import Pages
from danube_raft.node.etcd.records import EtcdError, answered, check_key, end_of, fill, header_only, refused
from danube_raft.node.etcd.service import Ask, Plan
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import bytes_of, key_of, prefix_end
from danube_raft.wire.client import LINEARIZABLE, R_RESULT, R_REVISION, STALE
from danube_raft.wire.limits import MAX_STEPS

RESULT: Final = R_RESULT
TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
"""What a range is sorted by."""
_PLACES: Final = (0, 4, 2, 3, 1)
"""Of the same in a record."""
FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
"""What a condition compares."""
RELATIONS: Final = ("=", ">", "<", "!=")
DESCEND: Final = 2


# ---------------------------------------------------------------- reading


def find(request: Any) -> Plan:
    """Serve Range."""
    check_key(request.key)
    _check_order(request)
    level = STALE if request.serializable else LINEARIZABLE
    if request.revision > 1:
        yield from _hide_spare_revision(request, level)
    answer = messages.RangeResponse()
    if request.range_end:
        with Pages() as pages:
            yield from _find_all(request, level, answer, pages)
        return answer
    reply = yield Ask("get", (request.key, _positive(request.revision)), level)
    record = reply[RESULT]
    if record is not None:
        answer.count = 1
        if not request.count_only and _is_chosen(request, record):
            _add(answer, record, request.keys_only)
    return answered(answer, reply)


def _check_order(request: Any) -> None:
    if not 0 <= request.sort_order <= DESCEND or not 0 <= request.sort_target < len(TARGETS):
        raise refused(Status.INVALID_ARGUMENT, "invalid sort option")


def _hide_spare_revision(request: Any, level: str) -> Generator[Ask, Reply, None]:
    """If the request reads the revision that `compact` keeps only for watches, let it read the one before, which the node refuses."""
    try:
        yield Ask("get", (request.key, request.revision - 1), level)
    except EtcdError as refusal:
        # Without a leader, a second wait would double the time. The read itself reports any other error.
        if refusal.status == Status.UNAVAILABLE:
            raise
        # The newest revision stays readable, also after `danube-raft compact`.
        if refusal.code == Compacted.code and request.revision < (yield Ask("status"))[R_REVISION]:
            request.revision -= 1


def _positive(number: int) -> int | None:
    """A limit or a revision for the node. For etcd, 0 and all numbers below mean none."""
    return number if number > 0 else None


def _is_chosen(request: Any, record: tuple[Any, ...]) -> bool:
    """Whether the revisions of a record are those that the client wants."""
    created, changed = record[2:4]
    return bool(
        request.min_mod_revision <= changed
        and request.min_create_revision <= created
        and changed <= (request.max_mod_revision or changed)
        and created <= (request.max_create_revision or created)
    )


def _add(answer: Any, record: tuple[Any, ...], keys_only: bool) -> None:
    kv = answer.kvs.add()
    fill(kv, record)
    if keys_only:
        kv.value = b""


def _find_all(request: Any, level: str, answer: Any, pages: Pages) -> Generator[Ask, Reply, None]:
    """Read a range, page by page. Sorted by anything but the key, all of it has to be read."""
    sorts = bool(
        request.sort_target or request.min_mod_revision or request.max_mod_revision
        or request.min_create_revision or request.max_create_revision
    )  # fmt: skip
    reverse = request.sort_order == DESCEND and not request.sort_target
    limit = None if sorts or request.count_only else _positive(request.limit)
    leaves_values = request.keys_only and TARGETS[request.sort_target] != "value"
    records: list[tuple[Any, ...]] = []
    first = total = token = None
    while True:
        left = None if limit is None else limit - len(records)
        reply = yield Ask(
            "range",
            (
                b"", left, token, _positive(request.revision), leaves_values, request.count_only, reverse, request.key, end_of(request.range_end),
                first is None,
            ),
            level,
        )  # fmt: skip
        page, token, revision, count, *rest = reply[RESULT:]
        if first is None:
            first, total = reply, rest[0]
        records += page
        if request.count_only:
            answer.count += count
        if token is None or len(records) == limit:
            break
        pages.keep(page)
        # The next pages show the same revision, which this node has.
        level = STALE
    answered(answer, first)
    if request.count_only:
        return
    answer.more = token is not None
    answer.count = len(records) if token is None else total or (yield from _count(request, revision))
    if sorts:
        records = [record for record in records if _is_chosen(request, record)]
        place = itemgetter(_PLACES[request.sort_target])
        by_key = request.sort_target == 0
        records.sort(
            key=(lambda record: bytes_of(record[0])) if by_key else place,
            reverse=request.sort_order == DESCEND,
        )
        answer.more = 0 < request.limit < len(records)
        records = records[: _positive(request.limit)]
    for record in records:
        _add(answer, record, request.keys_only)


def _count(request: Any, revision: int) -> Generator[Ask, Reply, int]:
    """The number of keys in a range at a past revision."""
    count: int = 0
    token = None
    while True:
        span = b"", None, token, revision, False, True, False, request.key, end_of(request.range_end)
        reply = yield Ask("range", span, STALE)
        count += reply[RESULT + 3]
        token = reply[RESULT + 1]
        if token is None:
            return count


# ---------------------------------------------------------------- writing


def put(request: Any) -> Plan:
    """Serve Put."""
    _check_put(request)
    if request.ignore_value or request.ignore_lease:
        reply = yield Ask("txn", ((), (_put_step(request),)))
        previous = reply[RESULT + 1][0][2]
    else:
        reply = yield Ask("put", (request.key, request.value, request.prev_kv, request.lease))
        previous = reply[RESULT + 2]
    if previous is None:
        return header_only(reply)
    answer = messages.PutResponse()
    fill(answer.prev_kv, previous)
    return answered(answer, reply)


def _check_put(request: Any) -> None:
    check_key(request.key)
    if request.ignore_value and request.value:
        raise refused(Status.INVALID_ARGUMENT, "value is provided")
    if request.ignore_lease and request.lease:
        raise refused(Status.INVALID_ARGUMENT, "lease is provided")
    if request.lease < 0:
        raise refused(Status.NOT_FOUND, "requested lease not found")


def _put_step(request: Any) -> tuple[Any, ...]:
    _check_put(request)
    return (
        "put", request.key, request.value, request.prev_kv, request.lease, request.ignore_value, request.ignore_lease
    )  # fmt: skip


def delete(request: Any) -> Plan:
    """Serve DeleteRange. A whole prefix may have millions of keys, which the node deletes in several revisions."""
    check_key(request.key)
    answer = messages.DeleteRangeResponse()
    end = end_of(request.range_end)
    if not request.range_end:
        reply = yield Ask("delete", (request.key, request.prev_kv))
        answer.deleted, previous = reply[RESULT:]
        records = [] if previous is None else [previous]
    elif not request.prev_kv and end is not None and end == _end_of_prefix(request.key):
        reply = yield Ask("delete_prefix", (request.key,))
        answer.deleted, records = reply[RESULT], []
    else:
        reply = yield Ask("txn", ((), (("delete_range", request.key, end, request.prev_kv),)))
        answer.deleted, records = reply[RESULT + 1][0]
    for record in records or ():
        fill(answer.prev_kvs.add(), record)
    return answered(answer, reply)


def _end_of_prefix(prefix: bytes) -> bytes | None:
    end = prefix_end(key_of(prefix))
    return None if end is None else bytes_of(end)


def compact(request: Any) -> Plan:
    """Serve Compact. etcd still reads and watches the revision itself. Here a watch begins after it, so the node keeps one more."""
    # The status is that of this node, which may lag. After a linearizable read, it has every revision that the client knows.
    yield Ask("range", (b"", 1, None, None, True, True), LINEARIZABLE)
    status = yield Ask("status")
    # Only an admin sees that, and only an admin may compact.
    oldest = status[RESULT].get("compaction_revision", 0) + 1
    if request.revision < oldest or (request.revision == oldest > 1):
        raise refused(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")
    if request.revision > status[R_REVISION]:
        raise refused(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
    reply = yield Ask("compact", (max(request.revision - 1, 1),))
    return answered(messages.CompactionResponse(), reply)


# ---------------------------------------------------------------- transactions


def txn(request: Any) -> Plan:
    """Serve Txn."""
    arguments = _txn_arguments(request)
    if past := _past_reads(request):
        for read in past:
            yield from _hide_spare_revision(read, LINEARIZABLE)
        arguments = _txn_arguments(request)
    reply = yield Ask("txn", arguments)
    held, results = reply[RESULT:]
    answer = messages.TxnResponse()
    _fill_txn(answer, request, held, results, reply[R_REVISION])
    return answered(answer, reply)


def _past_reads(request: Any) -> list[Any]:
    """The first reads of a transaction that name a revision, in both branches."""
    found = []
    for operation in (*request.success, *request.failure):
        if operation.HasField("request_txn"):
            found += _past_reads(operation.request_txn)
        elif operation.request_range.revision > 1:
            found.append(operation.request_range)
    return found[:MAX_STEPS]


def _txn_arguments(request: Any) -> tuple[Any, ...]:
    if max(len(request.compare), len(request.success), len(request.failure)) > MAX_STEPS:
        raise refused(Status.INVALID_ARGUMENT, "too many operations in txn request")
    return tuple(map(_condition, request.compare)), _steps(request.success), _steps(request.failure)


def _condition(compare: Any) -> tuple[Any, ...]:
    check_key(compare.key)
    if not 0 <= compare.target < len(FIELDS) or not 0 <= compare.result < len(RELATIONS):
        raise refused(Status.INVALID_ARGUMENT, "invalid comparison")
    field = FIELDS[compare.target]
    end: bytes | None = compare.range_end or None
    return (
        field,
        RELATIONS[compare.result],
        compare.key,
        b"" if end == b"\0" else end,
        getattr(compare, field),
    )


def _steps(operations: Iterable[Any]) -> tuple[Any, ...]:
    return tuple(map(_step, operations))


def _step(operation: Any) -> tuple[Any, ...]:
    kind = operation.WhichOneof("request")
    if kind is None:
        raise refused(Status.INVALID_ARGUMENT, "key not found")
    request = getattr(operation, kind)
    if kind == "request_txn":
        return "txn", *_txn_arguments(request)
    check_key(request.key)
    if kind == "request_put":
        return _put_step(request)
    if kind == "request_delete_range":
        if not request.range_end:
            return "delete", request.key, request.prev_kv
        return "delete_range", request.key, end_of(request.range_end), request.prev_kv
    return _range_step(request)


def _range_step(request: Any) -> tuple[Any, ...]:
    _check_order(request)
    end = end_of(request.range_end) if request.range_end else request.key + b"\0"
    return (
        "range", b"", 1 if request.count_only else _positive(request.limit), request.keys_only, request.key, end, _positive(request.revision),
        TARGETS[request.sort_target], request.sort_order == DESCEND, request.min_mod_revision, request.max_mod_revision or None,
        request.min_create_revision, request.max_create_revision or None, True,
    )  # fmt: skip


def _fill_txn(answer: Any, request: Any, held: bool, results: Iterable[Any], revision: int) -> None:
    answer.succeeded = held
    answer.header.revision = revision
    for operation, result in zip(request.success if held else request.failure, results, strict=True):
        kind = operation.WhichOneof("request")
        asked, response = getattr(operation, kind), answer.responses.add()
        if kind == "request_txn":
            inner_held, inner_results = result
            _fill_txn(response.response_txn, asked, inner_held, inner_results, revision)
        elif kind == "request_put":
            response.response_put.header.revision = revision
            if result[2] is not None:
                fill(response.response_put.prev_kv, result[2])
        elif kind == "request_delete_range":
            response.response_delete_range.header.revision = revision
            response.response_delete_range.deleted, previous = result
            for record in (previous or ()) if asked.range_end else (previous,):
                if record is not None:
                    fill(response.response_delete_range.prev_kvs.add(), record)
        else:
            found = response.response_range
            found.header.revision = revision
            records, more, found.count = result
            found.more = more and not asked.count_only
            for record in () if asked.count_only else records:
                fill(found.kvs.add(), record)
