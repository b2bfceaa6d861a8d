"""Load statistics of this node: requests and bytes by client and by key prefix, and the slowest requests.

- Statistics are collected only while a client polls them (`usage_service.py`). Otherwise they cost nothing.
- A report covers the current and the previous window, that is, the last five to ten seconds.
- Every table is bounded. Overflow is counted under a shorter prefix or in a catch-all row, so totals stay correct.
- Counts are exact up to `EXACT_MESSAGES_PER_PERIOD` requests per second. Above that rate, they are estimated from a
  random sample (`sample_weights`). Requests and responses are sampled independently, so nothing is stored for a request
  in flight.
- Errors and large messages are always counted, because a sample would miss them when they are rare.
- The node's own reads are not counted. They read no key, and follow a probe or a denial, which is counted itself.
- The slowest requests are chosen from the responses that were counted.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterable, Iterator
from random import Random
from typing import Any, Final

from danube_raft.node.handler import Envelope
from danube_raft.node.sender import THIS_NODE, Sender
from danube_raft.wire.byte_key import leading_segments
from danube_raft.wire.client import OP, REQUEST_ID, Request, parse_operation
from danube_raft.wire.declarations import WATCH, WRITE, Operation
from danube_raft.wire.key_operations import AdvanceCounterOp, AllocateIdOp, RangeOp
from danube_raft.wire.lease_operations import LockOp
from danube_raft.wire.limits import FIRST_MONITORING_REQUEST_ID
from danube_raft.wire.operations import LONG_POLL_OPERATIONS, OPERATIONS
from danube_raft.wire.status import ClientIdentity, NodeUsage, UsageCounts
from danube_raft.wire.transactions import ReadTxnOp, TxnOp, parse_step
from danube_raft.wire.watch_operations import WatchOp, WatchPollOp

WINDOW_MS = 5_000
MAX_TABLE_ROWS = 500
"""Row limit of each table. The same number of extra rows is available for hosts and for top-level prefixes."""
REPORTED_ROWS = 100
"""A report contains this many top rows by each of requests, bytes and watches."""
MAX_CACHED_SENDERS = 20_000
SAMPLING_PERIOD_MS = 1_000
"""Sampling restarts after this time, so that the counts become exact again when the load drops."""
EXACT_MESSAGES_PER_PERIOD = 20
"""Number of messages that are counted exactly at the start of a period."""
MAX_SAMPLE_WEIGHT = 64
"""At high rates, one in this many messages is sampled."""
LARGE_MESSAGE_BYTES = 16 << 10
"""A request or response of at least this size is always counted."""
MAX_SLOWEST_REQUESTS = 10
MAX_KEY_CHARS = 200
"""Keys and prefixes are truncated to this length."""
OTHERS_ROW: Final = "(others)"
NO_KEY_ROW: Final = "(no key)"
ALL_KEYS_ROW: Final = "(all keys)"
_OTHER_CLIENTS: Final = Sender(OTHERS_ROW, port=0, user="", is_etcd=False)

COLUMN_COUNT: Final = 6
REQUESTS_COLUMN: Final = 0
WRITES_COLUMN: Final = 1
ERRORS_COLUMN: Final = 2
RECEIVED_BYTES_COLUMN: Final = 3
SENT_BYTES_COLUMN: Final = 4
WATCHES_COLUMN: Final = 5

_WRITE_OPERATIONS: Final = frozenset(op for op, declaration in OPERATIONS.items() if declaration.kind == WRITE)
_KEY_ARGUMENTS: Final = ("key", "prefix", "path", "start", "counter")
"""If the first argument of an operation or step has one of these names, the request counts towards that key."""
_BLOCKING_OPERATIONS: Final = (
    LONG_POLL_OPERATIONS | {"lock"} | {op for op, declaration in OPERATIONS.items() if declaration.kind == WATCH}
)
"""Operations that block by design, and are not ranked among the slowest requests."""
_MONITORING_OPERATIONS: Final = frozenset(
    ("status", "diagnostics", "usage", "members", "etcd_members", "member_report", "member_history", "whoami")
)

Row = list[int]
RequestOrigin = tuple[Envelope, str, int, Request]
"""A request with its source: the envelope, the sender's public key, the file descriptor, and the request's fields."""


def is_monitoring(request: Request) -> bool:
    """Whether the request is a poll of `doctor`, `top` or the web UI, which does not count as load."""
    if request[REQUEST_ID] >= FIRST_MONITORING_REQUEST_ID:
        return not OPERATIONS[request[OP]].writes_data
    return request[OP] in _MONITORING_OPERATIONS


def sample_weights(random: Random) -> Iterator[int]:
    """Yield a weight for each message of a period: how many messages it represents, or 0 if it is not sampled.

    The messages are split into consecutive blocks, which grow from 1 to `MAX_SAMPLE_WEIGHT` messages. One message of
    each block is chosen at random and gets the block's size as its weight (stratified sampling). Every message
    therefore has an expected weight of 1, whatever the order of the requests. A fixed stride would always hit, or
    always miss, a client that sends every n-th request.
    """

    def blocks() -> Iterator[list[int]]:
        message_count = 0
        while True:
            size = min(1 + message_count // EXACT_MESSAGES_PER_PERIOD, MAX_SAMPLE_WEIGHT)
            block = [0] * size
            block[int(random.random() * size)] = size
            message_count += size
            yield block

    # With `chain`, skipping a message runs no Python code.
    return itertools.chain.from_iterable(blocks())


def _first_key(op: Operation[Any]) -> str | bytes | None:
    """Return the first argument if it is a key, a prefix or the start of a range."""
    for argument in op.declaration.arguments[:1]:
        if argument.name in _KEY_ARGUMENTS:
            key: str | bytes = getattr(op, argument.name)
            return key
    return None


def request_key(request: Request) -> str:
    """Return a request's key or prefix as text (the first key of a transaction), or "" if it has none."""
    op = parse_operation(request)
    key: str | bytes | None
    match op:
        case RangeOp():
            key = op.prefix or op.start
            if not key:
                key = "" if op.end == "" else ALL_KEYS_ROW
        case WatchOp() | WatchPollOp():
            first_prefix = next(iter(op.prefixes), "") if isinstance(op.prefixes, tuple) else op.prefixes
            key = first_prefix or ALL_KEYS_ROW
        case LockOp():
            key = op.name
        case AllocateIdOp() | AdvanceCounterOp():
            key = op.key
        case TxnOp() | ReadTxnOp():
            step_keys = (_first_key(parse_step(step)) for step in op.then + op.else_)
            key = next((step_key for step_key in step_keys if step_key is not None), "")
        case _:
            key = _first_key(op)
            if key is None:
                key = ""
            elif not key:
                key = ALL_KEYS_ROW

    if isinstance(key, str):
        return key[:MAX_KEY_CHARS]
    return bytes(key)[:MAX_KEY_CHARS].decode(errors="backslashreplace")


