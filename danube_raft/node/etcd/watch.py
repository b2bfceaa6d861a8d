"""Watch: any number of watches on one call.

Each is a watch of the node: of its key, or below the longest prefix that its keys share. What is beside its range is left out here. If the node was
lost, or cannot serve, the watch begins again at the next revision, and its client notices nothing but a pause. The node gets its credit back when the
client has taken the events, so a slow client fills no memory here.

Clients match each `created` to its request by order. So a refusal is sent only after the answer to the request before it.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, Final

from danube_raft.errors import Compacted, PermissionDenied, Unauthenticated
from danube_raft.grpc.call import Rpc, Status
from danube_raft.grpc.exchange import ignore
from danube_raft.kv.events import event_bytes
from danube_raft.kv.record import MOD_REVISION
from danube_raft.node.etcd import messages
from danube_raft.node.etcd.records import fill, refusal_of
from danube_raft.node.etcd.service import Client
from danube_raft.node.transport.node_link import Reply
from danube_raft.wire.byte_key import bytes_of, key_of
from danube_raft.wire.client import DELETE_EVENT, FRAME_PROGRESS, R_RESULT, R_REVISION, R_STATUS
from danube_raft.wire.limits import MAX_INTEGER, WATCH_CREDIT_BYTES
from danube_raft.wire.needs import shared_prefix

AGAIN_S = 0.2
"""Pause before a watch begins again."""
PROGRESS_S: Final = 600.0
"""How often a client that wants to know it is told how far a silent watch is."""
FRAGMENT_BYTES: Final = 1 << 20
"""A client that takes answers in parts gets parts of about this size."""
FRAME_COST: Final = 64
"""Bytes of a frame beside its events, at most."""
CREDIT_BYTES: Final = WATCH_CREDIT_BYTES // 4
NO_WATCH: Final = -1
WATCHES_MAX: Final = 20_000
"""Watches on one call. The Go client has all its watches on one."""
ALL_WATCHES_MAX: Final = 200_000
"""Watches of all clients of this port."""


def serve(call: Rpc, client: Client) -> None:
    """Serve the watches of a call."""
    watches = WatchStream(call, client)
    call.on_message = watches.take
    # No `on_end`: some clients end their half at once, and go on to read.
    call.exchange.on_close = watches.close
    call.exchange.on_sent = watches.return_credit
    call.open()


class WatchStream:
    """The watches of one call."""

    def __init__(self, call: Rpc, client: Client) -> None:
        self.client = client
        self.call = call
        self._by_id: dict[int, EtcdWatch] = {}
        self._next_id = 0
        self._newest: EtcdWatch | None = None
        """The watch of the last request, until its `created` is sent."""
        self._refusals: dict[EtcdWatch, list[str]] = {}
        """The reasons for which requests were refused, by the watch whose `created` they wait for."""
        self._refused = 0
        """How many refusals wait. Above `WATCHES_MAX`, they are sent at once."""
        self.owing: set[EtcdWatch] = set()
        """Those whose events the client has not taken yet."""
        self.is_behind = False
        """Whether answers wait for the client."""
        self._asked: set[int] = set()
        """The watches that have yet to report how far they are, after the client has asked that for all."""
        self._lowest: int | None = None
        """The lowest revision that the others have reported; None: the client has not asked."""
        self._sent = 0
        """The highest revision of all events that were sent."""

    def take(self, request: Any) -> None:
        """Process a request of the client."""
        kind = request.WhichOneof("request_union")
        if kind == "create_request":
            self._create(request.create_request)
        elif kind == "cancel_request":
            watch = self._by_id.get(request.cancel_request.watch_id)
            if watch is not None:
                watch.close()
                watch.confirm()
                self.send(watch_id=watch.id, canceled=True)
                self.remove(watch)
        elif kind == "progress_request" and self._lowest is None:
            self._ask_progress()

    def _ask_progress(self) -> None:
        self._asked = set(self._by_id)
        self._lowest = MAX_INTEGER if self._asked else None
        for watch in self._by_id.values():
            watch.ask_progress()

    def _create(self, request: Any) -> None:
        if request.watch_id in self._by_id and request.watch_id:
            reason = "mvcc: duplicate watch ID provided on the WatchStream"
        elif request.range_end not in (b"", b"\0") and request.range_end <= request.key:
            reason = "mvcc: watcher range is empty"
        elif request.start_revision < 0:
            reason = "etcdserver: mvcc: required revision has been compacted"
        elif len(self._by_id) >= WATCHES_MAX or self.client.link.watches >= ALL_WATCHES_MAX:
            reason = "etcdserver: too many requests"
        else:
            watch = EtcdWatch(self, request.watch_id or self._free_id(), request)
            self._by_id[watch.id] = self._newest = watch
            if self._lowest is not None:
                # The answer holds for this one as well. Its first frame tells how far it is.
                self._asked.add(watch.id)
            watch.begin()
            return
        if self._newest is None or self._refused >= WATCHES_MAX:
            self.refuse(reason)
        else:
            self._refusals.setdefault(self._newest, []).append(reason)
            self._refused += 1

    def refuse(self, reason: str) -> None:
        """Refuse a request for a watch."""
        self.send(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason)

    def answered(self, watch: EtcdWatch) -> None:
        """The request for this watch has its answer: send the refusals that have waited for it."""
        if watch is self._newest:
            self._newest = None
        for reason in self._refusals.pop(watch, ()):
            self._refused -= 1
            self.refuse(reason)

    def _free_id(self) -> int:
        while self._next_id in self._by_id:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    def progressed(self, watch: EtcdWatch, revision: int) -> None:
        """A watch has got everything up to this revision. If the client has asked about all, answer with the lowest."""
        if self._lowest is not None and watch.id in self._asked:
            self._lowest = min(self._lowest, revision)
            self._reported(watch)

    def _reported(self, watch: EtcdWatch) -> None:
        self._asked.discard(watch.id)
        if self._asked or self._lowest is None:
            return
        lowest, self._lowest = self._lowest, None
        # As with etcd, there is no answer while a watch lags: clients continue all watches behind it, and would get events twice.
        starts = (each.start_revision for each in self._by_id.values())
        if max(self._sent, max(starts, default=0)) <= lowest < MAX_INTEGER:
            self.send(lowest, watch_id=NO_WATCH)

    def send(self, revision: int = 0, events: Sequence[Any] = (), **fields: Any) -> None:
        """Send an answer. `revision`: that of the header; 0: the newest known one."""
        link = self.client.link
        if events:
            self._sent = max(self._sent, revision)
        answer = messages.WatchResponse(events=events, **fields)
        answer.header.cluster_id, answer.header.member_id = link.cluster_id, link.node_id
        answer.header.raft_term, answer.header.revision = link.term, revision or link.revision
        self.is_behind = True
        self.call.send(answer.SerializeToString())

    def remove(self, watch: EtcdWatch) -> None:
        """A watch has ended."""
        self._by_id.pop(watch.id, None)
        self.owing.discard(watch)
        self._reported(watch)

    def return_credit(self) -> None:
        """Everything was sent."""
        self.is_behind = False
        while self.owing:
            self.owing.pop().return_credit()

    def close(self) -> None:
        """The call is over."""
        for watch in self._by_id.values():
            watch.close()
        self._by_id.clear()
        self.owing.clear()
        self._refusals.clear()
        self._newest = None
        self.call.on_message = ignore


class EtcdWatch:
    """One watch."""

    def __init__(self, watches: WatchStream, number: int, request: Any) -> None:
        self.id = number
        self._all = watches
        self._request = request
        self._start = request.key or b"\0"
        self._end = b"" if request.range_end == self._start + b"\0" else request.range_end
        """Empty: it watches one key."""
        self.start_revision: int = request.start_revision
        self._next = request.start_revision
        self._is_created = False
        self._link = watches.client.link
        """The connection that it uses."""
        self._number = 0
        """Of the watch at the node; 0: there is none now."""
        self._parts: list[Any] = []
        """Events of a revision that is not complete yet."""
        self._owed = 0
        """Credit that the node has not got back yet."""
        self._silent_since = 0.0
        self._again: asyncio.TimerHandle | None = None

    def _prefix(self) -> bytes:
        """The longest prefix of all its keys."""
        if not self._end:
            return bytes(self._start)
        if self._end == b"\0":
            return b""
        return bytes_of(shared_prefix(key_of(self._start), key_of(self._end)))

    def begin(self) -> None:
        """Begin the watch at the node, or continue it."""
        request, client = self._request, self._all.client
        arguments = (
            self._prefix(), self._next or None, WATCH_CREDIT_BYTES, request.prev_kv, False, 0 not in request.filters, 1 not in request.filters
        )  # fmt: skip
        self._parts = []
        self._owed = 0
        self._link = client.link.with_room()
        op = "watch" if self._end else "watch_key"
        self._number = self._link.watch(client.user, op, arguments, self._take)

    def close(self) -> None:
        """End the watch at the node."""
        if self._again is not None:
            self._again.cancel()
        if self._number:
            self._link.forget(self._number)
            self._tell("watch_cancel")
            self._number = 0

    def confirm(self, revision: int = 0) -> None:
        """Send `created`, unless the client has got it. A client that connects again may continue at its revision."""
        if not self._is_created:
            self._is_created = True
            self._all.send(revision, watch_id=self.id, created=True)
            self._all.answered(self)

    def ask_progress(self) -> None:
        """Let the node tell how far the watch is."""
        self._tell("watch_progress")

    def return_credit(self) -> None:
        """The client has taken all events. A request for each frame would cost as much as the frame, so credit goes back in parts."""
        if self._owed >= CREDIT_BYTES:
            owed, self._owed = self._owed, 0
            self._tell("watch_credit", owed)

    def _tell(self, op: str, *arguments: int) -> None:
        """Send a request about this watch to the node."""
        if self._number:
            self._link.tell(self._all.client.user, op, self._number, *arguments)

    def _take(self, reply: Reply) -> None:
        """Process an answer of the node."""
        if reply[R_STATUS]:
            self._fail(reply)
            return
        kind, *rest = reply[R_RESULT:]
        # A client resumes a watch from "now" at the revision of `created`, which must therefore precede all its events.
        before = rest[0] if kind == FRAME_PROGRESS else rest[0][0][1][MOD_REVISION] - 1
        self.confirm(reply[R_REVISION] if self.start_revision else before)
        if kind == FRAME_PROGRESS:
            self._mark(rest[0])
            return
        events, revision, more = rest
        # The node has charged no more than this. With less in return, it would stop one day.
        self._owed += FRAME_COST + sum(map(event_bytes, events))
        self._parts += filter(self._includes, events)
        # The client gets each revision as a whole.
        self._next = revision if more else revision + 1
        self._send(self._next - 1)
        if self._all.is_behind:
            self._all.owing.add(self)
        else:
            self.return_credit()

    def _includes(self, event: Any) -> bool:
        if not self._end:
            return True
        key = bytes_of(event[1][0])
        return bool(self._start <= key and (self._end == b"\0" or key < self._end))

    def _send(self, revision: int) -> None:
        """Send the events up to this revision."""
        count = bisect_right(self._parts, revision, key=lambda event: event[1][MOD_REVISION])
        if not count:
            return
        events, self._parts = self._parts[:count], self._parts[count:]
        self._silent_since = self._now()
        start = size = 0
        if self._request.fragment:
            for place, event in enumerate(events):
                if size > FRAGMENT_BYTES:
                    self._all.send(
                        revision, list(map(_event, events[start:place])), watch_id=self.id, fragment=True
                    )
                    start, size = place, 0
                size += event_bytes(event)
        self._all.send(revision, list(map(_event, events[start:])), watch_id=self.id)

    def _mark(self, revision: int) -> None:
        if self._parts:
            # The node has sent these, and the client has not got them yet.
            revision = min(revision, self._parts[0][1][MOD_REVISION] - 1)
        self._next = max(self._next, revision + 1)
        self._all.progressed(self, revision)
        # The first mark only says where the watch begins.
        if (
            self._request.progress_notify
            and self._now() - self._silent_since > PROGRESS_S
            and self._silent_since
            and revision >= max(self.start_revision, self._next - 1)
        ):
            self._silent_since = self._now()
            self._all.send(revision, watch_id=self.id)
        self._silent_since = self._silent_since or self._now()

    @staticmethod
    def _now() -> float:
        return asyncio.get_running_loop().time()

    def _fail(self, reply: Reply) -> None:
        """End the watch, or begin it again if another attempt may help."""
        refusal = refusal_of(reply)
        self._link.forget(self._number)
        self._number = 0
        if refusal.code == Compacted.code:
            self._all.remove(self)
            self.confirm()
            self._all.send(watch_id=self.id, canceled=True, compact_revision=refusal.details + 1)
        elif (
            refusal.code in (PermissionDenied.code, Unauthenticated.code)
            or refusal.status == Status.INVALID_ARGUMENT
        ):
            self._all.remove(self)
            if self._is_created:
                self._all.send(watch_id=self.id, canceled=True, cancel_reason=refusal.text)
            else:
                self._all.refuse(refusal.text)
                self._all.answered(self)
        else:
            self._again = asyncio.get_running_loop().call_later(AGAIN_S, self.begin)


def _event(event: Any) -> Any:
    kind, record, previous = event
    made = messages.Event(type=kind)
    if kind == DELETE_EVENT:
        made.kv.key, made.kv.mod_revision = bytes_of(record[0]), record[3]
    else:
        fill(made.kv, record)
    if previous is not None:
        fill(made.prev_kv, previous)
    return made
