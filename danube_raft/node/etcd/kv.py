"""Range, Put, DeleteRange and Compact. `txn.py` uses the same checks for the operations of a transaction."""

from __future__ import annotations

from collections.abc import Generator
from operator import itemgetter
from typing import Any, Final

from danube_raft.grpc.call import Status
from danube_raft.kv.record import without_value
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.pages import PageBudget
from danube_raft.node.etcd.records import (
    ChunkedRange,
    check_key,
    fill_key_value,
    header_only_response,
    is_one_key,
    key_range,
    server_error,
    to_node_lease_id,
    with_header,
)
from danube_raft.node.etcd.service import UNTIL_DEADLINE, NodeRequest, Procedure, parse_status, require_admin
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.arguments import CORRUPT_ALARM
from danube_raft.wire.byte_key import key_bytes, prefix_end, to_key
from danube_raft.wire.client import EMPTY_READ, LINEARIZABLE, R_RESULT, R_REVISION, STALE
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES

RESULT: Final = R_RESULT
SORT_TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
"""The field name of each sort target."""
_SORT_FIELD_INDEXES: Final = (0, 4, 2, 3, 1)
"""The index of each sort target within a record."""
DESCEND: Final = 2


# ---------------------------------------------------------------- reading


def read_range(request: Any) -> Procedure:
    """Serve Range."""
    check_key(request.key)
    check_order(request)
    level = STALE if request.serializable else LINEARIZABLE
    if not is_one_key(request):
        with PageBudget() as budget:
            return (yield from _read_all_pages(request, level, budget))
    response = messages.RangeResponse()
    revision = positive_or_none(request.revision)
    reply = yield NodeRequest("get", (request.key,) if revision is None else (request.key, revision, True), level)
    record = reply[RESULT]
    if record is not None:
        response.count = 1
        if not request.count_only and _passes_filters(request, record):
            _add_record(response, record, request.keys_only)
    return with_header(response, reply)


def check_order(request: Any) -> None:
    """Raise EtcdError unless the sort options of a Range request are valid."""
    if not 0 <= request.sort_order <= DESCEND or not 0 <= request.sort_target < len(SORT_TARGETS):
        raise server_error(Status.INVALID_ARGUMENT, "invalid sort option")


def positive_or_none(number: int) -> int | None:
    """A limit or a revision for the node. For etcd, 0 and all negative numbers mean none."""
    return min(number, MAX_INTEGER) if number > 0 else None


def _passes_filters(request: Any, record: tuple[Any, ...]) -> bool:
    """Whether a record passes the request's revision filters."""
    create_revision, mod_revision = record[2:4]
    return bool(
        request.min_mod_revision <= mod_revision
        and request.min_create_revision <= create_revision
        and mod_revision <= (request.max_mod_revision or mod_revision)
        and create_revision <= (request.max_create_revision or create_revision)
    )


def _add_record(response: Any, record: tuple[Any, ...], keys_only: bool) -> None:
    kv = response.kvs.add()
    fill_key_value(kv, record)
    if keys_only:
        kv.value = b""


def _read_all_pages(request: Any, level: str, budget: PageBudget) -> Generator[NodeRequest, Reply, ChunkedRange]:
    """Read a range page by page. Sorting by anything but the key requires reading the whole range."""
    needs_sorting = bool(
        request.sort_target or request.min_mod_revision or request.max_mod_revision
        or request.min_create_revision or request.max_create_revision
    )  # fmt: skip
    reverse = request.sort_order == DESCEND and not request.sort_target
    limit = None if needs_sorting or request.count_only else positive_or_none(request.limit)
    omits_values = request.keys_only and SORT_TARGETS[request.sort_target] != "value"
    response, record_count = ChunkedRange(), 0
    unsorted: list[tuple[Any, ...]] = []
    first_reply = total = token = None
    while True:
        remaining = None if limit is None else limit - record_count
        reply = yield NodeRequest(
            "range",
            (
                b"", remaining, token, positive_or_none(request.revision), omits_values, request.count_only, reverse, *key_range(request),
                first_reply is None, first_reply is None,
            ),
            level,
        )  # fmt: skip
        page, token, revision, count, *rest = reply[RESULT:]
        if first_reply is None:
            first_reply, total = reply, rest[0]
        record_count += count
        if needs_sorting:
            unsorted += page
        else:
            response.add(page)
        if token is None or record_count == limit:
            break
        budget.charge(page)
        # Later pages are read at the same revision, which this node has already applied.
        level = STALE
    summary = with_header(response.summary, first_reply)
    summary.more = token is not None
    summary.count = record_count if token is None else total or (yield from _count_keys(request, revision))
    if needs_sorting:
        records = _filter_and_sort(request, unsorted)
        summary.more = 0 < request.limit < len(records)
        records = records[: positive_or_none(request.limit)]
        response.add(map(without_value, records) if request.keys_only else records)
    return response