class _Window:
    """The counts since `started_at`."""

    def __init__(self, started_at: int) -> None:
        self.started_at = started_at
        self.clients: dict[Sender, Row] = {}
        self.prefixes: dict[str, Row] = {}
        self.slowest_requests: list[tuple[int, str, str, Sender]] = []
        """A heap of (duration in ms, operation, key, sender)."""

    def client_row(self, sender: Sender) -> Row:
        row = self.clients.get(sender)
        if row is None:
            if len(self.clients) >= MAX_TABLE_ROWS:
                sender = sender._replace(port=0)
                if len(self.clients) >= 2 * MAX_TABLE_ROWS and sender not in self.clients:
                    sender = _OTHER_CLIENTS
            row = self.clients.setdefault(sender, [0] * COLUMN_COUNT)
        return row

    def prefix_row(self, key: str) -> Row:
        prefix = leading_segments(key, include_second_segment=True) or NO_KEY_ROW
        row = self.prefixes.get(prefix)
        if row is None:
            if len(self.prefixes) >= MAX_TABLE_ROWS:
                prefix = leading_segments(key, include_second_segment=False) or NO_KEY_ROW
                if len(self.prefixes) >= 2 * MAX_TABLE_ROWS and prefix not in self.prefixes:
                    prefix = OTHERS_ROW
            row = self.prefixes.setdefault(prefix, [0] * COLUMN_COUNT)
        return row


