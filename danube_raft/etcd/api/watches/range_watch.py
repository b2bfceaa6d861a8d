"""One watch of an etcd client, on a key or a range of keys.

The node checks the permission for exactly that key or range, at the start and whenever users change. If the
connection to the node is lost or the node cannot serve, the watch restarts at the next revision, and the client notices
only a pause. The node gets its credit back when the client has read the events, which limits what a slow client holds
here. With many watches that is not enough, so beyond their connection's credit (`grpc/send_buffers.py`) they pause, and
restart in the same way.

If the node or the port has no room for a watch, a create request is rejected. A watch that the client already has is
retried instead, and so is one that it may be resuming on a new call, because the application would lose it for good.

Clients resume from the revision in a header. So the client has received all events up to the revision of each header
with events.

For this port, the node's first frame is always a progress mark with the store's revision, even without a leader. If the
watch starts in the past, another mark follows as soon as it has caught up with that revision.
"""

from __future__ import annotations

import asyncio
import math
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Hashable
from typing import Any, Final, Protocol

from danube_raft.errors import Compacted, Overloaded, Unauthenticated
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import INTERNAL_SUPERUSER, NODE_REQUEST_TIMEOUT_MS, READ_BARRIER
from danube_raft.etcd.api.records import (
    ACCESS_DENIED_CODES,
    LOGIN_ERRORS,
    NON_RETRYABLE_STATUSES,
    to_range_end,
    translate_error,
    truncate_range_bound,
)
from danube_raft.etcd.api.request_limits import GRPC_OVERHEAD_BYTES
from danube_raft.etcd.api.watches import encoding
from danube_raft.etcd.api.watches.large_revision import LargeRevision
from danube_raft.etcd.api.watches.starts import WatchStarts
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, GrpcCall, Rpc
from danube_raft.etcd.grpc.send_buffers import SendBuffers
from danube_raft.kv.events import event_revision
from danube_raft.node.handler import EXTRA_ATTEMPT
from danube_raft.wire.client import (
    REPLY_RESULT,
    REPLY_REVISION,
    REPLY_STATUS,
    EventsFrame,
    ProgressFrame,
    WireReply,
    read_error,
    read_watch_frame,
)
from danube_raft.wire.limits import MAX_INTEGER, MAX_KEY_BYTES, WATCH_CREDIT_BYTES
from danube_raft.wire.records import WireEvent
from danube_raft.wire.watch_operations import WATCH_MEMORY_FULL, WatchCancelOp, WatchCreditOp, WatchKeyOp, WatchRangeOp

RESTART_DELAY_S = 0.2
"""Pause before a watch restarts."""
CREDIT_RETURN_THRESHOLD_BYTES: Final = WATCH_CREDIT_BYTES // 4
NO_WATCH_ID: Final = -1
# The filters of a create request. As in etcd, other numbers are ignored.
FILTER_NO_PUT = 0
FILTER_NO_DELETE = 1


def rejection_fields(reason: str) -> dict[str, Any]:
    """The fields of the response that rejects a create request."""
    return {"watch_id": NO_WATCH_ID, "created": True, "canceled": True, "cancel_reason": reason}


def _translate_watch(request: Any) -> WatchKeyOp | WatchRangeOp:
    """The node's operation for a create request, without a start revision."""
    filters = request.filters[:]
    flags = {"prev": request.prev_kv, "puts": FILTER_NO_PUT not in filters, "deletes": FILTER_NO_DELETE not in filters}
    start = request.key or b"\0"
    end = request.range_end or start + b"\0"
    if end == start + b"\0" and len(start) <= MAX_KEY_BYTES:
        return WatchKeyOp(key=start, **flags)
    return WatchRangeOp(start=truncate_range_bound(start), end=to_range_end(end), **flags)


def _is_lack_of_memory(reply: WireReply) -> bool:
    return reply[REPLY_STATUS] == Overloaded.code and read_error(reply).details == WATCH_MEMORY_FULL


