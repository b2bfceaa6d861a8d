"""Who puts load on this node: requests and bytes by client and by prefix, and the slowest requests.

- The kv-server counts only while somebody looks (`kv_server/admin.py`). Otherwise a request costs nothing here.
- The figures are those of the present window and the one before it, so of the last five to ten seconds.
- Every table has a limit. What does not fit is counted under a shorter prefix, or in one row for all others: the sums stay right.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from danube_raft.node.handler import Envelope, FromClient, behalf_of
from danube_raft.wire.arguments import COUNTERS
from danube_raft.wire.client import ARGS, OP, REQUEST_ID, Request
from danube_raft.wire.declarations import WRITE
from danube_raft.wire.operations import OPERATIONS, POLLS

WINDOW_MS = 5_000
ROWS_MAX = 500
"""Of each table. As many again are for prefixes of one name."""
ROWS_TOLD = 100
"""The answer has the rows with the most requests, those with the most bytes and those with the most watches: this many of each."""
CONNECTIONS_MAX = 20_000
UNDER_WAY_MAX = 20_000
"""Requests whose answers are expected. The answers to further ones count for their clients only."""
SLOWEST = 10
KEY_CHARS = 200
"""Keys and prefixes are cut off here."""
OTHERS: Final = "(others)"
NO_KEY: Final = "(no key)"
ALL_KEYS: Final = "(all keys)"

FIGURES: Final = ("requests", "writes", "errors", "received_bytes", "sent_bytes", "watches")
REQUESTS, WRITES, ERRORS, RECEIVED, SENT, WATCHES = range(len(FIGURES))

_WRITES: Final = frozenset(op for op, each in OPERATIONS.items() if each.kind == WRITE)
_KEYED: Final = frozenset(
    op
    for op, each in OPERATIONS.items()
    if each.arguments and each.arguments[0].name in ("key", "prefix", "path")
) | {"lock"}
_UNANSWERED: Final = frozenset(("watch", "watch_key", "watch_credit", "watch_progress"))
_WAITING: Final = POLLS | {"lock"}
"""They take long on purpose."""
_LOOKING: Final = frozenset(("usage", "diagnostics"))

Row = list[int]


class Sender(NamedTuple):
    """The program at the other end of a connection."""

    host: str
    port: int
    """0: not known."""
    user: str
    is_etcd: bool


def key_of(request: Request) -> str:
    """The key or prefix that a request is about, as text; of a transaction the first one. Empty: there is none."""
    op = request[OP]
    key: str | bytes = ""
    if op in _KEYED:
        key = request[ARGS] or (request[ARGS + 7] if op == "range" else "") or ALL_KEYS
    elif op in ("watch", "watch_poll"):
        key = next(iter(request[ARGS]), "") if type(request[ARGS]) is tuple else request[ARGS]
        key = key or ALL_KEYS
    elif op == "watch_range":
        key = request[ARGS] or ALL_KEYS
    elif op == "allocate_id":
        key = COUNTERS + request[ARGS]
    elif op in ("txn", "read_txn"):
        firsts = (first for step in (*request[ARGS + 1], *request[ARGS + 2]) for first in step[1:2])
        keys = (first for first in firsts if isinstance(first, str | bytes))
        key = next(keys, "")
    return (
        key[:KEY_CHARS] if isinstance(key, str) else bytes(key)[:KEY_CHARS].decode(errors="backslashreplace")
    )


def _folder(key: str, names: int) -> str:
    """The beginning of a key up to the slash behind this many names, or behind fewer. A key without any stands for itself."""
    end = 0
    for _ in range(names):
        end = max(end, key.find("/", end + 1))
    return key[: end + 1] if end else key


class _Window:
    """What was counted from `began_at` on."""

    def __init__(self, began_at: int) -> None:
        self.began_at = began_at
        self.clients: dict[Sender, Row] = {}
        self.prefixes: dict[str, Row] = {}
        self.slowest: list[tuple[int, str, str, Sender]] = []
        """A heap of ms, operation, key and sender."""

    def of_client(self, sender: Sender) -> Row:
        row = self.clients.get(sender)
        if row is None:
            if len(self.clients) >= ROWS_MAX:
                sender = sender._replace(port=0)
                if len(self.clients) >= 2 * ROWS_MAX and sender not in self.clients:
                    sender = Sender(OTHERS, 0, "", False)
            row = self.clients.setdefault(sender, [0] * len(FIGURES))
        return row

    def of_key(self, key: str) -> Row:
        prefix = _folder(key, 2) or NO_KEY
        row = self.prefixes.get(prefix)
        if row is None:
            if len(self.prefixes) >= ROWS_MAX:
                prefix = _folder(key, 1) or NO_KEY
                if len(self.prefixes) >= 2 * ROWS_MAX and prefix not in self.prefixes:
                    prefix = OTHERS
            row = self.prefixes.setdefault(prefix, [0] * len(FIGURES))
        return row


class Usage:
    """Counts from `now` on.

    `address_of` returns host and port at the other end of a file descriptor, `user_of` the user of a public key, `is_trusted` whether its
    holder may name another host as the client's, and `watch_of` the request that has opened a watch.

    The tables have the hash of an envelope: a client can make the envelope itself as large as a frame.
    """

    def __init__(
        self,
        address_of: Callable[[int], tuple[str, int]],
        user_of: Callable[[str], str],
        is_trusted: Callable[[str], bool],
        watch_of: Callable[[Envelope, int], Request | None],
        now: int,
    ) -> None:
        self._address_of = address_of
        self._user_of = user_of
        self._is_trusted = is_trusted
        self._watch_of = watch_of
        self._window, self._before = _Window(now), _Window(now)
        self._senders: dict[int, Sender] = {}
        self._under_way: dict[tuple[int, int], tuple[int, str, str]] = {}
        """By envelope and id: when the request arrived, its operation and its key."""
        self._answered: list[tuple[int, str, str, Sender]] = []
        """The same of this turn's answers, with the sender."""

    def arrived(self, message: FromClient, key: str, request: Request, size: int, now: int) -> None:
        """A request has arrived in this message. `key`: the public key whose rights count."""
        op = request[OP]
        about = key_of(request)
        if op not in _UNANSWERED and len(self._under_way) < UNDER_WAY_MAX:
            self._under_way[hash(message.envelope), request[REQUEST_ID]] = now, op, about
        if op in _LOOKING:
            return
        sender = self._sender(message.envelope, key, message.descriptor)
        for row in (self._window.of_client(sender), self._window.of_key(about)):
            row[REQUESTS] += 1
            row[WRITES] += op in _WRITES
            row[RECEIVED] += size

    def _sender(self, envelope: Envelope, key: str, descriptor: int) -> Sender:
        known = self._senders.get(hash(envelope))
        if known is not None:
            return known
        if len(self._senders) >= CONNECTIONS_MAX:
            self._senders.clear()
        host, port = self._address_of(descriptor)
        named = behalf_of(envelope)[1]
        if named and not self._is_trusted(key):
            named = b""
        if named:
            host, port = named[:KEY_CHARS].decode(errors="replace"), 0
        sender = self._senders[hash(envelope)] = Sender(host, port, self._user_of(key), bool(named))
        return sender

    def answered(self, envelope: Envelope, request_id: int, status: int, size: int) -> None:
        """An answer or a frame of a watch leaves in this turn."""
        connection = hash(envelope)
        sender, waiting = self._senders.get(connection), self._under_way.pop((connection, request_id), None)
        if sender is None or (waiting is not None and waiting[1] in _LOOKING):
            return
        rows = [self._window.of_client(sender)]
        if waiting is not None:
            since, op, key = waiting
            rows.append(self._window.of_key(key))
            if op not in _WAITING:
                self._answered.append((since, op, key, sender))
        elif (watch := self._watch_of(envelope, request_id)) is not None:
            rows.append(self._window.of_key(key_of(watch)))
        for row in rows:
            row[SENT] += size
            row[ERRORS] += status != 0

    def turn(self, now: int) -> None:
        """The answers of this turn leave now."""
        if now - self._window.began_at >= WINDOW_MS:
            self._before, self._window = self._window, _Window(now)
            # Nobody answers a client that has gone.
            self._under_way = {
                key: each for key, each in self._under_way.items() if now - each[0] < 12 * WINDOW_MS
            }
        slowest = self._window.slowest
        for since, op, key, sender in self._answered:
            if len(slowest) < SLOWEST:
                heapq.heappush(slowest, (now - since, op, key, sender))
            elif now - since > slowest[0][0]:
                heapq.heapreplace(slowest, (now - since, op, key, sender))
        self._answered.clear()

    def report(self, watches: Iterable[tuple[Envelope, str, int, Request]], now: int) -> dict[str, Any]:
        """The result of `usage`. `watches`: envelope, public key, descriptor and request of each open one."""
        total = _Window(self._before.began_at)
        for window in (self._before, self._window):
            for sender, row in window.clients.items():
                _add(total.of_client(sender), row)
            for prefix, row in window.prefixes.items():
                _add(total.prefixes.setdefault(prefix, [0] * len(FIGURES)), row)
        for envelope, key, descriptor, request in watches:
            total.of_client(self._sender(envelope, key, descriptor))[WATCHES] += 1
            total.of_key(key_of(request))[WATCHES] += 1
        slowest = heapq.nlargest(SLOWEST, self._before.slowest + self._window.slowest)
        clients = _largest(total.clients, Sender(OTHERS, 0, "", False))
        return {
            "window_ms": now - total.began_at,
            "clients": [
                sender._asdict() | dict(zip(FIGURES, row, strict=True)) for sender, row in clients.items()
            ],
            "prefixes": [
                {"prefix": prefix, **dict(zip(FIGURES, row, strict=True))}
                for prefix, row in _largest(total.prefixes, OTHERS).items()
            ],
            "slowest": [
                {"took_ms": took_ms, "op": op, "key": key, **sender._asdict()}
                for took_ms, op, key, sender in slowest
            ],
        }


def _add(row: Row, more: Row) -> None:
    for place, figure in enumerate(more):
        row[place] += figure


def _largest(rows: dict[Any, Row], others: Any) -> dict[Any, Row]:
    """The rows that matter, and the sum of all others."""
    kept = set()
    for places in ((REQUESTS,), (RECEIVED, SENT), (WATCHES,)):
        weights = {name: sum([row[place] for place in places]) for name, row in rows.items()}
        kept.update(heapq.nlargest(ROWS_TOLD, weights, key=weights.__getitem__))
    found: dict[Any, Row] = {}
    for name, row in rows.items():
        _add(found.setdefault(name if name in kept else others, [0] * len(FIGURES)), row)
    return found