class Usage:
    """Collects load statistics, starting at `now`.

    `peer_address` returns the remote host and port of a file descriptor. `identify_sender` takes an envelope, a public
    key and that address. `find_watch` returns the request that opened a watch.

    The caller draws a weight for each message from `request_weights` or `response_weights`. It reports only the
    messages that have a weight, are large or are errors, because a method call for every message would cost too much.

    Envelopes are stored only as hashes, because a client can make an envelope as large as a frame.
    """

    def __init__(
        self,
        peer_address: Callable[[int], tuple[str, int]],
        identify_sender: Callable[[Envelope, str, str, int], Sender],
        find_watch: Callable[[Envelope, int], RequestOrigin | None],
        now: int,
    ) -> None:
        self._peer_address = peer_address
        self._identify_new_sender = identify_sender
        self._find_watch = find_watch
        self._window = _Window(now)
        self._previous_window = _Window(now)
        self._senders: dict[int, Sender] = {}
        self._slowest_candidates: list[tuple[int, str, str, Sender]] = []
        """The arrival time, operation, key and sender of each request whose response was counted in this iteration."""
        self._random = Random(now)  # noqa: S311 -- sampling needs no secrecy
        """Seeded from the handler's clock, so that simulated runs are reproducible."""
        self._start_sampling_period(now)

    def _start_sampling_period(self, now: int) -> None:
        self._period_ends_at = now + SAMPLING_PERIOD_MS
        self.request_weights = sample_weights(self._random)
        self.response_weights = sample_weights(self._random)

    def count_request(self, origin: RequestOrigin, size: int, sample_weight: int) -> None:
        """Count a request of `size` bytes that is sampled with this weight, or is large. It must not be monitoring."""
        envelope, key, socket_fd, request = origin
        op = request[OP]
        if size >= LARGE_MESSAGE_BYTES:
            sample_weight = 1
        sender = self._identify_sender(envelope, key, socket_fd)
        if sender is THIS_NODE and op == RangeOp.declaration.name:
            return

        for row in (self._window.client_row(sender), self._window.prefix_row(request_key(request))):
            row[REQUESTS_COLUMN] += sample_weight
            if op in _WRITE_OPERATIONS:
                row[WRITES_COLUMN] += sample_weight
            row[RECEIVED_BYTES_COLUMN] += sample_weight * size

    def count_unparsed_request(self, envelope: Envelope, key: str, socket_fd: int, size: int) -> None:
        """Count a request that is unauthenticated or invalid. `count_frame` counts its error for the client."""
        for row in (
            self._window.client_row(self._identify_sender(envelope, key, socket_fd)),
            self._window.prefix_row(""),
        ):
            row[REQUESTS_COLUMN] += 1
            row[RECEIVED_BYTES_COLUMN] += size

    def _identify_sender(self, envelope: Envelope, key: str, socket_fd: int) -> Sender:
        cached_sender = self._senders.get(hash(envelope))
        if cached_sender is not None:
            return cached_sender
        if len(self._senders) >= MAX_CACHED_SENDERS:
            self._senders.clear()
        host, port = self._peer_address(socket_fd)
        sender = self._identify_new_sender(envelope, key, host, port)
        self._senders[hash(envelope)] = sender
        return sender

    def count_response(
        self, origin: RequestOrigin, arrived_at: int, size: int, sample_weight: int, is_error: bool
    ) -> None:
        """Count a response of `size` bytes that is sampled with this weight, is large, or is an error."""
        envelope, key, socket_fd, request = origin
        if is_monitoring(request):
            return
        op = request[OP]
        if is_error or size >= LARGE_MESSAGE_BYTES:
            sample_weight = 1
        sender = self._identify_sender(envelope, key, socket_fd)
        target_key = request_key(request)
        if sender is THIS_NODE and op == RangeOp.declaration.name:
            return

        for row in (self._window.client_row(sender), self._window.prefix_row(target_key)):
            row[SENT_BYTES_COLUMN] += sample_weight * size
            if is_error:
                row[ERRORS_COLUMN] += 1
        if op not in _BLOCKING_OPERATIONS:
            self._slowest_candidates.append((arrived_at, op, target_key, sender))

    def count_frame(self, envelope: Envelope, request_id: int, size: int, sample_weight: int, is_error: bool) -> None:
        """Like `count_response`, for a watch frame or another response that is sent without its request at hand."""
        watch = self._find_watch(envelope, request_id)
        if watch is not None:
            self.count_response(watch, 0, size, sample_weight, is_error)
        elif is_error and (sender := self._senders.get(hash(envelope))) is not None:
            row = self._window.client_row(sender)
            row[SENT_BYTES_COLUMN] += size
            row[ERRORS_COLUMN] += 1

    def tick(self, now: int) -> None:
        """Rotate periods and windows, and rank the responses that are sent in this event-loop iteration."""
        if now >= self._period_ends_at:
            self._start_sampling_period(now)
        if now - self._window.started_at >= WINDOW_MS:
            self._previous_window = self._window
            self._window = _Window(now)
        if self._slowest_candidates:
            self._rank_slowest(now)

    def _rank_slowest(self, now: int) -> None:
        slowest = self._window.slowest_requests
        for arrived_at, op, key, sender in self._slowest_candidates:
            if len(slowest) < MAX_SLOWEST_REQUESTS:
                heapq.heappush(slowest, (now - arrived_at, op, key, sender))
            elif now - arrived_at > slowest[0][0]:
                heapq.heapreplace(slowest, (now - arrived_at, op, key, sender))
        self._slowest_candidates.clear()

    def report(self, watches: Iterable[RequestOrigin], now: int) -> NodeUsage:
        """Return the result of `usage`. `watches` contains the request of each open watch."""
        merged_window = _Window(self._previous_window.started_at)
        for window in (self._previous_window, self._window):
            for sender, row in window.clients.items():
                _add_row(merged_window.client_row(sender), row)
            for prefix, row in window.prefixes.items():
                _add_row(merged_window.prefixes.setdefault(prefix, [0] * COLUMN_COUNT), row)

        for envelope, key, socket_fd, request in watches:
            if is_monitoring(request):
                continue
            merged_window.client_row(self._identify_sender(envelope, key, socket_fd))[WATCHES_COLUMN] += 1
            merged_window.prefix_row(request_key(request))[WATCHES_COLUMN] += 1

        slowest = heapq.nlargest(
            MAX_SLOWEST_REQUESTS, self._previous_window.slowest_requests + self._window.slowest_requests
        )
        clients = _top_rows(merged_window.clients, _OTHER_CLIENTS)
        return {
            "window_ms": now - merged_window.started_at,
            "clients": [{**_to_client_identity(sender), **_to_usage_counts(row)} for sender, row in clients.items()],
            "prefixes": [
                {"prefix": prefix, **_to_usage_counts(row)}
                for prefix, row in _top_rows(merged_window.prefixes, OTHERS_ROW).items()
            ],
            "slowest": [
                {"took_ms": duration_ms, "op": op, "key": key, **_to_client_identity(sender)}
                for duration_ms, op, key, sender in slowest
            ],
        }


