"""Range, Put, DeleteRange and Compact. `txn.py` uses the same checks for the operations of a transaction."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

from danube_raft.errors import RequestTooLarge
from danube_raft.etcd.api import messages
from danube_raft.etcd.api.flow import large_read_queue
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.large_read_queue import LONG_READ, WaitForMemory
from danube_raft.etcd.api.flow.large_reads import (
    Reading,
    has_result,
    read_in_one_reply,
    read_in_pages,
    read_short_list,
    wait_before_write,
)
from danube_raft.etcd.api.flow.shared_lists import ListShare
from danube_raft.etcd.api.procedure import (
    WAIT_UNTIL_CLIENT_DEADLINE,
    NodeRequest,
    Procedure,
    parse_status,
    require_admin,
)
from danube_raft.etcd.api.records import (
    EtcdError,
    check_key,
    clamp_to_supported_int_range,
    fill_key_value,
    header_only_response,
    is_one_key,
    key_range,
    server_error,
    to_node_lease_id,
    with_header,
)
from danube_raft.etcd.grpc.call import Status
from danube_raft.node.alarms import find_blocking_alarms
from danube_raft.wire.arguments import CORRUPT_ALARM, NO_SPACE_ALARM
from danube_raft.wire.byte_key import key_bytes, prefix_end, to_key
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_REVISION, STALE, WireReply
from danube_raft.wire.cluster_operations import StatusOp
from danube_raft.wire.declarations import Operation, ResultT
from danube_raft.wire.key_operations import EMPTY_RANGE_READ, CompactOp, DeleteOp, DeletePrefixOp, GetOp, PutOp, RangeOp
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES
from danube_raft.wire.records import CREATE_REVISION, KEY, MOD_REVISION, RECORD_FIELDS, VALUE, WireRecord
from danube_raft.wire.transactions import DeleteRangeStep, PutStep, RangeStep, ReadTxnOp, TxnOp

ETCD_SORT_TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
"""The field name of each value of etcd's `SortTarget` enum."""
SORT_DESCENDING: Final = 2
DECODED_RECORD_OVERHEAD_BYTES: Final = 250
"""The memory of a record that waits to be sorted, in addition to its key and value."""
MAX_RECORDS_PER_STEP: Final = 5_000
MAX_CHUNKS_PER_STEP: Final = 8
"""How much of a response that has been read is serialized before other requests are served."""


# ---------------------------------------------------------------- reading


def read_range(request: Any) -> Procedure:
    """Serve Range."""
    check_key(request.key)
    check_sort_options(request)
    consistency = STALE if request.serializable else LINEARIZABLE
    revision = positive_or_none(request.revision)

    if is_one_key(request):
        is_watchable = revision is not None
        get_op = GetOp(request.key, revision, is_watchable, large_read_queue.SMALL_READ_BYTES)
        reply = yield from read_in_one_reply(get_op, consistency)
        if has_result(reply):
            return with_header(_get_response(request, GetOp.read_result(reply[REPLY_RESULT:]).record), reply)
        return (yield from read_in_pages(partial(read_range_at, request), consistency, reply))

    if _selects_queue_end(request):
        queue_end = yield from _read_queue_end(request, consistency)
        if queue_end is not None:
            return queue_end

    range_op = _first_page_op(request, revision, large_read_queue.SMALL_READ_BYTES)
    reply = yield NodeRequest(range_op, consistency)
    if has_result(reply):
        return (yield from _encode_list(request, range_op, reply))

    share = ListShare(request.SerializeToString(), range_op, reply)
    response = yield from read_short_list(share, consistency, partial(_encode_list, request, range_op))
    return response or (yield from read_in_pages(partial(read_range_at, request), consistency, reply, share))


def _selects_queue_end(request: Any) -> bool:
    """Whether a range asks for the oldest or newest key of a prefix, as etcd's lock and election recipes do."""
    return (
        (request.limit, ETCD_SORT_TARGETS[request.sort_target], request.revision) == (1, "create_revision", 0)
        and not (request.min_mod_revision or request.max_mod_revision or request.min_create_revision)
        and request.max_create_revision >= 0
        and not request.count_only
        and _is_prefix_range(request)
    )


