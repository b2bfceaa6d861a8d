"""Reads of the key space, at the current or a past revision: get, range, children, bulk and read-only transactions.

A page is limited in records and bytes, but holds at least one record. If more follow, the page has a continue token
with the pinned revision, the next key and the direction. All pages of a read show the store at the revision of the
first page, and never mix revisions. If that revision is compacted in the meantime, the next page fails with Compacted.

A token holds only the position, not the request. The caller passes its other arguments again, and a token that is
inconsistent with them is rejected.

A page at a past revision may have to skip many keys that did not exist then, so the number of keys visited is limited
too. If none of them matches, `rest` in the `Answer` gives the position to resume from, and the caller continues from
there before it responds.

A range read at the current revision visits only matching keys. `count_only` visits no keys at the current revision, and
uses `counts.py` for past revisions. Consistency levels belong in `node/kv_server/reads.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from danube_raft.errors import InvalidArgument
from danube_raft.kv.counts import count_at
from danube_raft.kv.history import History
from danube_raft.kv.record import KEY, VALUE, VERSION, Record, wire_bytes, without_value
from danube_raft.kv.reserved import readable
from danube_raft.kv.spans import contains, span_of_prefix
from danube_raft.kv.transaction import ReadDraft
from danube_raft.wire import codec, transactions
from danube_raft.wire.byte_key import AnyKey, next_key, to_key
from danube_raft.wire.client import ARGS, OP, Request
from danube_raft.wire.permissions import children_prefix


class Wanted(NamedTuple):
    """The keys to read: [start, end) at `revision`. An `end` of None is unbounded; a `revision` of None is current."""

    start: AnyKey
    end: AnyKey | None
    limit: int | None = None
    token: bytes | None = None
    revision: int | None = None
    reverse: bool = False


class Bounds(NamedTuple):
    """The limits of one page. A page holds at least one record, however large it is."""

    max_records: int
    max_bytes: int
    max_keys: int = 10_000
    """Maximum number of keys to visit."""
    max_count_keys: int = 20_000
    """Work limit for one step of a count at a past revision, in keys. It covers a full history at default settings."""


class ReadPage(NamedTuple):
    """One page of a read at `revision`. `token` is None on the last page."""

    records: list[Record]
    token: bytes | None
    revision: int
    count: int  # type: ignore[assignment]  # a field, not tuple.count
    keys: int = 1
    """Number of keys visited."""
    size: int = 0
    """Bytes of the records."""


Answer = tuple[tuple[Any, ...], int, int, bytes | None]
"""(result fields, number of keys visited, bytes of the records, rest).