class WatchOwner(Protocol):
    """The Watch call that a watch belongs to. `WatchStream` implements and documents these members."""

    call: Rpc
    client: Client
    buffers: SendBuffers
    connection_id: int
    share_holder: Hashable
    is_closed: bool
    start_limiter: WatchStarts
    watches_by_id: dict[int, RangeWatch]
    compacted_ids: set[int]
    watches_awaiting_credit: set[RangeWatch]
    paused_watches: OrderedDict[RangeWatch, float]
    has_unread_responses: bool

    def send(self, revision: int | None = None, **fields: Any) -> None: ...
    def write(self, revision: int, *parts: bytes) -> None: ...
    def send_queued_responses(self) -> None: ...
    def remove(self, watch: RangeWatch) -> None: ...
    def keep_only_id(self, watch: RangeWatch) -> None: ...
    def close_to_force_login(self, text: str) -> None: ...
    def must_pause(self, event_bytes: float) -> bool: ...
    def add_paused_watch(self, watch: RangeWatch, event_bytes: float) -> None: ...
    def restart_paused_watch(self) -> None: ...


class RangeWatch:
    """Turns the frames of a watch at the node into responses."""

    def __init__(self, stream: WatchOwner, watch_id: int, request: Any, may_be_resumed: bool) -> None:
        self.id = watch_id
        self.encoded_id = encoding.encode_watch_id(watch_id)
        self.link = stream.client.link
        self.user = stream.client.user
        """The user for which it was last started. The node identifies a watch by its user and its id."""
        self.node_watch_id = 0
        """Its id at the node; 0: the node has no such watch now."""
        self.is_starting = False
        """Whether its start is queued or in flight."""
        self.was_create_response_sent = False
        """Whether the response to its create request was sent."""
        self.is_idle = True
        """Whether it has sent no events in this interval of the progress notifications."""

        self.start_revision: int = request.start_revision
        self.min_progress_revision: int = request.start_revision
        """No progress response may be below this revision, because the client would resume too early."""
        self.resume_revision: int = request.start_revision
        """Where the Go client would resume. 0: at the revision of `created`, whose events precede the watch."""

        self._stream = stream
        self._may_be_resumed = may_be_resumed
        # The request is not kept, because its keys may have megabytes.
        self._allows_fragments = request.fragment
        self._operation = _translate_watch(request)
        self._next_revision = min(request.start_revision, MAX_INTEGER)
        """The first revision that has not arrived completely; 0: the node chooses it. No store exceeds MAX_INTEGER."""
        self._paused_revision = -1
        """The first revision that the last pause has dropped."""
        self._store_revision_at_open = 0
        """The store's revision in the first frame; 0: that frame has not arrived."""
        self._oldest_revision = 0
        """The oldest revision that the store had when the watch was opened. As in etcd, its events have no previous
        records, because those count as compacted. Kubernetes depends on that."""
        self._is_replaying = False
        """Whether events up to `_store_revision_at_open` may still arrive."""

        self._is_closed = False
        self._has_passed_read_barrier = False
        """Whether the node has passed a barrier since the create request, so that a denial is final."""

        self._frames_awaiting_create_response: list[WireReply] = []
        """Frames that wait for `created`. The credit limits them."""
        self._unsent_events: list[WireEvent] = []
        """Events that have arrived and were not sent yet."""
        self._shared_frame: encoding.SharedEvents | None = None
        """The last frame of an incomplete revision, which other watches can share while a watch refers to it."""
        self._large_revision: LargeRevision | None = None
        self._pending_window_update_bytes = 0
        """Credit that has not been returned to the node yet."""
        self._retry_timer: asyncio.TimerHandle | None = None

    # ---------------------------------------------------------------- requests to the node

    def start(self) -> None:
        """Queue the start or restart of the watch at the node."""
        if self._stream.is_closed:
            return
        is_admitted = self.was_create_response_sent or not self._may_be_resumed
        if not (is_admitted or self._stream.start_limiter.shares.can_add_watch(self._stream.share_holder)):
            self._restart_later()
            return
        self.is_starting = True
        self._stream.start_limiter.add(self._stream, self)

    def _release_start_limiter_slot(self) -> None:
        self.is_starting = False
        self._stream.start_limiter.finish(self._stream, self)

    def send_start(self) -> None:
        """See Startable."""
        client = self._stream.client
        operation = self._operation
        if self._next_revision:
            operation = operation._replace(from_revision=self._next_revision)
        self._pending_window_update_bytes = 0
        self._store_revision_at_open = 0
        self.user = client.user_for_watch(is_resumed=self.was_create_response_sent)
        if self._has_passed_read_barrier and not self.was_create_response_sent:
            self.user = EXTRA_ATTEMPT + self.user
        name = operation.declaration.name
        self.node_watch_id = self.link.watch(self.user, name, operation, self._receive, self._stream.connection_id)

    def _restart_after_read_barrier(self) -> None:
        """Restart once the node has caught up, because it may not have applied a new token or permission."""

        def on_barrier(reply: WireReply) -> None:
            if reply[REPLY_STATUS]:
                self._restart_later()
            elif not self._is_closed:
                self._has_passed_read_barrier = True
                self.start()

        read = READ_BARRIER.operation
        consistency = READ_BARRIER.consistency
        self.link.request(
            INTERNAL_SUPERUSER, read.declaration.name, read, on_barrier, consistency, NODE_REQUEST_TIMEOUT_MS
        )

    def close(self) -> None:
        """Close the watch at the node."""
        self._is_closed = True
        if self._retry_timer is not None:
            self._retry_timer.cancel()
        self._send_one_way(WatchCancelOp(watch=self.node_watch_id))
        self._unregister()
        self._release_start_limiter_slot()

    def _unregister(self) -> None:
        self.link.remove_watch(self.node_watch_id)
        self.node_watch_id = 0

    def send_flow_control_credit(self) -> None:
        """Return credit after the client has read all events. It is batched, because a request per frame would cost as
        much as the frame."""
        if self._pending_window_update_bytes >= CREDIT_RETURN_THRESHOLD_BYTES:
            credit_bytes = self._pending_window_update_bytes
            self._pending_window_update_bytes = 0
            self._send_one_way(WatchCreditOp(watch=self.node_watch_id, credit_bytes=credit_bytes))

    def _send_one_way(self, operation: WatchCancelOp | WatchCreditOp) -> None:
        if self.node_watch_id:
            self.link.send_one_way(self.user, operation.declaration.name, *operation)

    # ---------------------------------------------------------------- the response to the create request

    @property
    def can_send_create_response(self) -> bool:
        """Whether the response to the create request is known."""
        return bool(self._frames_awaiting_create_response) or self._is_closed

    def send_create_response(self) -> None:
        """Send the response to the create request, then the frames that have waited for it."""
        buffered_frames = self._frames_awaiting_create_response
        self._frames_awaiting_create_response = []
        self.was_create_response_sent = True
        if self._is_closed:
            self._stream.send(watch_id=self.id, created=True)
            return

        first_frame = buffered_frames[0]
        if first_frame[REPLY_STATUS]:
            reason = TOO_MANY_REQUESTS if _is_lack_of_memory(first_frame) else self._cancel_reason(first_frame)
            if reason:
                self._stream.remove(self)
                self._stream.send(**rejection_fields(reason))
                return

        self._stream.write(first_frame[REPLY_REVISION], self.encoded_id, encoding.CREATED_RESPONSE)
        for reply in buffered_frames:
            if not (self._is_closed or self in self._stream.paused_watches):
                self._process_frame(reply)

    # ---------------------------------------------------------------- frames of the node

    def _receive(self, reply: WireReply) -> None:
        if self.is_starting:
            self._release_start_limiter_slot()
            self._stream.restart_paused_watch()
        if self._stream.is_closed:
            return
        if reply[REPLY_STATUS]:
            self._unregister()
            if self._needs_new_login(reply):
                self._stream.close_to_force_login(translate_error(reply).text)
                return

        if self.was_create_response_sent:
            self._process_frame(reply)
            return

        is_first_frame = not self._frames_awaiting_create_response
        if is_first_frame and reply[REPLY_STATUS]:
            if reply[REPLY_STATUS] in ACCESS_DENIED_CODES and not self._has_passed_read_barrier:
                self._restart_after_read_barrier()
                return
            if _is_lack_of_memory(reply) and not self._may_be_resumed:
                self._stream.start_limiter.shares.record_rejection(self._stream.share_holder)
            elif reply[REPLY_STATUS] != Compacted.code and not self._cancel_reason(reply):
                self._restart_later()
                return

        self._frames_awaiting_create_response.append(reply)
        self._stream.send_queued_responses()

    def _needs_new_login(self, reply: WireReply) -> bool:
        """Whether the credentials of the call were valid, and no longer are.

        An expired token fails only new watches. As in etcd, such a watch is rejected and the others continue. The Go
        client would resume a failed stream, but each watch at its last event, which may be compacted.
        """
        return (
            reply[REPLY_STATUS] == Unauthenticated.code
            and self.was_create_response_sent
            and translate_error(reply).details in LOGIN_ERRORS
        )

    def _process_frame(self, reply: WireReply) -> None:
        frame = None if reply[REPLY_STATUS] else read_watch_frame(reply[REPLY_RESULT:])
        events = self._unsent_events or (frame.events if isinstance(frame, EventsFrame) else ())
        stream = self._stream
        if events and (stream.has_unread_responses or stream.buffers.is_full):
            # The size matters only in a full share, and takes a pass over the events.
            event_bytes = self._measure_events(frame) if stream.buffers.is_full else 0
            if stream.must_pause(event_bytes):
                self._pause(event_revision(events[0]), event_bytes)
                return

        if isinstance(frame, EventsFrame):
            self._on_events(frame)
        elif frame is None:
            self._cancel_or_restart(reply)
        else:
            self._on_progress_frame(frame, reply[REPLY_REVISION])

    def _measure_events(self, frame: object) -> float:
        """The size of what a frame lets this watch send. A revision that spans frames may have any size."""
        if self._large_revision is not None:
            return math.inf
        new_events = frame.events if isinstance(frame, EventsFrame) else ()
        return encoding.max_flow_control_bytes([*self._unsent_events, *new_events])

    def _pause(self, first_unsent_revision: int, event_bytes: float) -> None:
        """Close the watch at the node until the call restarts it."""
        self._next_revision = first_unsent_revision
        self._paused_revision = first_unsent_revision
        self._drop_unsent_events()
        self._send_one_way(WatchCancelOp(watch=self.node_watch_id))
        self._unregister()
        self._stream.add_paused_watch(self, event_bytes)

    def _drop_unsent_events(self) -> None:
        self._unsent_events = []
        self._shared_frame = None
        self._large_revision = None

    def _on_progress_frame(self, progress_frame: ProgressFrame, store_revision: int) -> None:
        revision = progress_frame.revision
        compaction_revision = progress_frame.compaction_revision
        if not self._store_revision_at_open:
            self._store_revision_at_open = store_revision
            self._oldest_revision = compaction_revision + 1 if compaction_revision < store_revision else 0
        self._is_replaying = revision < self._store_revision_at_open
        self._next_revision = max(self._next_revision, revision + 1)
        self._send_events(revision)

    def _on_events(self, frame: EventsFrame) -> None:
        # The node has charged at most this much. If less were returned, the watch would eventually stall.
        self._pending_window_update_bytes += encoding.max_flow_control_bytes(frame.events)
        # etcd sends past events with the store's revision. So each frame of a replay waits for the next frame or for
        # the mark.
        if self._is_replaying:
            self._send_events(self._next_revision - 1)

        if self._unsent_events and not self._serialize_unsent_events().can_be_sent():
            self._cancel_for_lack_of_memory()
            return

        self._shared_frame = encoding.share_events(frame.events) if frame.has_more else None
        self._unsent_events += self._shared_frame or frame.events
        self._next_revision = frame.revision if frame.has_more else frame.revision + 1
        if not self._is_replaying:
            self._send_events(self._next_revision - 1)

        if self._stream.has_unread_responses:
            self._stream.watches_awaiting_credit.add(self)
        else:
            self.send_flow_control_credit()

    def _serialize_unsent_events(self) -> LargeRevision:
        """Move the unsent events, which all have the incomplete revision, to `_large_revision`."""
        events = self._unsent_events
        self._unsent_events = []
        if self._large_revision is None:
            is_json = not isinstance(self._stream.call, GrpcCall)
            self._large_revision = LargeRevision(self._stream.client.link, is_json, self._allows_fragments)
        oldest_revision = self._oldest_revision if self._oldest_revision == self._next_revision else 0
        self._large_revision.add(encoding.encode_events(events, oldest_revision), len(events))
        return self._large_revision

    def _cancel_for_lack_of_memory(self) -> None:
        """Report the incomplete revision as compacted, after which clients read their keys again."""
        self._shared_frame = None
        self._large_revision = None
        self.close()
        reason = f"this node lacks the memory to send the events of revision {self._next_revision}"
        self._stream.send(
            0, watch_id=self.id, canceled=True, compact_revision=self._next_revision + 1, cancel_reason=reason
        )

    def can_report_progress(self, revision: int) -> bool:
        """Whether a progress response may name this revision, up to which the node has sent all events."""
        if self._unsent_events and event_revision(self._unsent_events[0]) <= revision:
            return False
        if self.resume_revision <= self._paused_revision <= revision:
            return False
        return self.was_create_response_sent and self.min_progress_revision <= revision

    def _send_events(self, revision: int) -> None:
        """Send the events up to this revision, which must be complete."""
        events = self._unsent_events
        self._unsent_events = []
        if events and event_revision(events[-1]) > revision:
            sendable_event_count = bisect_right(events, revision, key=event_revision)
            self._unsent_events = events[sendable_event_count:]
            events = events[:sendable_event_count]
        if not events:
            return

        self.min_progress_revision = revision
        self.is_idle = False
        self.resume_revision = event_revision(events[-1]) + 1

        # Watches that were opened at different times share their events, unless these include the oldest revision.
        oldest_revision = self._oldest_revision if self._oldest_revision >= event_revision(events[0]) else 0
        large_revision = self._large_revision
        self._large_revision = None
        earlier_parts = large_revision.parts if large_revision else ()
        encoded_events = encoding.encode_events(events, oldest_revision, earlier_parts)

        # As in etcd, a fragment with several events is smaller than this.
        max_bytes = self.link.config.max_request_bytes + GRPC_OVERHEAD_BYTES
        needs_fragments = self._allows_fragments and len(encoded_events) > max_bytes - encoding.ENVELOPE_OVERHEAD_BYTES
        parts = encoding.split_into_fragments(encoded_events, max_bytes) if needs_fragments else (encoded_events,)
        for part in parts:
            self._stream.write(revision, self.encoded_id, part)

    def _cancel_or_restart(self, reply: WireReply) -> None:
        """Cancel the watch, or restart it if a retry may succeed."""
        self._send_events(self._next_revision - 1)
        self._drop_unsent_events()
        if reply[REPLY_STATUS] == Compacted.code:
            # etcd's header has no revision here.
            oldest_revision = translate_error(reply).details + 1
            self._stream.keep_only_id(self)
            self._stream.send(0, watch_id=self.id, canceled=True, compact_revision=oldest_revision)
        elif reason := self._cancel_reason(reply):
            self._stream.remove(self)
            self._stream.send(watch_id=self.id, canceled=True, cancel_reason=reason)
        else:
            self._restart_later()

    def _restart_later(self) -> None:
        if not self._is_closed:
            self._retry_timer = asyncio.get_running_loop().call_later(RESTART_DELAY_S, self.start)

    def _cancel_reason(self, reply: WireReply) -> str:
        """The text for the client if this error of the node is permanent, otherwise an empty string."""
        error = self._stream.client.translate_error(reply)
        if error.code in ACCESS_DENIED_CODES:
            # Clients compare this with the text of the gRPC error in Go.
            return f"rpc error: code = {error.status.name.title().replace('_', '')} desc = {error.text}"
        return error.text if error.status in NON_RETRYABLE_STATUSES else ""
