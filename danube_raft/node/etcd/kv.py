"""Range, Put, DeleteRange and Compact. `txn.py` uses the same checks for the operations of a transaction."""

from __future__ import annotations

from collections.abc import Generator
from operator import itemgetter
from typing import Any, Final

from danube_raft.grpc.call import Status
from danube_raft.kv.record import without_value
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.pages import Pages
from danube_raft.node.etcd.records import (
    ChunkedRange,
    answered,
    check_key,
    fill,
    header_only,
    is_one_key,
    refused,
    span_of,
    unsigned,
)
from danube_raft.node.etcd.service import PATIENT, Ask, Plan, require_admin, status_of
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.arguments import CORRUPT_ALARM
from danube_raft.wire.byte_key import key_bytes, prefix_end, to_key
from danube_raft.wire.client import EMPTY_READ, LINEARIZABLE, R_RESULT, R_REVISION, STALE
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES

RESULT: Final = R_RESULT
TARGETS: Final = ("key", "version", "create_revision", "mod_revision", "value")
"""The field name of each sort target."""
_PLACES: Final = (0, 4, 2, 3, 1)
"""The index of each sort target within a record."""
DESCEND: Final = 2


# ---------------------------------------------------------------- reading


def find(request: Any) -> Plan:
    """Serve Range."""
    check_key(request.key)
    check_order(request)
    level = STALE if request.serializable else LINEARIZABLE
    if not is_one_key(request):
        with Pages() as pages:
            return (yield from _find_all(request, level, pages))
    answer = messages.RangeResponse()
    revision = positive(request.revision)
    reply = yield Ask("get", (request.key,) if revision is None else (request.key, revision, True), level)
    record = reply[RESULT]
    if record is not None:
        answer.count = 1
        if not request.count_only and _is_chosen(request, record):
            _add(answer, record, request.keys_only)
    return answered(answer, reply)


def check_order(request: Any) -> None:
    """Raise EtcdError unless the sort options of a Range request are valid."""
    if not 0 <= request.sort_order <= DESCEND or not 0 <= request.sort_target < len(TARGETS):
        raise refused(Status.INVALID_ARGUMENT, "invalid sort option")


def positive(number: int) -> int | None:
    """A limit or a revision for the node. For etcd, 0 and all negative numbers mean none."""
    return min(number, MAX_INTEGER) if number > 0 else None


def _is_chosen(request: Any, record: tuple[Any, ...]) -> bool:
    """Whether a record passes the request's revision filters."""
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


def _find_all(request: Any, level: str, pages: Pages) -> Generator[Ask, Reply, ChunkedRange]:
    """Read a range page by page. Sorting by anything but the key requires reading the whole range."""
    sorts = bool(
        request.sort_target or request.min_mod_revision or request.max_mod_revision
        or request.min_create_revision or request.max_create_revision
    )  # fmt: skip
    reverse = request.sort_order == DESCEND and not request.sort_target
    limit = None if sorts or request.count_only else positive(request.limit)
    leaves_values = request.keys_only and TARGETS[request.sort_target] != "value"
    response, taken = ChunkedRange(), 0
    unsorted: list[tuple[Any, ...]] = []
    first = total = token = None
    while True:
        left = None if limit is None else limit - taken
        reply = yield Ask(
            "range",
            (
                b"", left, token, positive(request.revision), leaves_values, request.count_only, reverse, *span_of(request),
                first is None, first is None,
            ),
            level,
        )  # fmt: skip
        page, token, revision, count, *rest = reply[RESULT:]
        if first is None:
            first, total = reply, rest[0]
        taken += count
        if sorts:
            unsorted += page
        else:
            response.add(page)
        if token is None or taken == limit:
            break
        pages.keep(page)
        # Later pages are read at the same revision, which this node has already applied.
        level = STALE
    summary = answered(response.summary, first)
    summary.more = token is not None
    summary.count = taken if token is None else total or (yield from _count(request, revision))
    if sorts:
        records = _sorted(request, unsorted)
        summary.more = 0 < request.limit < len(records)
        records = records[: positive(request.limit)]
        response.add(map(without_value, records) if request.keys_only else records)
    return response