def _read_queue_end(request: Any, consistency: str) -> Reading[Any]:
    """Read through a transaction, which uses the node's lock index. Returns None unless it is a small read."""
    step = range_step(request)
    read_txn = ReadTxnOp(compare=(), then=(step.to_step(),), else_=(), max_bytes=large_read_queue.SMALL_READ_BYTES)
    reply = yield NodeRequest(read_txn, consistency)
    if not has_result(reply):
        return None

    (step_result,) = ReadTxnOp.read_result(reply[REPLY_RESULT:]).step_results or ()
    result = step.read_result(step_result)
    response = messages.RangeResponse(count=result.total, more=result.has_more)
    for record in result.records:
        _add_record(response, record, request.keys_only)
    return with_header(response, reply)


def range_step(request: Any) -> RangeStep:
    """The transaction step for a Range request. Raises EtcdError."""
    check_sort_options(request)
    start, end = key_range(request)
    min_mod_revision, max_mod_revision = _revision_filter(request.min_mod_revision, request.max_mod_revision)
    min_create_revision, max_create_revision = _revision_filter(
        request.min_create_revision, request.max_create_revision
    )

    return RangeStep(
        prefix=b"",
        start=start,
        end=end,
        limit=1 if request.count_only else positive_or_none(request.limit),
        keys_only=request.keys_only or request.count_only,
        revision=positive_or_none(request.revision),
        order=ETCD_SORT_TARGETS[request.sort_target],
        descending=request.sort_order == SORT_DESCENDING,
        min_mod_revision=min_mod_revision,
        max_mod_revision=max_mod_revision,
        min_create_revision=min_create_revision,
        max_create_revision=max_create_revision,
        total=True,
        watchable=request.revision > 0,
    )


def _revision_filter(min_revision: int, max_revision: int) -> tuple[int, int | None]:
    """A revision filter for the node. A negative upper limit excludes every record."""
    if max_revision < 0:
        return MAX_INTEGER, None
    return clamp_to_supported_int_range(min_revision), positive_or_none(max_revision)


def _encode_list(request: Any, range_op: RangeOp, reply: WireReply) -> Reading[ChunkedMessage]:
    response = yield from _collect_pages(request, range_op, reply)
    with_header(response.summary, reply)
    return response


def _get_response(request: Any, record: WireRecord | None) -> Any:
    response = messages.RangeResponse()
    if record is not None:
        response.count = 1
        if not request.count_only and _passes_filters(request, record):
            _add_record(response, record, request.keys_only)
    return response


def check_sort_options(request: Any) -> None:
    """Raise EtcdError unless the sort options of a Range request are valid."""
    if not 0 <= request.sort_order <= SORT_DESCENDING or not 0 <= request.sort_target < len(ETCD_SORT_TARGETS):
        raise server_error(Status.INVALID_ARGUMENT, "invalid sort option")


def positive_or_none(number: int) -> int | None:
    """A limit or a revision for the node. For etcd, 0 and all negative numbers mean none."""
    return min(number, MAX_INTEGER) if number > 0 else None


def _passes_filters(request: Any, record: WireRecord) -> bool:
    """Whether a record passes the request's revision filters."""
    create_revision = record[CREATE_REVISION]
    mod_revision = record[MOD_REVISION]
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


def has_filters(request: Any) -> bool:
    """Whether a Range request has a revision filter."""
    return bool(
        request.min_mod_revision or request.max_mod_revision
        or request.min_create_revision or request.max_create_revision
    )  # fmt: skip


def _first_page_op(request: Any, revision: int | None, max_bytes: int | None = None) -> RangeOp:
    """The node applies the limit only if the port neither sorts nor filters."""
    start, end = key_range(request)
    visits_all_keys = request.sort_target or request.count_only or has_filters(request)
    return RangeOp(
        start=start,
        end=end,
        limit=None if visits_all_keys else positive_or_none(request.limit),
        revision=revision,
        keys_only=request.keys_only and ETCD_SORT_TARGETS[request.sort_target] != "value",
        count_only=request.count_only,
        reverse=request.sort_order == SORT_DESCENDING and not request.sort_target,
        total=True,
        watchable=request.revision > 0,
        max_bytes=max_bytes,
    )


def read_range_at(request: Any, revision: int, held_bytes: int = 0) -> Reading[ChunkedMessage]:
    """Read a range in pages, as of `revision`. `held_bytes` is what the caller holds for the same response."""
    if request.revision > revision:
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
    range_op = _first_page_op(request, positive_or_none(request.revision) or revision)
    reply = yield NodeRequest(range_op, STALE)
    return (yield from _collect_pages(request, range_op, reply, held_bytes))