def _to_client_identity(sender: Sender) -> ClientIdentity:
    return {"host": sender.host, "port": sender.port, "user": sender.user, "is_etcd": sender.is_etcd}


def _to_usage_counts(row: Row) -> UsageCounts:
    return {
        "requests": row[REQUESTS_COLUMN],
        "writes": row[WRITES_COLUMN],
        "errors": row[ERRORS_COLUMN],
        "received_bytes": row[RECEIVED_BYTES_COLUMN],
        "sent_bytes": row[SENT_BYTES_COLUMN],
        "watches": row[WATCHES_COLUMN],
    }


def _add_row(row: Row, row_to_add: Row) -> None:
    for column, count in enumerate(row_to_add):
        row[column] += count


def _top_rows(rows: dict[Any, Row], others_row_label: Any) -> dict[Any, Row]:
    """Return the top rows, and the sum of the remaining rows under the name `others_row_label`."""
    top_names = set()
    for columns in ((REQUESTS_COLUMN,), (RECEIVED_BYTES_COLUMN, SENT_BYTES_COLUMN), (WATCHES_COLUMN,)):
        column_totals = {name: sum([row[column] for column in columns]) for name, row in rows.items()}
        top_names.update(heapq.nlargest(REPORTED_ROWS, column_totals, key=column_totals.__getitem__))
    top_rows: dict[Any, Row] = {}
    for name, row in rows.items():
        label = name if name in top_names else others_row_label
        _add_row(top_rows.setdefault(label, [0] * COLUMN_COUNT), row)
    return top_rows
