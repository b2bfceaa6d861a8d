"""Range, Put, DeleteRange and Compact. `txn.py` uses the same checks for the operations of a transaction."""

from __future__ import annotations

from collections.abc import Generator
from operator import itemgetter
from typing import Any, Final

from danube_raft.grpc.call import Status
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
from danube_raft.node.etcd.service import (
    WAIT_UNTIL_CLIENT_DEADLINE,
    NodeRequest,
    Procedure,
    parse_status,
    require_admin,
)
from danube_raft.wire import features
from danube_raft.wire.arguments import CORRUPT_ALARM
from danube_raft.wire.byte_key import key_bytes, prefix_end, to_key
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, STALE, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.declarations import Operation, ResultT
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, CompactOp, DeleteOp, DeletePrefixOp, GetOp, PutOp, RangeOp
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES
from danube_raft.wire.records import CREATE_REVISION, KEY, MOD_REVISION, RECORD_FIELDS, WireRecord
from danube_raft.wire.transactions import DeleteRangeStep, PutStep, TxnOp

ETCD_SORT_TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
"""The field name of each value of etcd's `SortTarget` enum."""
SORT_DESCENDING: Final = 2


# ---------------------------------------------------------------- reading


def read_range(request: Any) -> Procedure:
    """Serve Range."""
    check_key(request.key)
    check_sort_options(request)
    consistency = STALE if request.serializable else LINEARIZABLE
    if not is_one_key(request):
        with PageBudget() as memory_budget:
            return (yield from _read_all_pages(request, consistency, memory_budget))
    response = messages.RangeResponse()
    revision = positive_or_none(request.revision)
    reply = yield NodeRequest(GetOp(key=request.key, revision=revision, watchable=revision is not None), consistency)
    record = GetOp.read_result(reply[REPLY_RESULT:]).record
    if record is not None:
        response.count = 1
        if not request.count_only and _passes_filters(request, record):
            _add_record(response, record, request.keys_only)
    return with_header(response, reply)


def check_sort_options(request: Any) -> None:
    """Raise EtcdError unless the sort options of a Range request are valid."""
    if not 0 <= request.sort_order <= SORT_DESCENDING or not 0 <= request.sort_target < len(ETCD_SORT_TARGETS):
        raise server_error(Status.INVALID_ARGUMENT, "invalid sort option")


def positive_or_none(number: int) -> int | None:
    """A limit or a revision for the node. For etcd, 0 and all negative numbers mean none."""
    return min(number, MAX_INTEGER) if number > 0 else None


def _passes_filters(request: Any, record: WireRecord) -> bool:
    """Whether a record passes the request's revision filters."""
    create_revision, mod_revision = record[CREATE_REVISION], record[MOD_REVISION]
    return bool(
        request.min_mod_revision <= mod_revision
        and request.min_create_revision <= create_revision
        and mod_revision <= (request.max_mod_revision or mod_revision)
        and create_revision <= (request.max_create_revision or create_revision)
    )


def _add_record(response: Any, record: WireRecord, keys_only: bool) -> None:
    kv = response.kvs.add()
    fill_key_value(kv, record)
    if keys_only:
        kv.value = b""


def _read_all_pages(
    request: Any, consistency: str, page_budget: PageBudget
) -> Generator[NodeRequest, WireReply, ChunkedRange]:
    """Read a range page by page. Sorting by anything but the key requires reading the whole range."""
    needs_sorting = bool(
        request.sort_target or request.min_mod_revision or request.max_mod_revision
        or request.min_create_revision or request.max_create_revision
    )  # fmt: skip
    reverse = request.sort_order == SORT_DESCENDING and not request.sort_target
    limit = None if needs_sorting or request.count_only else positive_or_none(request.limit)
    omits_values = request.keys_only and ETCD_SORT_TARGETS[request.sort_target] != "value"
    response, record_count = ChunkedRange(), 0
    unsorted_records: list[WireRecord] = []
    start, end = key_range(request)
    first_reply = total_count = page_token = None
    while True:
        range_op = RangeOp(
            start=start,
            end=end,
            limit=None if limit is None else limit - record_count,
            token=page_token,
            revision=positive_or_none(request.revision),
            keys_only=omits_values,
            count_only=request.count_only,
            reverse=reverse,
            total=first_reply is None,
            watchable=first_reply is None,
        )
        reply = yield NodeRequest(range_op, consistency)
        page = range_op.read_result(reply[REPLY_RESULT:])
        if first_reply is None:
            first_reply, total_count = reply, page.total
        page_token = page.token
        record_count += page.key_count
        if needs_sorting:
            unsorted_records += page.records
        else:
            response.add(page.records)
        if page_token is None or record_count == limit:
            break
        page_budget.charge(page.records)
        # Later pages are read at the same revision, which this node has already applied.
        consistency = STALE
    response_metadata = with_header(response.summary, first_reply)
    response_metadata.more = page_token is not None
    response_metadata.count = (
        record_count if page_token is None else total_count or (yield from _count_keys(request, page.revision))
    )
    if needs_sorting:
        records = _filter_and_sort(request, unsorted_records)
        unsorted_records.clear()
        response_metadata.more = 0 < request.limit < len(records)
        records = records[: positive_or_none(request.limit)]
        if request.keys_only:
            records = [(record[KEY], None, *record[CREATE_REVISION:]) for record in records]
        # Each record is freed as soon as it is serialized.
        records.reverse()
        response.add(records.pop() for _ in range(len(records)))
    return response