def _collect_pages(request: Any, range_op: RangeOp, reply: WireReply, held_bytes: int = 0) -> Reading[ChunkedMessage]:
    """Build the response from the first page of a range and its later pages. It holds at most `limit` records."""
    response = ChunkedMessage(messages.RangeResponse(), "kvs")
    limit = positive_or_none(request.limit) or MAX_INTEGER
    is_filtered = has_filters(request)
    # With a filter, only one more match shows that more records follow.
    needed_match_count = limit + 1 if is_filtered else limit
    sorter = _Sorter(request, limit) if request.sort_target else None

    page = range_op.read_result(reply[REPLY_RESULT:])
    total_count = page.total
    key_count = 0
    match_count = 0

    while True:
        records = [each for each in page.records if _passes_filters(request, each)] if is_filtered else page.records
        if sorter is None:
            response.add_records(records[: limit - match_count])
        else:
            sorter.add(records)
        key_count += page.key_count
        match_count += len(records)
        if page.token is None or (sorter is None and match_count >= needed_match_count):
            break

        if not request.count_only:
            collected_bytes = response.record_bytes if sorter is None else sorter.held_bytes
            yield WaitForMemory(LONG_READ, held_bytes + collected_bytes)
        remaining_limit = None if range_op.limit is None else limit - key_count
        range_op = range_op._replace(token=page.token, limit=remaining_limit, total=False, watchable=False)
        # The token has the revision of the first page, which this node has already applied.
        page = range_op.read_result((yield NodeRequest(range_op, STALE))[REPLY_RESULT:])

    response.summary.more = page.token is not None or match_count > limit
    if page.token is None:
        response.summary.count = key_count
    else:
        response.summary.count = total_count or (yield from _count_keys(request, page.revision))
    if sorter is not None:
        yield from sorter.move_into(response)
    return response


def _decoded_bytes(records: Sequence[WireRecord]) -> int:
    return sum([DECODED_RECORD_OVERHEAD_BYTES + len(record[KEY]) + len(record[VALUE] or b"") for record in records])


class _Sorter:
    """The first `limit` of the records so far, in the requested order. Equal records stay in key order."""

    def __init__(self, request: Any, limit: int) -> None:
        self._request = request
        self._limit = limit
        self._records: list[WireRecord] = []
        self.held_bytes = 0

    def add(self, records: Sequence[WireRecord]) -> None:
        self._records += records
        self.held_bytes += _decoded_bytes(records)
        if len(self._records) > self._limit:
            self._sort()
            self.held_bytes -= _decoded_bytes(self._records[self._limit :])
            del self._records[self._limit :]

    def _sort(self) -> None:
        field_index = RECORD_FIELDS[ETCD_SORT_TARGETS[self._request.sort_target]]
        self._records.sort(key=itemgetter(field_index), reverse=self._request.sort_order == SORT_DESCENDING)

    def move_into(self, response: ChunkedMessage) -> Reading[None]:
        """Serialize the records, and free each at once."""
        self._sort()
        records = self._records
        records.reverse()
        while True:
            batch = (records.pop() for _ in range(min(len(records), MAX_RECORDS_PER_STEP)))
            if self._request.keys_only:
                batch = ((record[KEY], None, *record[CREATE_REVISION:]) for record in batch)
            response.add_records(batch)
            if not records:
                return
            yield NodeRequest(EMPTY_RANGE_READ, STALE)


def _count_keys(request: Any, revision: int) -> Generator[NodeRequest, WireReply, int]:
    """The number of keys in a range at a revision that is too far back for the node to count in one step."""
    start, end = key_range(request)
    count = 0
    page_token = None
    while True:
        range_op = RangeOp(start=start, end=end, token=page_token, revision=revision, count_only=True)
        page = range_op.read_result((yield NodeRequest(range_op, STALE))[REPLY_RESULT:])
        count += page.key_count
        page_token = page.token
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
        reply = yield NodeRequest(PutOp(request.key, request.value, request.prev_kv, lease))
        if not request.prev_kv:
            return header_only_response(reply)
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
    lease = to_node_lease_id(request.lease)
    return PutStep(request.key, request.value, request.prev_kv, lease, request.ignore_value, request.ignore_lease)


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
        delete_op = DeletePrefixOp(prefix=request.key, in_steps=True)
        reply = yield NodeRequest(delete_op, timeout_ms=WAIT_UNTIL_CLIENT_DEADLINE)
        response.deleted = DeletePrefixOp.read_result(reply[REPLY_RESULT:]).removed_count
    else:
        return (yield from _delete_range(request))
    return with_header(response, reply)


