"""Watches of clients: frames of events for DEALER clients, long polls for REQ clients.

A watch belongs to the connection and the request id that opened it. Its first frame is a progress mark, which confirms the watch
and names its first revision. Frames of events follow as far as the client's credit allows, and a progress mark now and then.
The client gives credit as it consumes events, which also keeps the watch alive. If a watch gets no credit for too long, the node
ends it with an error. If a connection closes, its watches end too.

The bytes that one turn sends and the past events that it looks at are limited. The rest follows in the next turns.

A node without a leader may lag behind for as long as that lasts. So it sends no progress marks until it has one. A client that receives
nothing continues at another node. The etcd port is an exception, because etcd serves watches without a leader. Its watches get their
marks regardless, and one more mark when they have caught up with the revision at which they were opened. These marks also
carry the compaction revision.

If the queue of a connection is full, a frame is lost and the watch has a gap. The node then ends all watches of that connection, and
repeats the error until it can be sent. The client watches again from its cursor, and the history has the events.

`kv/watches.py` decides which events a watch gets; this module sends them.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

from danube_raft.config import NEVER
from danube_raft.errors import DanubeRaftError, InvalidArgument, Overloaded, Timeout
from danube_raft.kv.events import EventOptions, Selection, compacted, event_bytes, poll
from danube_raft.kv.watches import Watches
from danube_raft.node.handler import Envelope, behalf_of
from danube_raft.node.kv_server.key_waiters import KeyWaiters
from danube_raft.node.kv_server.reads import ReadQueue
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Quota, Replica, Service
from danube_raft.node.kv_server.usage import Origin
from danube_raft.wire.client import ARGS, FRAME_PROGRESS, OP, REQUEST_ID, STATUS_OK
from danube_raft.wire.limits import REQUEST_MS
from danube_raft.wire.permissions import shared_prefix

REPORT_EVERY_MS = 100
NOWHERE = -1
"""No state has this revision."""

WatchKey = tuple[Envelope, int]


def _own(key: Hashable) -> WatchKey:
    """A key as `Watches` returns it, which treats keys as opaque."""
    return cast("WatchKey", key)


@dataclass(slots=True)
class _OpenWatch:
    request: ClientRequest
    active_at: int
    marked: int
    is_relayed: bool
    """Whether the etcd port has opened it for one of its clients."""
    owed: bool = False
    """Whether a progress mark waits for a leader."""


class WatchService(Service):
    """All watches on the client port of a node."""

    def __init__(self, replica: Replica, queue: ReadQueue) -> None:
        self.operations = {
            "watch": self._watch,
            "watch_key": self._watch,
            "watch_range": self._watch,
            "watch_poll": self._watch_poll,
            "watch_credit": self._credit,
            "watch_cancel": self._cancel,
            "watch_progress": self._ask_progress,
            "watch_positions": self._ask_positions,
        }
        self._replica = replica
        self._queue = queue
        self._config = replica.config
        self._replies = replica.replies
        self._watches = Watches(replica.machine.history)
        self._open: dict[WatchKey, _OpenWatch] = {}
        self._by_connection: dict[bytes, set[WatchKey]] = {}
        self._ended: dict[WatchKey, None] = {}
        """Watches that were ended because their connection was full, and whose clients may not know that yet."""
        self._replaying: dict[WatchKey, int] = {}
        """Relayed watches that have not caught up with the revision at which they were opened, with that revision."""
        self._position_requests: list[ClientRequest] = []
        """The requests of this turn. They are answered after its frames, when most watches have caught up."""
        self._reporting: list[WatchKey] = []
        self._report_at = NEVER
        self._polls: KeyWaiters[int] = KeyWaiters(
            Quota(replica.config, "{} polls wait already; try again shortly")
        )
        """Each waits for an event after the revision that is its key."""
        self._opened = 0
        self._fed_revision = 0
        self._users_changes = 0
        """How many changes of users there were when the rights of all watches were last checked."""
        self._unsent = False
        """Whether some watch may get events although the revision is the same."""
        self._check_at = NEVER

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        """See Service: every watch continues from its cursor, or ends with an error."""
        self._watches.attach(self._replica.machine.history)
        self._fed_revision = self._users_changes = NOWHERE
        self._unsent = bool(self._open)
        self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """See Service: with a leader, the progress marks that are owed can be sent."""
        for key, watch in self._open.items():
            if watch.owed:
                self._mark(key, watch)

    @property
    def _revision(self) -> int:
        return self._replica.machine.revision

    @property
    def count(self) -> int:
        """Open watches and waiting polls."""
        return len(self._open) + len(self._polls)

    def request_of(self, envelope: Envelope, request_id: int) -> Origin | None:
        """The request that has opened this watch, if it is one."""
        watch = self._open.get((envelope, request_id))
        return None if watch is None else watch.request.origin

    def requests(self) -> list[ClientRequest]:
        """The requests of all open watches and waiting polls."""
        return [watch.request for watch in self._open.values()] + self._polls.waiters()

    # ---------------------------------------------------------------- requests

    def _watch(self, request: ClientRequest, now: int) -> None:
        arguments, span = request.fields[ARGS:], None
        if request.fields[OP] == "watch_range":
            start, end = span = arguments[:2]
            arguments = shared_prefix(start, end) if end is not None and start < end else "", *arguments[2:]
        prefixes, from_revision, credit, *options = arguments
        connection = request.envelope[0]
        key = (request.envelope, request.fields[REQUEST_ID])
        mine = self._by_connection.get(connection, set())
        if len(mine) >= self._config.watches_per_connection_max:
            raise Overloaded(f"this connection has {len(mine)} watches already, which is the limit")
        credit = min(credit, self._config.watch_credit_max_bytes)
        chosen = EventOptions(*options)._replace(exact=request.fields[OP] == "watch_key", span=span)
        first = self._watches.add(key, prefixes, from_revision, credit, chosen)
        is_relayed = any(behalf_of(request.envelope))
        watch = self._open[key] = _OpenWatch(request, now, min(first - 1, self._revision), is_relayed)
        if is_relayed and first <= self._revision:
            self._replaying[key] = self._revision
        self._by_connection.setdefault(connection, mine).add(key)
        self._opened += 1
        self._unsent = True
        self.listen()
        self._check_at = min(self._check_at, now + self._config.watch_progress_ms)
        self.wake()
        self._mark(key, watch)

    def _credit(self, request: ClientRequest, now: int) -> None:
        number, credit = request.fields[ARGS:]
        key = (request.envelope, number)
        watch = self._open.get(key)
        if watch is not None:
            watch.active_at = now
            self._watches.credit(key, credit, self._config.watch_credit_max_bytes)
            self._unsent = True
            self.wake()

    def _cancel(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        self._drop((request.envelope, request.fields[ARGS]))
        self._replica.answer(request, ())

    def _ask_progress(self, request: ClientRequest, now: int) -> None:
        number = request.fields[ARGS]
        key = (request.envelope, number)
        watch = self._open.get(key)
        if watch is None:
            raise InvalidArgument(f"there is no watch {number} on this connection")
        watch.active_at = now
        self._mark(key, watch)

    def _ask_positions(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        self._position_requests.append(request)
        self.wake()

    def _answer_positions(self) -> None:
        requests, self._position_requests = self._position_requests, []
        for request in requests:
            positions = [self._watches.progress((request.envelope, each)) for each in request.fields[ARGS]]
            self._replica.answer(request, (positions,))

    def _drop(self, key: WatchKey) -> None:
        if self._open.pop(key, None) is not None:
            self._watches.remove(key)
            self._replaying.pop(key, None)
            mine = self._by_connection[key[0][0]]
            mine.discard(key)
            if not mine:
                del self._by_connection[key[0][0]]
            if not self._open:
                self.wake()

    def connection_closed(self, identity: bytes) -> None:
        """The connection is closed: end its watches."""
        for key in list(self._by_connection.get(identity, ())):
            self._drop(key)
        for key in [key for key in self._ended if key[0][0] == identity]:
            del self._ended[key]
        if not self._ended:
            self._report_at = NEVER

    def connection_full(self, identity: bytes, now: int) -> None:
        """A message did not fit into the queue of the connection: send no later frame of its watches."""
        lost = list(self._by_connection.get(identity, ()))
        lost += [key for key in self._reporting if key[0][0] == identity]
        for key in lost:
            self._drop(key)
            self._ended[key] = None
        if self._ended:
            self._report_at = min(self._report_at, now + REPORT_EVERY_MS)
            self.wake(self._report_at)

    def _report_ended(self, now: int) -> None:
        """Report the watches that were ended. What was reported in the last turn and not returned as unsent was sent."""
        self._reporting = []
        if now >= self._report_at:
            error = Overloaded(
                "the connection did not take its frames: the watch ended, watch again from its cursor"
            )
            for key in self._ended:
                self._replies.error(*key, self._revision, error)
            self._reporting, self._ended, self._report_at = list(self._ended), {}, NEVER

    # ---------------------------------------------------------------- long polls

    def _watch_poll(self, request: ClientRequest, now: int) -> None:
        after_revision, wait_ms = request.fields[ARGS + 1 : ARGS + 3]
        request = request._replace(deadline=now + min(wait_ms, REQUEST_MS))
        self._queue.serve(request, partial(self._try_poll, after_revision), now)

    def _try_poll(self, after_revision: int, request: ClientRequest, now: int) -> None:
        """Answer a poll that has events or has reached its deadline. Otherwise it waits for a change of its keys."""
        prefixes, _, _, *options = request.fields[ARGS:]
        selection = Selection(prefixes, EventOptions(*options))
        events, after_revision, more, work = poll(
            self._watches.index, selection, after_revision, self._config.watch_frame_max_bytes
        )
        self._queue.spend(work, sum(map(event_bytes, events)))
        if events or more or now >= request.deadline:
            self._replica.answer(request, (events, after_revision, more))
            return
        self._replica.check(request)
        self._polls.wait(after_revision, request, selection.prefixes, self._revision)
        self.listen()
        self.wake(request.deadline)

    def _feed_polls(self, now: int) -> None:
        """Retry the polls whose keys have changed, and answer those that have reached their deadline."""
        seen = self._polls.seen
        self._retry_polls(self._polls.changed(self._replica.machine.history), seen)
        self._retry_polls(self._polls.late(now), self._polls.seen)

    def _retry_polls(self, polls: list[tuple[int, ClientRequest]], seen: int) -> None:
        """Queue polls that have no events up to the revision `seen`."""
        for after_revision, request in polls:
            self._queue.add(request, partial(self._try_poll, max(after_revision, seen)))

    # ---------------------------------------------------------------- sending

    def turn(self, now: int) -> None:
        """See Service: send new events as far as credit allows, answer polls, and send progress marks."""
        self._feed(now)
        self._answer_positions()
        if not self._open:
            # Timers of watches that have ended must not wake the process.
            self._check_at, self._unsent = NEVER, False
        self.listen(self.count > 0)
        self._replica.timers[self] = NEVER
        self.wake(0 if self._unsent else min(self._check_at, self._polls.deadline, self._report_at))
        if self._reporting:
            # In the next turn it is known whether the report was sent.
            self.wake(now + 1)

    def _feed(self, now: int) -> None:
        if self._replica.machine.users.changes != self._users_changes:
            self._check_rights()
        moved = self._revision != self._fed_revision
        self._fed_revision = self._revision
        if len(self._polls) and (moved or now >= self._polls.deadline):
            self._feed_polls(now)
        if self._ended or self._reporting:
            self._report_ended(now)
        if not self._open:
            return
        if moved or self._unsent:
            self._send_frames()
        if now >= self._check_at:
            self._check_watches(now)

    def _check_rights(self) -> None:
        """Users have changed: end the watches and polls that the rights of their users no longer cover."""
        self._users_changes = self._replica.machine.users.changes
        for key, watch in list(self._open.items()):
            try:
                self._replica.check(watch.request)
            except DanubeRaftError as error:
                self._replica.refuse(watch.request, error)
                self._drop(key)
        # This checks the permissions before a poll waits again.
        self._retry_polls(self._polls.take(lambda _: True), self._polls.seen)

    def _send_frames(self) -> None:
        config = self._config
        # The other half is for requests; see `reads.py`.
        collected = self._watches.collect(
            config.watch_frame_max_bytes, config.turn_reply_max_bytes // 2, config.turn_work_max // 2
        )
        revision = self._revision
        for keys, frame in collected.frames:
            for key in keys:
                self._replies.add_frame(*_own(key), revision, frame)
        for key in collected.compacted:
            self._replies.error(*_own(key), revision, compacted(self._replica.machine.history))
            self._drop(_own(key))
        for advanced in map(_own, self._watches.advanced):
            opened_at = self._replaying.get(advanced)
            if opened_at is not None and (self._watches.progress(advanced) or 0) >= opened_at:
                del self._replaying[advanced]
                self._mark(advanced, self._open[advanced])
        self._unsent = collected.more

    def _check_watches(self, now: int) -> None:
        """Send progress marks to watches that had no events for them, and end silent watches."""
        silent = now - self._config.watch_keep_alive_ms
        for key, watch in list(self._open.items()):
            if watch.active_at < silent:
                error = Timeout(
                    f"no credit or keep-alive for {self._config.watch_keep_alive_ms} ms: the watch is closed"
                )
                self._replies.error(*key, self._revision, error)
                self._drop(key)
            elif (self._watches.progress(key) or 0) > watch.marked:
                self._mark(key, watch)
        self._check_at = now + self._config.watch_progress_ms if self._open else NEVER

    def _mark(self, key: WatchKey, watch: _OpenWatch) -> None:
        watch.owed = not (self._replica.role.leader_id or watch.is_relayed)
        if not watch.owed:
            watch.marked = max(self._watches.progress(key) or 0, watch.marked)
            extra = (self._replica.machine.history.compaction_revision,) if watch.is_relayed else ()
            self._replies.add(*key, STATUS_OK, self._revision, (FRAME_PROGRESS, watch.marked, *extra))

    def report(self) -> dict[str, Any]:
        return {
            "watchers": self.count,
            "watches_opened": self._opened,
            "watches_ended": self._opened - len(self._open),
        }
