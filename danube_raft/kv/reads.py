"""Reads of the key space, at the current or a past revision: get, range, children, bulk and read-only transactions.

A page is limited in records and bytes, but holds at least one record. If more follow, the page has a continue token
with the pinned revision, the next key and the direction. All pages of a read show the store at the revision of the
first page, and never mix revisions. If that revision is compacted in the meantime, the next page fails with Compacted.

A token holds only the position, not the request. The caller passes its other arguments again, and a token that is
inconsistent with them is rejected.

A read with `max_bytes` returns its whole result or `NO_RESULT`. The etcd port finds its large reads that way.

A page at a past revision may have to skip many keys that did not exist then, so the number of keys visited is limited
too. If none of them matches, the token in the `ReadOutcome` gives the position to resume from, and the caller continues
from there before it responds.

A range read at the current revision visits only matching keys. `count_only` visits no keys at the current revision, and
uses `counts.py` for past revisions. Consistency levels belong in `node/kv_server/data/reads.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from danube_raft.errors import InvalidArgument, RequestTooLarge
from danube_raft.kv.counts import count_keys_at
from danube_raft.kv.history import History
from danube_raft.kv.lock_index import LockIndex
from danube_raft.kv.record import WIRE_OVERHEAD_BYTES, Record, wire_bytes, without_value
from danube_raft.kv.reserved import client_view
from danube_raft.kv.spans import Span, contains, prefix_span
from danube_raft.kv.transaction import ReadTxnDraft
from danube_raft.wire import codec
from danube_raft.wire import key_operations as key_ops
from danube_raft.wire.byte_key import AnyKey, key_bytes, key_size, next_key, to_key
from danube_raft.wire.client import Request, parse_operation, replace_operation
from danube_raft.wire.codec import WireArray
from danube_raft.wire.declarations import Operation, ResultT
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE, VERSION
from danube_raft.wire.transactions import ReadTxnOp, count_branch_items


class RangeQuery(NamedTuple):
    """The keys to read: [start, end) at `revision`. An `end` of None is unbounded; a `revision` of None is current."""

    start: AnyKey
    end: AnyKey | None
    limit: int | None = None
    token: bytes | None = None
    revision: int | None = None
    reverse: bool = False

    @property
    def span(self) -> Span:
        """The start and the end."""
        return self.start, self.end


class PageLimits(NamedTuple):
    """The limits of one page. A page holds at least one record, however large it is."""

    max_records: int
    max_bytes: int
    max_visited_keys: int = 10_000
    """Maximum number of keys to visit."""
    max_count_keys: int = 20_000
    """Work limit for one step of a count at a past revision, in keys. It covers a full history at default settings."""


class ReadPage(NamedTuple):
    """One page of a read at `revision`. `token` is None on the last page."""

    records: list[Record]
    token: bytes | None
    revision: int
    count: int  # type: ignore[assignment]  # a field, not tuple.count
    keys_visited: int = 1
    """Number of keys visited."""
    size_bytes: int = 0
    """Bytes of the records."""


ReadOutcome = tuple[WireArray, int, int, bytes | None]
"""(result fields, number of keys visited, bytes of the records, resume token).

