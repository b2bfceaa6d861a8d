"""One watch of an etcd client, on a key or a range of keys.

The node checks the permission for exactly that key or range, at the start and whenever users change. If the
connection to the node is lost or the node cannot serve, the watch restarts at the next revision, and the client notices
only a pause. The node gets its credit back when the client has read the events, so a slow client fills no memory here.

Clients resume from the revision in a header. So the client has received all events up to the revision of each header
with events.

For this port, the node's first frame is always a progress mark with the store's revision, even without a leader. If the
watch starts in the past, another mark follows as soon as it has caught up with that revision.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from typing import Any, Final, Protocol

from danube_raft.errors import Compacted, Unauthenticated
from danube_raft.kv.events import event_revision
from danube_raft.node.etcd.records import (
    DENIAL_CODES,
    FINAL_STATUSES,
    LOGIN_ERRORS,
    to_range_end,
    translate_error,
    truncate_bound,
)
from danube_raft.node.etcd.service import BARRIER, NODE_USER, TIMEOUT_MS, Client
from danube_raft.node.etcd.watches import encoding
from danube_raft.node.etcd.watches.starts import WatchStarts
from danube_raft.wire.client import (
    R_RESULT,
    R_REVISION,
    R_STATUS,
    EventsFrame,
    ProgressFrame,
    WireReply,
    read_frame,
)
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES, WATCH_CREDIT_BYTES
from danube_raft.wire.records import WireEvent
from danube_raft.wire.watch_operations import WatchCancelOp, WatchCreditOp, WatchKeyOp, WatchRangeOp

RETRY_S = 0.2
"""Pause before a watch restarts."""
FRAGMENT_BYTES: Final = 2 << 20
"""A fragment with several events is smaller than this, as in etcd with its default limit for requests."""
CREDIT_BYTES: Final = WATCH_CREDIT_BYTES // 4
NO_WATCH: Final = -1
NO_PUT, NO_DELETE = 0, 1
"""The filters. As in etcd, other numbers are ignored."""


def rejection_fields(reason: str) -> dict[str, Any]:
    """The fields of the response that rejects a create request."""
    return {"watch_id": NO_WATCH, "created": True, "canceled": True, "cancel_reason": reason}


def _translate_watch(request: Any) -> WatchKeyOp | WatchRangeOp:
    """The node's operation for a create request, without a start revision."""
    filters = request.filters[:]
    puts, deletes = NO_PUT not in filters, NO_DELETE not in filters
    start = request.key or b"\0"
    end = request.range_end or start + b"\0"
    if end == start + b"\0" and len(start) <= MAX_KEY_BYTES:
        return WatchKeyOp(key=start, prev=request.prev_kv, puts=puts, deletes=deletes)
    return WatchRangeOp(
        start=truncate_bound(start), end=to_range_end(end), prev=request.prev_kv, puts=puts, deletes=deletes
    )


class WatchOwner(Protocol):
    """The Watch call that a watch belongs to. `WatchStream` implements and documents these members."""

    client: Client
    starts: WatchStarts
    by_id: dict[int, RangeWatch]
    awaiting_credit: set[RangeWatch]
    has_unread_responses: bool
    was_accepted: bool

    def send(self, revision: int | None = None, **fields: Any) -> None: ...
    def write(self, revision: int, *parts: bytes) -> None: ...
    def respond(self) -> None: ...
    def remove(self, watch: RangeWatch) -> None: ...
    def close_for_login(self, text: str) -> None: ...


