"""Delivers watch events as streamed frames to DEALER clients. REQ clients use `long_polls.py`.

A watch is identified by the connection and request ID that opened it. Its first frame is a progress mark, which
confirms the watch and identifies its first revision. Event frames follow as the client's credit allows, with periodic
progress marks. The client grants credit as it consumes events, which also serves as a keep-alive. The node closes a
watch with an error if it receives no credit for too long. Closing a connection closes its watches. Watches
of the node's own processes need no keep-alives, because a send on a Unix socket shows whether its peer is gone.

Each event-loop iteration sends a bounded number of bytes and scans a bounded number of past events. The remainder is
deferred to later iterations, and so is the remainder of a sweep over all watches. `watch_lanes.py` keeps that work from
delaying users with few watches, and `watch_memory.py` limits the number of watches.

A node without a leader can lag indefinitely, so it withholds progress marks until it has a leader. A client that
receives nothing fails over to another node. Exceptions are watches with the consistency level `stale`, and the etcd
port, because etcd serves watches without a leader. Its watches always get their marks, and one extra mark when they
catch up with the revision at which they were opened. These marks also carry the compaction revision. A node that is
blocked by its disk is known to lag, so it closes the watches whose marks it would withhold.

If a connection's send queue is full, a frame is dropped, which leaves a gap in a watch. The node then closes all
watches of that connection, and retries the error until it is sent. The client resumes from its cursor and receives the
missed events from the history.

`kv/watches.py` selects the events for each watch. This module only sends them.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import cast

from danube_raft.config import NEVER
from danube_raft.errors import DanubeRaftError, InvalidArgument, Overloaded, Timeout
from danube_raft.kv.event_index import EventIndex
from danube_raft.kv.events import EventOptions, check_events_retained, compacted_error
from danube_raft.kv.watches import MIN_FRAME_COST_BYTES
from danube_raft.node.condition import Ability
from danube_raft.node.handler import INTERNAL_IDENTITY_PREFIX, Envelope
from danube_raft.node.kv_server.clients.access import Access
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.clients.usage import RequestOrigin
from danube_raft.node.kv_server.data.watch_lanes import (
    EVENT_COST_BYTES,
    LARGE_FRAME_DIVISOR,
    WINDOW_TIMEOUT_MS,
    Lane,
    Lanes,
)
from danube_raft.node.kv_server.data.watch_memory import WatchMemory, estimate_watch_bytes
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.system.host import UNIX_PEER, Host
from danube_raft.wire.client import CONSISTENCY, FRAME_PROGRESS, REQUEST_ID, STALE, STATUS_OK, ProgressFrame
from danube_raft.wire.declarations import EmptyResult, Operation
from danube_raft.wire.permissions import shared_prefix
from danube_raft.wire.status import KvStatus
from danube_raft.wire.watch_operations import (
    WINDOW_MARKER_ID,
    OpenWatchOp,
    Prefixes,
    WatchCancelOp,
    WatchCreditOp,
    WatchKeyOp,
    WatchPollOp,
    WatchPositionsOp,
    WatchPositionsResult,
    WatchProgressOp,
    WatchRangeOp,
)

OVERFLOW_ERROR_RETRY_MS = 100
LARGE_EVENT_TIMEOUT_MS = 2_000
"""How long other watches wait for the clients that are receiving a large event."""
MAX_VISITS_PER_ITERATION = 5_000
"""The watches of one lane that an iteration visits for a check of their permissions, or for progress marks."""
NO_REVISION = -1
"""A sentinel that is never a valid revision."""

WatchKey = tuple[Envelope, int]


def _as_watch_key(key: Hashable) -> WatchKey:
    """Restore the type of a watch key, which `Watches` treats as opaque."""
    return cast("WatchKey", key)


def _connection_id(key: WatchKey) -> bytes:
    """The identity of a watch's connection, which is the first frame of its envelope."""
    envelope, _ = key
    return envelope[0]