The resume token is set if none of the visited keys matched. The read must then be resumed before responding."""
NO_RESULT: WireArray = ()
SORTED_BYTES_PER_WORK_UNIT = 4_000
"""Sorting values of this total size can take as long as visiting one key."""


def get(history: History, key: AnyKey, revision: int | None = None) -> Record | None:
    """Return the record of `key`, or None if it does not exist. Raises Compacted or FutureRevision."""
    if revision is None:
        return history.records.get(key)
    history.check_revision(revision)
    return history.record_at(key, revision)


def read_page(history: History, query: RangeQuery, page_limits: PageLimits, keys_only: bool = False) -> ReadPage:
    """One page of records. Raises Compacted, FutureRevision, or InvalidArgument for a bad token."""
    revision, keys = _resolve_revision_and_keys(history, query)
    max_records = min(page_limits.max_records, query.limit) if query.limit else page_limits.max_records
    max_visited_keys = page_limits.max_visited_keys
    max_bytes = page_limits.max_bytes
    find_current_record = history.records.get

    records: list[Record] = []
    keys_visited = 0
    page_bytes = 0
    token = None
    for keys_visited, key in enumerate(keys, 1):
        if keys_visited > max_visited_keys:
            token = _encode_token(revision, key, query.reverse)
            break
        # The common cases of `record_at` and `wire_bytes` are inlined, which halves the cost of a record.
        record = find_current_record(key)
        if record is None or record[MOD_REVISION] > revision:
            record = history.record_at(key, revision)
            if record is None:
                continue

        record_bytes = WIRE_OVERHEAD_BYTES + (len(key) if key.isascii() else key_size(key))
        if keys_only:
            record = without_value(record)
        elif value := record[VALUE]:
            record_bytes += len(value)
        else:
            record = client_view(history, record)
            record_bytes = wire_bytes(record)

        if (page_bytes + record_bytes > max_bytes or len(records) >= max_records) and records:
            token = _encode_token(revision, key, query.reverse)
            break
        page_bytes += record_bytes
        records.append(record)
    return ReadPage(records, token, revision, len(records), keys_visited, page_bytes)


def count_page(history: History, query: RangeQuery, page_limits: PageLimits) -> ReadPage:
    """Count keys.

    With a limit, or far back in a very long history, the count comes in pages of `page_limits.max_records` keys.
    """
    if query.token is None and query.limit is None:
        revision = history.revision if query.revision is None else query.revision
        history.check_revision(revision)
        total, work_units = count_keys_at(history, query.span, revision, page_limits.max_count_keys)
        if total is not None:
            return ReadPage([], None, revision, total, work_units)

    revision, keys = _resolve_revision_and_keys(history, query)
    max_count = min(page_limits.max_records, query.limit or page_limits.max_records)
    keys_visited = 0
    count = 0
    for keys_visited, key in enumerate(keys, 1):
        if keys_visited <= page_limits.max_visited_keys and history.record_at(key, revision) is None:
            continue
        if keys_visited > page_limits.max_visited_keys or count >= max_count:
            return ReadPage([], _encode_token(revision, key, query.reverse), revision, count, keys_visited)
        count += 1
    return ReadPage([], None, revision, count, keys_visited)


def _resolve_revision_and_keys(history: History, query: RangeQuery) -> tuple[int, Iterator[AnyKey]]:
    """The revision of the page, and the keys that it may contain, in order."""
    start = query.start
    end = query.end
    revision = history.revision if query.revision is None else query.revision
    key = None
    if query.token is not None:
        revision, key = _decode_token(query)
    history.check_revision(revision)

    iterate_keys = history.keys if revision == history.revision else history.retained_keys
    if key is None:
        return revision, iterate_keys(start, end, query.reverse)
    if query.reverse:
        # A reversed page continues at `key` itself, but the upper bound is exclusive.
        return revision, iterate_keys(start, next_key(key), True)
    return revision, iterate_keys(key, end)


# ---------------------------------------------------------------- continue tokens

_TOKEN_FORMAT_VERSION = 1
_TOKEN_FIELD_COUNT = 4


def _encode_token(revision: int, key: AnyKey, reverse: bool) -> bytes:
    return codec.pack((_TOKEN_FORMAT_VERSION, revision, key, reverse))


def _decode_token(query: RangeQuery) -> tuple[int, AnyKey]:
    assert query.token is not None
    try:
        fields = codec.unpack(query.token, _TOKEN_FIELD_COUNT)
    except codec.Malformed:
        fields = None

    if type(fields) is tuple and len(fields) == _TOKEN_FIELD_COUNT:
        token_format, revision, packed_key, reverse = fields
        is_well_formed = (
            type(token_format) is type(revision) is int
            and token_format == _TOKEN_FORMAT_VERSION
            and revision >= 1
            and isinstance(packed_key, (str, bytes))
        )
        if is_well_formed and reverse is query.reverse and query.revision in (None, revision):
            key = to_key(key_bytes(packed_key))
            if contains(query.span, key):
                return revision, key
    raise InvalidArgument("the continue token is not from an earlier page of this read")


# ---------------------------------------------------------------- request handlers


def execute_read(
    history: History, request: Request, page_limits: PageLimits, lock_index: LockIndex | None = None
) -> ReadOutcome:
    """Execute a validated read of the key space. Returns its result fields and its cost."""
    op = parse_operation(request)
    if isinstance(op, key_ops.GetOp):
        return _get(history, op)
    if isinstance(op, key_ops.RangeOp):
        return _range(history, op, page_limits)
    if isinstance(op, ReadTxnOp):
        return _read_txn(history, op, page_limits, lock_index)
    if isinstance(op, key_ops.GetChildrenOp):
        return _get_children(history, op, page_limits)
    assert isinstance(op, key_ops.GetBulkOp), f"{op.declaration.name} has no handler"
    return _get_bulk(history, op, page_limits)


def with_continue_token(request: Request, token: bytes) -> Request:
    """Return a copy of a paginated request that continues at `token`."""
    op = parse_operation(request)
    assert isinstance(op, key_ops.PagedOp)
    return replace_operation(request, op._replace(token=token))


def _to_read_outcome(page: ReadPage, op: Operation[ResultT], result: ResultT) -> ReadOutcome:
    resume_token = None if page.count else page.token
    return op.result_to_wire(result), page.keys_visited, page.size_bytes, resume_token


def _get(history: History, op: key_ops.GetOp) -> ReadOutcome:
    if op.revision is None:
        record = history.records.get(op.key)
    else:
        if op.watchable:
            history.check_revision(op.revision, op.watchable)
        record = get(history, op.key, op.revision)
    if record is None:
        return key_ops.GetResult(None), 1, 0, None

    value = record[VALUE]
    if value and op.max_bytes and len(value) > op.max_bytes:
        return NO_RESULT, 1, 0, None
    visible_record = record if value else client_view(history, record)
    return key_ops.GetResult(visible_record), 1, len(value or b""), None


def _read_txn(history: History, op: ReadTxnOp, page_limits: PageLimits, lock_index: LockIndex | None) -> ReadOutcome:
    txn_draft = ReadTxnDraft(history, page_limits.max_count_keys, op.max_bytes, lock_index)
    try:
        result = txn_draft.execute_txn(op)
    except RequestTooLarge:
        if op.max_bytes is None:
            raise
        return NO_RESULT, _count_scan_work(txn_draft), 0, None

    work_units = _count_scan_work(txn_draft) + count_branch_items(op.then + op.else_)
    return result, work_units, txn_draft.bytes_returned, None


def _count_scan_work(txn_draft: ReadTxnDraft) -> int:
    return txn_draft.records_visited + txn_draft.sorted_value_bytes // SORTED_BYTES_PER_WORK_UNIT


def _range(history: History, op: key_ops.RangeOp, page_limits: PageLimits) -> ReadOutcome:
    if op.watchable and op.revision is not None:
        history.check_revision(op.revision, op.watchable)

    query = RangeQuery(*prefix_span(op.prefix, op.start, op.end), op.limit, op.token, op.revision, op.reverse)
    if op.count_only:
        page = count_page(history, query, page_limits)
    elif op.max_bytes is None:
        page = read_page(history, query, page_limits, op.keys_only)
    elif _has_too_many_keys(history, query, min(op.max_bytes // WIRE_OVERHEAD_BYTES, page_limits.max_records)):
        return NO_RESULT, 1, 0, None
    else:
        if op.max_bytes < page_limits.max_bytes:
            page_limits = page_limits._replace(max_bytes=op.max_bytes)
        page = read_page(history, query, page_limits, op.keys_only)
        is_cut_short = page.token is not None and page.count != op.limit
        if page.size_bytes > op.max_bytes or is_cut_short:
            return NO_RESULT, page.keys_visited, 0, None

    total: int | None = page.count
    if op.total and (op.token is not None or page.token is not None):
        total, work_units = count_keys_at(history, query.span, page.revision, page_limits.max_count_keys)
        page = page._replace(keys_visited=page.keys_visited + work_units)
    result = key_ops.RangePageResult(page.records, page.token, page.revision, page.count, total)
    return _to_read_outcome(page, op, result)


def _has_too_many_keys(history: History, query: RangeQuery, max_keys: int) -> bool:
    """Whether a read certainly returns more than `max_keys` records. This visits no keys."""
    is_unlimited = query.limit is None or query.limit > max_keys
    return is_unlimited and query.revision is None and query.token is None and history.count(*query.span) > max_keys


def _get_children(history: History, op: key_ops.GetChildrenOp, page_limits: PageLimits) -> ReadOutcome:
    query = RangeQuery(*prefix_span(op.prefix), op.limit, op.token, op.revision)
    page = read_page(history, query, page_limits, keys_only=True)
    keys = [record[KEY] for record in page.records]
    return _to_read_outcome(page, op, key_ops.GetChildrenResult(keys, page.token, page.revision))


def _get_bulk(history: History, op: key_ops.GetBulkOp, page_limits: PageLimits) -> ReadOutcome:
    page = read_page(history, RangeQuery(*prefix_span(op.prefix), op.limit, op.token, op.revision), page_limits)
    rows = [(record[KEY], record[VALUE], record[VERSION]) for record in page.records]
    return _to_read_outcome(page, op, key_ops.GetBulkResult(rows, page.token, page.revision))