class RangeWatch:
    """Turns the frames of a watch at the node into responses."""

    def __init__(self, stream: WatchOwner, watch_id: int, request: Any) -> None:
        self.id = watch_id
        self.id_part = encoding.encode_watch_id(watch_id)
        self.link = stream.client.link
        """The connection that carries its frames."""
        self.node_watch_id = 0
        """Its id at the node; 0: the node has no such watch now."""
        self.is_starting = False
        """Whether its start is queued or in flight."""
        self.is_created = False
        """Whether the response to its create request was sent."""
        self.is_idle = True
        """Whether it has sent no events in this interval of the progress notifications."""
        self.start_revision: int = request.start_revision
        self.min_progress_revision: int = request.start_revision
        """No progress response may be below this revision, because the client would resume too early."""
        self._stream = stream
        # The request is not kept, because its keys may have megabytes.
        self._is_fragmented = request.fragment
        self._operation = _translate_watch(request)
        self._next_revision = min(request.start_revision, MAX_INTEGER)
        """The first revision that has not arrived completely; 0: the node chooses it. No store exceeds MAX_INTEGER."""
        self._opened_revision = 0
        """The store's revision in the first frame; 0: that frame has not arrived."""
        self._oldest_revision = 0
        """The oldest revision that the store had when the watch was opened. As in etcd, its events have no previous
        records, because those count as compacted. Kubernetes depends on that."""
        self._is_replaying = False
        """Whether events up to `_opened_revision` may still arrive."""
        self._is_closed = False
        self._has_caught_up = False
        """Whether the node has passed a barrier since the create request, so that a denial is final."""
        self._early_frames: list[WireReply] = []
        """Frames that wait for `created`. The credit limits them."""
        self._events: list[WireEvent] = []
        """Events that have arrived and were not sent yet."""
        self._unreturned_credit = 0
        """Credit that has not been returned to the node yet."""
        self._retry_timer: asyncio.TimerHandle | None = None

    # ---------------------------------------------------------------- requests to the node

    def start(self) -> None:
        """Queue the start or restart of the watch at the node."""
        self.is_starting = True
        self._stream.starts.add(self._stream, self)

    def _finish_start(self) -> None:
        self.is_starting = False
        self._stream.starts.finish(self._stream, self)

    def send_start(self) -> None:
        """See Startable."""
        client = self._stream.client
        operation = self._operation._replace(from_revision=self._next_revision or None)
        self._unreturned_credit = self._opened_revision = 0
        self.link = client.link.link_for_watch()
        self.node_watch_id = self.link.watch(client.user, operation.declaration.name, operation, self._receive)

    def _catch_up(self) -> None:
        """Restart once the node has caught up, because it may not have applied a new token or permission."""

        def on_barrier(reply: WireReply) -> None:
            if reply[R_STATUS]:
                self._restart_later()
            elif not self._is_closed:
                self._has_caught_up = True
                self.start()

        self._stream.client.link.request(
            NODE_USER,
            BARRIER.operation.declaration.name,
            BARRIER.operation,
            on_barrier,
            BARRIER.consistency,
            TIMEOUT_MS,
        )

    def close(self) -> None:
        """Close the watch at the node."""
        self._is_closed = True
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        self._send_one_way(WatchCancelOp(watch=self.node_watch_id))
        self._unregister()
        self._finish_start()

    def _unregister(self) -> None:
        self.link.remove_watch(self.node_watch_id)
        self.node_watch_id = 0

    def return_credit(self) -> None:
        """Return credit after the client has read all events. It is batched, because a request per frame would cost as
        much as the frame."""
        if self._unreturned_credit >= CREDIT_BYTES:
            credit, self._unreturned_credit = self._unreturned_credit, 0
            self._send_one_way(WatchCreditOp(watch=self.node_watch_id, credit_bytes=credit))

    def _send_one_way(self, operation: WatchCancelOp | WatchCreditOp) -> None:
        if self.node_watch_id:
            self.link.send_one_way(self._stream.client.user, operation.declaration.name, *operation)

    # ---------------------------------------------------------------- the response to the create request

    @property
    def can_confirm(self) -> bool:
        """Whether the response to the create request is known."""
        return bool(self._early_frames) or self._is_closed

    def confirm(self) -> None:
        """Send the response to the create request, then the frames that have waited for it."""
        early_frames, self._early_frames = self._early_frames, []
        self.is_created = True
        if self._is_closed:
            self._stream.send(watch_id=self.id, created=True)
            return
        first_frame = early_frames[0]
        if reason := self._cancel_reason(first_frame):
            self._stream.remove(self)
            self._stream.send(**rejection_fields(reason))
            return
        self._stream.was_accepted = True
        self._stream.write(first_frame[R_REVISION], self.id_part, encoding.CREATED_RESPONSE)
        for reply in early_frames:
            self._process(reply)

    # ---------------------------------------------------------------- frames of the node

    def _receive(self, reply: WireReply) -> None:
        if self.is_starting:
            self._finish_start()
        if reply[R_STATUS]:
            self._unregister()
            if self._needs_new_login(reply):
                self._stream.close_for_login(translate_error(reply).text)
                return
        if self.is_created:
            self._process(reply)
        elif reply[R_STATUS] in DENIAL_CODES and not self._early_frames and not self._has_caught_up:
            self._catch_up()
        elif not self._early_frames and reply[R_STATUS] not in (0, Compacted.code) and not self._cancel_reason(reply):
            self._restart_later()
        else:
            self._early_frames.append(reply)
            self._stream.respond()

    def _needs_new_login(self, reply: WireReply) -> bool:
        """Whether the credentials of the call were valid, and no longer are."""
        return (
            reply[R_STATUS] == Unauthenticated.code
            and self._stream.was_accepted
            and translate_error(reply).details in LOGIN_ERRORS
        )

    def _process(self, reply: WireReply) -> None:
        if reply[R_STATUS]:
            self._fail(reply)
        elif isinstance(frame := read_frame(reply[R_RESULT:]), EventsFrame):
            self._on_events(frame)
        else:
            self._on_progress_mark(frame, reply[R_REVISION])

    def _on_progress_mark(self, mark: ProgressFrame, store_revision: int) -> None:
        revision, compaction_revision = mark.revision, mark.compaction_revision
        if not self._opened_revision:
            self._opened_revision = store_revision
            self._oldest_revision = compaction_revision + 1 if compaction_revision < store_revision else 0
        self._is_replaying = revision < self._opened_revision
        self._next_revision = max(self._next_revision, revision + 1)
        self._send_events(revision)

    def _on_events(self, frame: EventsFrame) -> None:
        # The node has charged at most this much. If less were returned, the watch would eventually stall.
        self._unreturned_credit += encoding.charged_credit(frame.events)
        # etcd sends past events with the store's revision. So each frame of a replay waits for the next frame or for
        # the mark.
        if self._is_replaying:
            self._send_events(self._next_revision - 1)
        self._events += frame.events
        self._next_revision = frame.revision if frame.has_more else frame.revision + 1
        if not self._is_replaying:
            self._send_events(self._next_revision - 1)
        if self._stream.has_unread_responses:
            self._stream.awaiting_credit.add(self)
        else:
            self.return_credit()

    def can_report_progress(self, revision: int) -> bool:
        """Whether a progress response may name this revision, up to which the node has sent all events."""
        if self._events and event_revision(self._events[0]) <= revision:
            return False
        return self.is_created and self.min_progress_revision <= revision

    def _send_events(self, revision: int) -> None:
        """Send the events up to this revision, which must be complete."""
        events, self._events = self._events, []
        if events and event_revision(events[-1]) > revision:
            count = bisect_right(events, revision, key=event_revision)
            events, self._events = events[:count], events[count:]
        if not events:
            return
        self.min_progress_revision, self.is_idle = revision, False
        # Watches that were opened at different times share their events, unless these include the oldest revision.
        oldest_revision = self._oldest_revision if self._oldest_revision >= event_revision(events[0]) else 0
        encoded = encoding.encode_events(events, oldest_revision)
        is_split = self._is_fragmented and len(encoded) > FRAGMENT_BYTES - encoding.ENVELOPE_BYTES
        for part in encoding.split_into_fragments(events, oldest_revision, FRAGMENT_BYTES) if is_split else (encoded,):
            self._stream.write(revision, self.id_part, part)

    def _fail(self, reply: WireReply) -> None:
        """Cancel the watch, or restart it if a retry may succeed."""
        self._send_events(self._next_revision - 1)
        self._events = []
        if reply[R_STATUS] == Compacted.code:
            # etcd's header has no revision here.
            oldest_revision = translate_error(reply).details + 1
            self._stream.send(0, watch_id=self.id, canceled=True, compact_revision=oldest_revision)
        elif reason := self._cancel_reason(reply):
            self._stream.remove(self)
            self._stream.send(watch_id=self.id, canceled=True, cancel_reason=reason)
        else:
            self._restart_later()

    def _restart_later(self) -> None:
        if not self._is_closed:
            self._retry_timer = asyncio.get_running_loop().call_later(RETRY_S, self.start)

    def _cancel_reason(self, reply: WireReply) -> str:
        """The text for the client if the node rejects the watch permanently, otherwise an empty string."""
        if not reply[R_STATUS]:
            return ""
        error = self._stream.client.translate_error(reply)
        if error.code in DENIAL_CODES:
            # Clients compare this with the text of the gRPC error in Go.
            return f"rpc error: code = {error.status.name.title().replace('_', '')} desc = {error.text}"
        return error.text if error.status in FINAL_STATUSES else ""