def _filter_and_sort(request: Any, records: list[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    """The records that pass the revision filters, in the requested order."""
    sort_key = itemgetter(_SORT_FIELD_INDEXES[request.sort_target])
    return sorted(
        (record for record in records if _passes_filters(request, record)),
        key=sort_key if request.sort_target else lambda record: key_bytes(record[0]),
        reverse=request.sort_order == DESCEND,
    )


def _count_keys(request: Any, revision: int) -> Generator[NodeRequest, Reply, int]:
    """The number of keys in a range at a revision that is too far back for the node to count in one step."""
    count: int = 0
    token = None
    while True:
        span = b"", None, token, revision, False, True, False, *key_range(request)
        reply = yield NodeRequest("range", span, STALE)
        count += reply[RESULT + 3]
        token = reply[RESULT + 1]
        if token is None:
            return count


# ---------------------------------------------------------------- writing


def put(request: Any) -> Procedure:
    """Serve Put."""
    _check_put(request)
    if request.ignore_value or request.ignore_lease:
        reply = yield NodeRequest("txn", ((), (put_step(request),)))
        previous = reply[RESULT + 1][0][2]
    else:
        reply = yield NodeRequest("put", (request.key, request.value, request.prev_kv, to_node_lease_id(request.lease)))
        previous = reply[RESULT + 2]
    if previous is None:
        return header_only_response(reply)
    response = messages.PutResponse()
    fill_key_value(response.prev_kv, previous)
    return with_header(response, reply)


def _check_put(request: Any) -> None:
    check_key(request.key)
    if request.ignore_value and request.value:
        raise server_error(Status.INVALID_ARGUMENT, "value is provided")
    if request.ignore_lease and request.lease:
        raise server_error(Status.INVALID_ARGUMENT, "lease is provided")


def put_step(request: Any) -> tuple[Any, ...]:
    """The transaction step for a Put request. Raises EtcdError."""
    _check_put(request)
    return (
        "put", request.key, request.value, request.prev_kv, to_node_lease_id(request.lease), request.ignore_value, request.ignore_lease
    )  # fmt: skip


def delete(request: Any) -> Procedure:
    """Serve DeleteRange. A prefix may have millions of keys, which the node deletes in several revisions."""
    check_key(request.key)
    response = messages.DeleteRangeResponse()
    if is_one_key(request):
        reply = yield NodeRequest("delete", (request.key, request.prev_kv))
        response.deleted, previous = reply[RESULT:]
        records = [] if previous is None else [previous]
    elif not request.prev_kv and _is_prefix(request):
        # Without a quorum, this read fails promptly. The delete itself may take minutes.
        yield NodeRequest(*EMPTY_READ, LINEARIZABLE)
        reply = yield NodeRequest("delete_prefix", (request.key,), None, UNTIL_DEADLINE)
        response.deleted, records = reply[RESULT], []
    else:
        reply = yield NodeRequest("txn", ((), (("delete_range", *key_range(request), request.prev_kv),)))
        response.deleted, records = reply[RESULT + 1][0]
    for record in records or ():
        fill_key_value(response.prev_kvs.add(), record)
    return with_header(response, reply)


def _is_prefix(request: Any) -> bool:
    end = prefix_end(to_key(request.key))
    return len(request.key) <= MAX_KEY_BYTES and end is not None and key_bytes(end) == request.range_end


def compact(request: Any) -> Procedure:
    """Serve Compact. etcd can still read and watch the compaction revision itself, whereas a native watch starts after
    it. The node therefore keeps one more revision."""
    # The status comes from this node, which may lag. After a linearizable read, it has every revision that the client
    # has seen.
    yield NodeRequest(*EMPTY_READ, LINEARIZABLE)
    yield from require_admin()
    reply = yield NodeRequest("status")
    status = parse_status(reply)
    if any(kind == CORRUPT_ALARM for _, kind in status["alarms"]):
        raise server_error(Status.DATA_LOSS, "corrupt cluster")
    compaction_revision = status["compaction_revision"]
    if request.revision < 0 or (compaction_revision and request.revision <= compaction_revision + 1):
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")
    if request.revision > reply[R_REVISION]:
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
    if request.revision > 1:
        # If several compactions to the same revision are concurrent, only the first succeeds.
        reply = yield NodeRequest("compact", (request.revision - 1, status["feature_level"] >= 3))
    return with_header(messages.CompactionResponse(), reply)