`rest` is a continue token if none of the visited keys matched. The read must then be resumed before responding."""


def get(history: History, key: AnyKey, revision: int | None = None) -> Record | None:
    """Return the record of `key`, or None if it does not exist. Raises Compacted or FutureRevision."""
    if revision is None:
        return history.records.get(key)
    history.check_revision(revision)
    return history.at(key, revision)


def read_page(history: History, span: Wanted, bounds: Bounds, keys_only: bool = False) -> ReadPage:
    """One page of records. Raises Compacted, FutureRevision, or InvalidArgument for a bad token."""
    revision, keys = _open(history, span)
    max_records = min(bounds.max_records, span.limit or bounds.max_records)
    present = revision == history.revision
    live = history.records
    records: list[Record] = []
    looked = size = 0
    for looked, key in enumerate(keys, 1):
        record = live[key] if present else history.at(key, revision)
        if looked > bounds.max_keys:
            return ReadPage(records, _token(revision, key, span.reverse), revision, len(records), looked, size)
        if record is None:
            continue
        if keys_only:
            record = without_value(record)
        elif not record[VALUE]:
            record = readable(history, record)
        more = size + wire_bytes(record)
        if records and (more > bounds.max_bytes or len(records) >= max_records):
            return ReadPage(records, _token(revision, key, span.reverse), revision, len(records), looked, size)
        size = more
        records.append(record)
    return ReadPage(records, None, revision, len(records), looked, size)


def count_page(history: History, span: Wanted, bounds: Bounds) -> ReadPage:
    """Count keys.

    With a limit, or far back in a very long history, the count comes in pages of `bounds.max_records` keys.
    """
    if span.token is None and span.limit is None:
        revision = history.revision if span.revision is None else span.revision
        history.check_revision(revision)
        total, work = count_at(history, span[:2], revision, bounds.max_count_keys)
        if total is not None:
            return ReadPage([], None, revision, total, work)
    revision, keys = _open(history, span)
    most = min(bounds.max_records, span.limit or bounds.max_records)
    looked = count = 0
    for looked, key in enumerate(keys, 1):
        if looked <= bounds.max_keys and history.at(key, revision) is None:
            continue
        if looked > bounds.max_keys or count >= most:
            return ReadPage([], _token(revision, key, span.reverse), revision, count, looked)
        count += 1
    return ReadPage([], None, revision, count, looked)


def _open(history: History, span: Wanted) -> tuple[int, Iterator[AnyKey]]:
    """The revision of the page, and the keys that it may contain, in order."""
    start, end = span.start, span.end
    revision = history.revision if span.revision is None else span.revision
    key = None
    if span.token is not None:
        revision, key = _position(span)
    history.check_revision(revision)
    list_keys = history.keys if revision == history.revision else history.past_keys
    if key is None:
        return revision, list_keys(start, end, span.reverse)
    if span.reverse:
        # A reversed page continues at `key` itself, but the upper bound is exclusive.
        return revision, list_keys(start, next_key(key), True)
    return revision, list_keys(key, end)


# ---------------------------------------------------------------- continue tokens

_TOKEN_FORMAT = 1
_TOKEN_FIELDS = 4
_TOKEN_PLACE = ARGS + 2
"""Position of the continue token in every paginated request."""


def _token(revision: int, key: AnyKey, reverse: bool) -> bytes:
    return codec.pack((_TOKEN_FORMAT, revision, key, reverse))


def _position(span: Wanted) -> tuple[int, AnyKey]:
    assert span.token is not None
    try:
        fields = codec.unpack(span.token, _TOKEN_FIELDS)
    except codec.Malformed:
        fields = None
    if (
        type(fields) is not tuple
        or len(fields) != _TOKEN_FIELDS
        or type(fields[0]) is not int
        or fields[0] != _TOKEN_FORMAT
        or type(fields[1]) is not int
        or fields[1] < 1
        or not isinstance(fields[2], (str, bytes))
        or fields[3] is not span.reverse
        or span.revision not in (None, fields[1])
        or not contains(span[:2], key := _key(fields[2]))
    ):
        raise InvalidArgument("the continue token is not from an earlier page of this read")
    return fields[1], key


def _key(field: str | bytes) -> AnyKey:
    return field if isinstance(field, str) else to_key(field)


# ---------------------------------------------------------------- request handlers


def answer(history: History, request: Request, bounds: Bounds) -> Answer:
    """Execute a validated READ request. Returns its result fields, as listed in `wire.operations`, and its cost."""
    return _ANSWERS[request[OP]](history, request[ARGS:], bounds)


def resumed(request: Request, token: bytes) -> Request:
    """Return a copy of a paginated request that continues at `token`."""
    return *request[:_TOKEN_PLACE], token, *request[_TOKEN_PLACE + 1 :]


def _answer(page: ReadPage, fields: tuple[Any, ...]) -> Answer:
    return fields, page.keys, page.size, None if page.count else page.token


def _get(history: History, arguments: tuple[Any, ...], bounds: Bounds) -> Answer:  # noqa: ARG001 -- common signature
    key, revision, watchable = arguments
    if watchable and revision is not None:
        history.check_revision(revision, watchable)
    record = get(history, key, revision)
    if record is None:
        return (None,), 1, 0, None
    value = record[VALUE]
    return (record if value else readable(history, record),), 1, len(value or b""), None


def _read_txn(history: History, arguments: tuple[Any, ...], bounds: Bounds) -> Answer:
    draft = ReadDraft(history, bounds.max_count_keys)
    fields = draft.nested(*arguments)
    return fields, draft.records_spent + sum(map(transactions.count_items, arguments[1:])), draft.bytes_spent, None


def _range(history: History, arguments: tuple[Any, ...], bounds: Bounds) -> Answer:
    prefix, limit, token, revision, keys_only, count_only, reverse, start, end, total, watchable = arguments
    if watchable and revision is not None:
        history.check_revision(revision, watchable)
    span = Wanted(*span_of_prefix(prefix, start, end), limit, token, revision, reverse)
    page = count_page(history, span, bounds) if count_only else read_page(history, span, bounds, keys_only)
    fields = page.records, page.token, page.revision, page.count
    if not total:
        return _answer(page, fields)
    if token is None and page.token is None:
        return _answer(page, (*fields, page.count))
    count, work = count_at(history, span[:2], page.revision, bounds.max_count_keys)
    return _answer(page._replace(keys=page.keys + work), (*fields, count))


def _children(history: History, arguments: tuple[Any, ...], bounds: Bounds) -> Answer:
    path, limit, token, revision = arguments
    span = Wanted(*span_of_prefix(children_prefix(path)), limit, token, revision)
    page = read_page(history, span, bounds, keys_only=True)
    return _answer(page, ([record[KEY] for record in page.records], page.token, page.revision))


def _bulk(history: History, arguments: tuple[Any, ...], bounds: Bounds) -> Answer:
    prefix, limit, token, revision = arguments
    page = read_page(history, Wanted(*span_of_prefix(prefix), limit, token, revision), bounds)
    records = [(record[KEY], record[VALUE], record[VERSION]) for record in page.records]
    return _answer(page, (records, page.token, page.revision))


_ANSWERS: dict[str, Callable[[History, tuple[Any, ...], Bounds], Answer]] = {
    "get": _get,
    "read_txn": _read_txn,
    "range": _range,
    "get_children": _children,
    "get_bulk": _bulk,
}