def _delete_range(request: Any) -> Procedure:
    step = delete_range_step(request)
    yield from wait_before_write((step,))
    try:
        result, reply = yield from _run_as_single_step_txn(step)
    except EtcdError as error:
        if error.code != RequestTooLarge.code or not request.prev_kv:
            raise
        return (yield from _delete_large_range(request))

    summary = with_header(messages.DeleteRangeResponse(deleted=result.removed_count), reply)
    if not result.previous_records:
        return summary
    response = ChunkedMessage(summary, "prev_kvs")
    response.add_records(result.previous_records)
    return response


def _delete_large_range(request: Any) -> Reading[ChunkedMessage]:
    """Delete more than a transaction may return. The previous records are the range at the revision before the delete.

    The range is read before the delete too, so that nothing is deleted if the node lacks the memory for the response.
    """
    range_request = messages.RangeRequest(key=request.key, range_end=request.range_end)
    reply = yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE)
    previous = yield from read_in_pages(partial(read_range_at, range_request), LINEARIZABLE, reply)

    result, reply = yield from _run_as_single_step_txn(delete_range_step(request)._replace(prev=False))
    summary = with_header(messages.DeleteRangeResponse(deleted=result.removed_count), reply)
    response = ChunkedMessage(summary, "prev_kvs")
    revision = reply[REPLY_REVISION]
    if not result.removed_count:
        return response

    kept_keys: set[bytes] = set()
    try:
        if previous.summary.header.revision != revision - 1:
            previous.items.clear()
            previous = yield from read_range_at(range_request, revision - 1)
        if previous.summary.count != result.removed_count:
            # A delete skips the reserved keys.
            kept = yield from read_range_at(range_request, revision, previous.record_bytes)
            kept_keys = {each.key for each in messages.RangeResponse.FromString(kept.SerializeToString()).kvs}

        for position, chunk in enumerate(previous.take_items(), 1):
            key_values = [each for each in messages.RangeResponse.FromString(chunk).kvs if each.key not in kept_keys]
            if key_values:
                response.items.append(messages.DeleteRangeResponse(prev_kvs=key_values).SerializeToString())
            if position % MAX_CHUNKS_PER_STEP == 0:
                yield NodeRequest(EMPTY_RANGE_READ, STALE)
    except EtcdError as error:
        text = f"the keys were deleted, but their previous values cannot be returned ({error.text})"
        raise server_error(Status.UNKNOWN, text) from None
    return response


def _is_prefix_range(request: Any) -> bool:
    end = prefix_end(to_key(request.key))
    return len(request.key) <= MAX_KEY_BYTES and end is not None and key_bytes(end) == request.range_end


def compact(request: Any) -> Procedure:
    """Serve Compact. etcd can still read and watch the compaction revision itself, whereas a native watch starts after
    it. The node therefore keeps one more revision.

    Unlike etcd's, that revision holds the values that it replaced. So it is compacted too while the whole cluster
    lacks space, when an operator expects a delete and a compaction to free it, and no later revision may be possible.
    """
    # The status comes from this node, which may lag. After a linearizable read, it has every revision that the client
    # has seen.
    yield NodeRequest(EMPTY_RANGE_READ, LINEARIZABLE)
    yield from require_admin("use compact")
    reply = yield NodeRequest(StatusOp())
    status = parse_status(reply)

    if any(alarm_kind == CORRUPT_ALARM for _, alarm_kind in status["alarms"]):
        raise server_error(Status.DATA_LOSS, "corrupt cluster")
    if request.revision > reply[REPLY_REVISION]:
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")

    lacks_space = any(kind == NO_SPACE_ALARM for _, kind in find_blocking_alarms(status, status["leader_id"]))
    target_revision = request.revision if lacks_space else request.revision - 1
    compaction_revision = status["compaction_revision"]
    if request.revision < 0 or (compaction_revision and target_revision <= compaction_revision):
        raise server_error(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")

    if request.revision > 1:
        # If several compactions to the same revision are concurrent, only the first succeeds.
        reply = yield NodeRequest(CompactOp(target_revision, strict=True), timeout_ms=WAIT_UNTIL_CLIENT_DEADLINE)
    return with_header(messages.CompactionResponse(), reply)