def select_events(op: OpenWatchOp | WatchPollOp) -> tuple[Prefixes, EventOptions]:
    """Return the prefixes and options that select the events of a watch or poll."""
    flags = op.prev, op.keys_only, op.puts, op.deletes, op.latest
    if isinstance(op, WatchKeyOp):
        return op.key, EventOptions(*flags, exact=True)
    if isinstance(op, WatchRangeOp):
        prefix = shared_prefix(op.start, op.end) if op.end is not None and op.start < op.end else ""
        return prefix, EventOptions(*flags, span=(op.start, op.end))
    return op.prefixes, EventOptions(*flags)


@dataclass(slots=True)
class _OpenWatch:
    request: ClientRequest
    lane: Lane
    size_bytes: int
    last_keep_alive_at: int
    last_progress_revision: int
    is_from_etcd_port: bool
    """Whether the etcd port opened the watch on behalf of one of its clients."""
    is_progress_notify_deferred: bool = False
    """Whether a progress mark is being withheld until there is a leader."""

    @property
    def needs_leader(self) -> bool:
        """Whether the client takes a progress mark as evidence that this node is current."""
        return not self.is_from_etcd_port and self.request.fields[CONSISTENCY] != STALE


class WatchService(Service):
    """All watches on the client port of a node."""

    def __init__(self, replica: Replica, access: Access, host: Host, memory: WatchMemory) -> None:
        self._replica = replica
        self._access = access
        self._host = host
        self._config = replica.config
        self._replies = replica.replies
        self.memory = memory
        self._lanes = Lanes(replica.machine.history, replica.config)
        self._used_lanes: list[Lane] = []
        """The lanes that have watches."""
        self._etcd_process_identity = b""
        self._swept_internal_identities: set[bytes] = set()
        self._open_watches: dict[WatchKey, _OpenWatch] = {}
        self._watch_keys_by_connection: dict[bytes, set[WatchKey]] = {}
        self._overflowed_watches: dict[WatchKey, None] = {}
        """Watches that were closed because their send queue was full, and whose clients may not be notified yet."""
        self._replaying_watches: dict[WatchKey, int] = {}
        """Relayed watches that have not caught up with the revision at which they were opened, with that revision."""
        self._watch_position_requests: list[ClientRequest] = []
        """Requests of this iteration. They are served after its frames, when most watches have caught up."""
        self._held_position_requests: list[ClientRequest] = []
        """Requests that wait for a lane with a window to send its backlog."""
        self._watches_notified_of_overflow: list[WatchKey] = []
        self._notify_overflow_at = NEVER
        self._opened_watch_count = 0
        self._delivered_revision = 0
        self._last_seen_users_change_count = 0
        """Value of `Users.change_count` when the permissions of all watches were last checked."""
        self._has_unsent_events = False
        """Whether a watch may have events to send even though the revision has not changed."""
        self._next_progress_check_at = NEVER
        self._expire_large_events_at = NEVER

    def discarding_state(self) -> None:
        for lane in self._lanes.all:
            lane.watches.detach()

    def state_replaced(self, now: int) -> None:  # noqa: ARG002
        """Resume every watch from its cursor in the new state. A watch that cannot resume fails."""
        self._lanes.attach(self._replica.machine.history)
        self._delivered_revision = NO_REVISION
        self._last_seen_users_change_count = NO_REVISION
        self._has_unsent_events = bool(self._open_watches)
        self.wake()

    def role_changed(self, now: int) -> None:  # noqa: ARG002
        """Send the withheld progress marks if there is a leader, or close watches if the node is blocked."""
        for key, watch in list(self._open_watches.items()):
            if watch.is_progress_notify_deferred or (watch.needs_leader and not self._replica.condition.can_read):
                self._send_progress_notification(key, watch)

    @property
    def _revision(self) -> int:
        return self._replica.machine.revision

    @property
    def count(self) -> int:
        """Number of open watches."""
        return len(self._open_watches)

    @property
    def index(self) -> EventIndex:
        """The index of past events, which polls share."""
        return self._lanes.all[0].watches.index

    def find_origin(self, envelope: Envelope, request_id: int) -> RequestOrigin | None:
        """Return the request that opened a watch, or None if there is no such watch."""
        watch = self._open_watches.get((envelope, request_id))
        return None if watch is None else watch.request.origin

    def requests(self) -> list[ClientRequest]:
        """Return the requests of all open watches."""
        return [watch.request for watch in self._open_watches.values()]

    # ---------------------------------------------------------------- requests

    def open_watch(self, request: ClientRequest, now: int) -> None:
        op = cast("OpenWatchOp", request.parse(Operation))
        self._access.check_token_of_new_watch(request)
        prefixes, event_options = select_events(op)
        from_revision = op.from_revision
        connection = request.envelope[0]
        key = (request.envelope, request.fields[REQUEST_ID])
        connection_watches = self._watch_keys_by_connection.get(connection, set())
        is_from_etcd_port = request.is_from_etcd_port

        if len(connection_watches) >= self._config.watches_per_connection_max:
            # The etcd port has its own limit. A client can forge the envelope, but not the Unix socket.
            is_exempt = is_from_etcd_port and self._host.peer_address(request.descriptor) == UNIX_PEER
            if not is_exempt:
                raise Overloaded(f"this connection has reached the limit of {len(connection_watches)} watches")

        user = request.user
        prefix_count = len(prefixes) if isinstance(prefixes, tuple) else 1
        size_bytes = estimate_watch_bytes(request, prefix_count, is_from_etcd_port)
        self.memory.check(user, size_bytes, now)
        if key in self._open_watches:
            raise InvalidArgument("a watch with this ID is already open")
        is_relayed = is_from_etcd_port and connection.startswith(INTERNAL_IDENTITY_PREFIX)
        if is_relayed:
            self._etcd_process_identity = connection
        history = self._replica.machine.history
        past_event_count = 0 if from_revision is None else len(history.events) - history.event_position(from_revision)
        lane = self._lanes.choose(user, is_relayed, past_event_count)

        initial_credit_bytes = min(op.credit_bytes, self._config.watch_credit_max_bytes)
        if from_revision is not None and not is_from_etcd_port:
            # Like etcd, the etcd port serves the events of its compaction revision without previous records.
            check_events_retained(history, event_options, from_revision - 1)
        first_revision = lane.watches.add(key, prefixes, from_revision, initial_credit_bytes, event_options)
        progress_revision = min(first_revision - 1, self._revision)
        watch = _OpenWatch(request, lane, size_bytes, now, progress_revision, is_from_etcd_port)
        self._open_watches[key] = watch
        self.memory.add(user, size_bytes)
        self._count_watch(watch, user, 1)

        if is_from_etcd_port and first_revision <= self._revision:
            self._replaying_watches[key] = self._revision
        self._watch_keys_by_connection.setdefault(connection, connection_watches).add(key)
        self._opened_watch_count += 1
        if not lane.watches.is_synced(key):
            self._has_unsent_events = True
            self.wake()

        self.subscribe_to_applied_entries()
        self._next_progress_check_at = min(self._next_progress_check_at, now + self._config.watch_progress_ms)
        self.wake(self._next_progress_check_at)
        self._send_progress_notification(key, watch)

    def _count_watch(self, watch: _OpenWatch, user: Hashable, change: int) -> None:
        if watch.is_from_etcd_port:
            self.memory.etcd_port_watch_count += change
        lane = watch.lane
        was_used = lane.count > 0
        self._lanes.count_watch(lane, user, change)
        if not (was_used and lane.count):
            self._used_lanes = [each for each in self._lanes.all if each.count]
            self._retry_position_requests()
            self.wake()

    def add_flow_control_credit(self, request: ClientRequest, now: int) -> None:
        op = request.parse(WatchCreditOp)
        key = (request.envelope, op.watch)
        watch = self._open_watches.get(key)
        if watch is not None:
            watch.last_keep_alive_at = now
            watch.lane.watches.add_credit(key, op.credit_bytes, self._config.watch_credit_max_bytes)
        elif op.watch == WINDOW_MARKER_ID and request.envelope == (self._etcd_process_identity,):
            self._lanes.all[op.credit_bytes % len(self._lanes.all)].record_returned_marker()
            self._retry_position_requests()
        else:
            return
        self._has_unsent_events = True
        self.wake()

    def cancel(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        self.drop_watch((request.envelope, request.parse(WatchCancelOp).watch))
        self._replica.respond(request, EmptyResult())

    def serve_progress_request(self, request: ClientRequest, now: int) -> None:
        op = request.parse(WatchProgressOp)
        key = (request.envelope, op.watch)
        watch = self._open_watches.get(key)
        if watch is None:
            raise InvalidArgument(f"there is no watch {op.watch} on this connection")
        watch.last_keep_alive_at = now
        self._send_progress_notification(key, watch)

    def queue_positions_request(self, request: ClientRequest, now: int) -> None:  # noqa: ARG002
        self._watch_position_requests.append(request)
        self.wake()

    def _respond_with_watch_revisions(self, now: int) -> None:
        requests = self._watch_position_requests
        self._watch_position_requests = []
        for request in requests:
            self._respond_or_hold(request, now)

    def _retry_position_requests(self) -> None:
        self._watch_position_requests += self._held_position_requests
        self._held_position_requests = []

    def _respond_or_hold(self, request: ClientRequest, now: int) -> None:
        """The etcd port ignores a progress request while a watch lags, so wait for what a window has held back."""
        may_wait = now < request.arrived_at + WINDOW_TIMEOUT_MS
        progress_revisions = []
        for watch_id in request.parse(WatchPositionsOp).watches:
            key = (request.envelope, watch_id)
            watch = self._open_watches.get(key)
            revision = None if watch is None else watch.lane.watches.progress_revision(key)
            if may_wait and watch is not None and watch.lane.is_held_back and revision != self._revision:
                self._held_position_requests.append(request)
                return
            progress_revisions.append(revision)
        self._replica.respond(request, WatchPositionsResult(progress_revisions))

    def drop_watch(self, key: WatchKey) -> None:
        """Close a watch, if it is open, without notifying its client."""
        if (watch := self._open_watches.pop(key, None)) is not None:
            user = watch.request.user
            watch.lane.watches.remove(key)
            self.memory.release(user, watch.size_bytes)
            self._count_watch(watch, user, -1)
            self._replaying_watches.pop(key, None)
            connection_watches = self._watch_keys_by_connection[_connection_id(key)]
            connection_watches.discard(key)
            if not connection_watches:
                del self._watch_keys_by_connection[_connection_id(key)]
            if not self._open_watches:
                self.wake()

    def connection_closed(self, identity: bytes) -> None:
        """Close the watches of a closed connection."""
        for key in list(self._watch_keys_by_connection.get(identity, ())):
            self.drop_watch(key)
        for key in [key for key in self._overflowed_watches if _connection_id(key) == identity]:
            del self._overflowed_watches[key]
        if not self._overflowed_watches:
            self._notify_overflow_at = NEVER

    def connection_full(self, identity: bytes, now: int) -> None:
        """Close a connection's watches after its send queue dropped a message, so that no frame follows the gap."""
        watch_keys = list(self._watch_keys_by_connection.get(identity, ()))
        watch_keys += [key for key in self._watches_notified_of_overflow if _connection_id(key) == identity]
        for key in watch_keys:
            self.drop_watch(key)
            self._overflowed_watches[key] = None
        if self._overflowed_watches:
            self._notify_overflow_at = min(self._notify_overflow_at, now + OVERFLOW_ERROR_RETRY_MS)
            self.wake(self._notify_overflow_at)

    def has_overflowed(self, envelope: Envelope, request_id: int) -> bool:
        """Whether this request is a watch that `connection_full` has closed."""
        return (envelope, request_id) in self._overflowed_watches

    def _send_overflow_errors(self, now: int) -> None:
        """Send the error for closed watches. Those of the last iteration were sent unless reported as dropped."""
        self._watches_notified_of_overflow = []
        if now >= self._notify_overflow_at:
            error = Overloaded(
                "the watch was closed because the connection's send queue is full; resume it from its cursor"
            )
            for key in self._overflowed_watches:
                self._replies.add_error(*key, self._revision, error)
            self._watches_notified_of_overflow = list(self._overflowed_watches)
            self._overflowed_watches = {}
            self._notify_overflow_at = NEVER

    # ---------------------------------------------------------------- sending

    def tick(self, now: int) -> None:
        """Send new events as credit allows, and send progress marks."""
        resume_at = self._deliver_events(now)
        self._respond_with_watch_revisions(now)

        if not self._open_watches:
            # Timers of closed watches must not wake the process.
            self._next_progress_check_at = NEVER
            self._has_unsent_events = False

        self.subscribe_to_applied_entries(self.count > 0)
        self._replica.timers[self] = NEVER
        if self._has_unsent_events:
            self.wake()
        else:
            self.wake(min(self._next_progress_check_at, self._notify_overflow_at, resume_at))
        self.wake(self._expire_large_events_at)
        if self._watches_notified_of_overflow:
            # The next iteration shows whether the errors were sent.
            self.wake(now + 1)

    def _deliver_events(self, now: int) -> int:
        """Serve each lane. Returns the time at which the next paused lane resumes."""
        if self._replica.machine.users.change_count != self._last_seen_users_change_count:
            self._last_seen_users_change_count = self._replica.machine.users.change_count
            for lane in self._used_lanes:
                lane.unchecked_keys = lane.watches.list_keys()
        has_new_revision = self._revision != self._delivered_revision
        self._delivered_revision = self._revision

        if self._overflowed_watches or self._watches_notified_of_overflow:
            self._send_overflow_errors(now)
        if now >= self._expire_large_events_at:
            self._expire_large_events_at = NEVER
            self._has_unsent_events = True
            for lane in self._used_lanes:
                lane.watches.expire_large_events()

        if now >= self._next_progress_check_at:
            self._start_sweep(now)

        may_have_events = has_new_revision or self._has_unsent_events
        self._has_unsent_events = False
        resume_at = NEVER
        for lane in self._used_lanes:
            if now < lane.paused_until:
                resume_at = min(resume_at, lane.paused_until)
                continue
            has_timed_out = lane.paused_until > 0
            if has_timed_out:
                lane.reset_window()

            sent_bytes = self._check_permissions(lane) if lane.unchecked_keys else 0
            if may_have_events or has_timed_out:
                sent_bytes += self._send_frames(lane, now)
            if lane.unswept_keys:
                sent_bytes += self._send_progress_and_close_idle(lane, now)

            if lane.has_window and lane.record_sent(sent_bytes, now):
                envelope = (self._etcd_process_identity,)
                self._replies.add(envelope, WINDOW_MARKER_ID, STATUS_OK, self._revision, (lane.number,))
            if lane.unchecked_keys or lane.unswept_keys or lane.paused_until:
                self._has_unsent_events = True
        return resume_at

    def _take_watches(self, keys: list[Hashable]) -> list[tuple[WatchKey, _OpenWatch]]:
        """Remove the keys for one iteration from the list, and return their watches if they are still open."""
        taken_keys = cast("list[WatchKey]", keys[:MAX_VISITS_PER_ITERATION])
        del keys[:MAX_VISITS_PER_ITERATION]
        return [(key, self._open_watches[key]) for key in taken_keys if key in self._open_watches]

    def _check_permissions(self, lane: Lane) -> int:
        """After a change to users, close the watches that are no longer permitted. Returns the cost of the errors."""
        closed_count = sum(not self._keep_if_permitted(key) for key, _ in self._take_watches(lane.unchecked_keys))
        return closed_count * MIN_FRAME_COST_BYTES

    def _keep_if_permitted(self, key: WatchKey) -> bool:
        """Close a watch that is no longer permitted. Returns whether it is open."""
        watch = self._open_watches.get(key)
        if watch is None:
            return False
        try:
            self._replica.authorize(watch.request)
        except DanubeRaftError as error:
            self._replica.reject(watch.request, error)
            self.drop_watch(key)
            return False
        return True

    def _send_frames(self, lane: Lane, now: int) -> int:
        """Send the events of a lane. Returns what they count in its window."""
        config = self._config
        watches = lane.watches
        # The other half is for requests; see `reads.py`.
        max_bytes = config.turn_reply_max_bytes // 2
        collected_frames = watches.collect(config.watch_frame_max_bytes, max_bytes, config.turn_work_max // 2)

        revision = self._revision
        sent_bytes = watches.packed_event_count * EVENT_COST_BYTES
        are_all_checked = not lane.unchecked_keys
        for keys, frame in collected_frames.frames:
            if lane.has_window:
                sent_bytes += len(keys) * max(len(frame) // LARGE_FRAME_DIVISOR, MIN_FRAME_COST_BYTES)
            for watch_key in cast("tuple[WatchKey, ...]", keys):
                if are_all_checked or self._keep_if_permitted(watch_key):
                    self._replies.add_frame(*watch_key, revision, frame)
        for key in collected_frames.compacted:
            self._replies.add_error(*_as_watch_key(key), revision, compacted_error(self._replica.machine.history))
            self.drop_watch(_as_watch_key(key))
            sent_bytes += MIN_FRAME_COST_BYTES

        for watch_key in map(_as_watch_key, watches.progressed_watch_ids):
            replay_end = self._replaying_watches.get(watch_key)
            if replay_end is not None and (watches.progress_revision(watch_key) or 0) >= replay_end:
                del self._replaying_watches[watch_key]
                self._send_progress_notification(watch_key, self._open_watches[watch_key])
                sent_bytes += MIN_FRAME_COST_BYTES

        lane.has_backlog = collected_frames.has_more
        if lane.has_backlog:
            self._has_unsent_events = True
        elif self._held_position_requests and lane.has_window:
            self._retry_position_requests()
        if watches.large_event_bytes_in_flight:
            self._expire_large_events_at = min(self._expire_large_events_at, now + LARGE_EVENT_TIMEOUT_MS)
        return sent_bytes

    def _start_sweep(self, now: int) -> None:
        """Schedule a visit to every watch. A lane first completes its previous sweep."""
        self._next_progress_check_at = now + self._config.watch_progress_ms
        self._swept_internal_identities = set()
        for lane in self._used_lanes:
            lane.unswept_keys = lane.unswept_keys or lane.watches.list_keys()

    def _send_progress_and_close_idle(self, lane: Lane, now: int) -> int:
        """Send progress marks to watches that have advanced, and close watches whose keep-alive has timed out.

        Returns what the marks count in the lane's window.
        """
        idle_cutoff = now - self._config.watch_keep_alive_ms
        sent_bytes = 0
        for key, watch in self._take_watches(lane.unswept_keys):
            identity = _connection_id(key)
            is_internal = identity.startswith(INTERNAL_IDENTITY_PREFIX)
            if is_internal and identity not in self._swept_internal_identities:
                self._swept_internal_identities.add(identity)
                self._send_progress_notification(key, watch)
            elif not is_internal and watch.last_keep_alive_at < idle_cutoff:
                error = Timeout(
                    f"the watch was closed because no credit or keep-alive arrived for "
                    f"{self._config.watch_keep_alive_ms} ms"
                )
                self._replies.add_error(*key, self._revision, error)
                self.drop_watch(key)
            elif (lane.watches.progress_revision(key) or 0) > watch.last_progress_revision:
                self._send_progress_notification(key, watch)
                sent_bytes += MIN_FRAME_COST_BYTES
        return sent_bytes

    def _send_progress_notification(self, key: WatchKey, watch: _OpenWatch) -> None:
        watch.is_progress_notify_deferred = not self._replica.leader_id and watch.needs_leader
        if not watch.is_progress_notify_deferred:
            progress_revision = watch.lane.watches.progress_revision(key) or 0
            watch.last_progress_revision = max(progress_revision, watch.last_progress_revision)
            frame = ProgressFrame(
                FRAME_PROGRESS, watch.last_progress_revision, self._replica.machine.history.compaction_revision
            )
            self._replies.add(*key, STATUS_OK, self._revision, frame if watch.is_from_etcd_port else frame[:-1])
        elif not self._replica.condition.can_read:
            self._replies.add_error(*key, self._revision, self._replica.condition.error(Ability.READ))
            self.drop_watch(key)

    def report(self) -> KvStatus:
        return {
            "watches_opened": self._opened_watch_count,
            "watches_ended": self._opened_watch_count - len(self._open_watches),
        }