def _filter_and_sort(request: Any, records: list[WireRecord]) -> list[WireRecord]:
    """The records that pass the revision filters, in the requested order."""
    sort_key = itemgetter(RECORD_FIELDS[ETCD_SORT_TARGETS[request.sort_target]])
    return sorted(
        (record for record in records if _passes_filters(request, record)),
        key=sort_key if request.sort_target else lambda record: key_bytes(record[KEY]),
        reverse=request.sort_order == SORT_DESCENDING,
    )


def _count_keys(request: Any, revision: int) -> Generator[NodeRequest, WireReply, int]:
    """The number of keys in a range at a revision that is too far back for the node to count in one step."""
    start, end = key_range(request)
    count, page_token = 0, None
    while True:
        range_op = RangeOp(start=start, end=end, token=page_token, revision=revision, count_only=True)
        page = range_op.read_result((yield NodeRequest(range_op, STALE))[REPLY_RESULT:])
        count, page_token = count + page.key_count, page.token
        if page_token is None:
            return count


# ---------------------------------------------------------------- writing


def put(request: Any) -> Procedure:
    """Serve Put."""
    _validate_put_request(request)
    if request.ignore_value or request.ignore_lease:
        result, reply = yield from _run_as_single_step_txn(put_step(request))
    else:
        lease = to_node_lease_id(request.lease)
        reply = yield NodeRequest(PutOp(key=request.key, value=request.value, prev=request.prev_kv, lease=lease))
        result = PutOp.read_result(reply[REPLY_RESULT:])
    if result.previous is None:
        return header_only_response(reply)
    response = messages.PutResponse()
    fill_key_value(response.prev_kv, result.previous)
    return with_header(response, reply)


def _validate_put_request(request: Any) -> None:
    check_key(request.key)
    if request.ignore_value and request.value:
        raise server_error(Status.INVALID_ARGUMENT, "value is provided")
    if request.ignore_lease and request.lease:
        raise server_error(Status.INVALID_ARGUMENT, "lease is provided")


def put_step(request: Any) -> PutStep:
    """The transaction step for a Put request. Raises EtcdError."""
    _validate_put_request(request)
    return PutStep(
        key=request.key,
        value=request.value,
        prev=request.prev_kv,
        lease=to_node_lease_id(request.lease),
        keep_value=request.ignore_value,
        keep_lease=request.ignore_lease,
    )


def delete_range_step(request: Any) -> DeleteRangeStep:
    """The transaction step for a DeleteRange request."""
    start, end = key_range(request)
    return DeleteRangeStep(start=start, end=end, prev=request.prev_kv)


def _run_as_single_step_txn(step: Operation[ResultT]) -> Generator[NodeRequest, WireReply, tuple[ResultT, WireReply]]:
    """Run a step as an unconditional transaction. Returns the step's result and the reply."""
    reply = yield NodeRequest(TxnOp(compare=(), then=(step.to_step(),)))
    (step_result,) = TxnOp.read_result(reply[REPLY_RESULT:]).step_results or ()
    return step.read_result(step_result), reply


def delete(request: Any) -> Procedure:
    """Serve DeleteRange. A prefix may have millions of keys, which the node deletes in several revisions."""
    check_key(request.key)
    response = messages.DeleteRangeResponse()
    if is_one_key(request):
        reply = yield NodeRequest(DeleteOp(key=request.key, prev=request.prev_kv))
        key_result = DeleteOp.read_result(reply[REPLY_RESULT:])
        response.deleted = key_result.removed_count
        if key_result.previous is not None:
            fill_key_value(response.prev_kvs.add(), key_result.previous)
    elif not request.prev_kv and _is_prefix_range(request):
        # Without a quorum, this read fails promptly. The delete itself may take minutes.
        yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE)
        reply = yield NodeRequest(DeletePrefixOp(prefix=request.key), timeout_ms=WAIT_UNTIL_CLIENT_DEADLINE)
        response.deleted = DeletePrefixOp.read_result(reply[REPLY_RESULT:]).removed_count
    else:
        range_result, reply = yield from _run_as_single_step_txn(delete_range_step(request))
        response.deleted = range_result.removed_count
        for record in range_result.previous_records or ():
            fill_key_value(response.prev_kvs.add(), record)
    return with_header(response, reply)


def _is_prefix_range(request: Any) -> bool:
    end = prefix_end(to_key(request.key))
    return len(request.key) <= MAX_KEY_BYTES and end is not None and key_bytes(end) == request.range_end


def compact(request: Any) -> Procedure:
    """Serve Compact. etcd can still read and watch the compaction revision itself, whereas a native watch starts after
    it. The node therefore keeps one more revision."""
    # The status comes from this node, which may lag. After a linearizable read, it has every revision that the client
    # has seen.
    yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE)
    yield from require_admin()
    reply = yield NodeRequest(StatusOp())
    status = parse_status(reply)
    if any(alarm_kind == CORRUPT_ALARM for _, alarm_kind in status["alarms"]):
        raise server_error(Status.DATA_LOSS, "corrupt cluster")
    compaction_revision = status["compaction_revision"]
    if request.revision < 0 or (compaction_revision and request.revision <= compaction_revision + 1):
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")
    if request.revision > reply[REPLY_REVISION]:
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
    if request.revision > 1:
        # If several compactions to the same revision are concurrent, only the first succeeds.
        is_strict = status["feature_level"] >= features.ETCD_COMPACTION
        compact_op = CompactOp(revision=request.revision - 1, strict=is_strict)
        reply = yield NodeRequest(compact_op, timeout_ms=WAIT_UNTIL_CLIENT_DEADLINE)
    return with_header(messages.CompactionResponse(), reply)