def _sorted(request: Any, records: list[tuple[Any, ...]]) -> list[tuple[Any, ...]]:
    """The records that pass the revision filters, in the requested order."""
    place = itemgetter(_PLACES[request.sort_target])
    return sorted(
        (record for record in records if _is_chosen(request, record)),
        key=place if request.sort_target else lambda record: key_bytes(record[0]),
        reverse=request.sort_order == DESCEND,
    )


def _count(request: Any, revision: int) -> Generator[Ask, Reply, int]:
    """The number of keys in a range at a revision that is too far back for the node to count in one step."""
    count: int = 0
    token = None
    while True:
        span = b"", None, token, revision, False, True, False, *span_of(request)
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
        reply = yield Ask("txn", ((), (put_step(request),)))
        previous = reply[RESULT + 1][0][2]
    else:
        reply = yield Ask("put", (request.key, request.value, request.prev_kv, unsigned(request.lease)))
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


def put_step(request: Any) -> tuple[Any, ...]:
    """The transaction step for a Put request. Raises EtcdError."""
    _check_put(request)
    return (
        "put", request.key, request.value, request.prev_kv, unsigned(request.lease), request.ignore_value, request.ignore_lease
    )  # fmt: skip


def delete(request: Any) -> Plan:
    """Serve DeleteRange. A prefix may have millions of keys, which the node deletes in several revisions."""
    check_key(request.key)
    answer = messages.DeleteRangeResponse()
    if is_one_key(request):
        reply = yield Ask("delete", (request.key, request.prev_kv))
        answer.deleted, previous = reply[RESULT:]
        records = [] if previous is None else [previous]
    elif not request.prev_kv and _is_prefix(request):
        # Without a quorum, this read fails promptly. The delete itself may take minutes.
        yield Ask(*EMPTY_READ, LINEARIZABLE)
        reply = yield Ask("delete_prefix", (request.key,), None, PATIENT)
        answer.deleted, records = reply[RESULT], []
    else:
        reply = yield Ask("txn", ((), (("delete_range", *span_of(request), request.prev_kv),)))
        answer.deleted, records = reply[RESULT + 1][0]
    for record in records or ():
        fill(answer.prev_kvs.add(), record)
    return answered(answer, reply)


def _is_prefix(request: Any) -> bool:
    end = prefix_end(to_key(request.key))
    return len(request.key) <= MAX_KEY_BYTES and end is not None and key_bytes(end) == request.range_end


def compact(request: Any) -> Plan:
    """Serve Compact. etcd can still read and watch the compaction revision itself, whereas a native watch starts after
    it. The node therefore keeps one more revision."""
    # The status comes from this node, which may lag. After a linearizable read, it has every revision that the client
    # has seen.
    yield Ask(*EMPTY_READ, LINEARIZABLE)
    yield from require_admin()
    reply = yield Ask("status")
    status = status_of(reply)
    if any(kind == CORRUPT_ALARM for _, kind in status["alarms"]):
        raise refused(Status.DATA_LOSS, "corrupt cluster")
    compacted = status["compaction_revision"]
    if request.revision < 0 or (compacted and request.revision <= compacted + 1):
        raise refused(Status.OUT_OF_RANGE, "mvcc: required revision has been compacted")
    if request.revision > reply[R_REVISION]:
        raise refused(Status.OUT_OF_RANGE, "mvcc: required revision is a future revision")
    if request.revision > 1:
        # If several compactions to the same revision are concurrent, only the first succeeds.
        reply = yield Ask("compact", (request.revision - 1, status["feature_level"] >= 3))
    return answered(messages.CompactionResponse(), reply)
