"""Many calls in flight over shared connections. Nothing here blocks.

The multiplexer moves requests and replies between calls and links. Requests for one link leave together in one frame.
Replies arrive in any order and find their call by request ID. After a start, a reply, a timer or a lost connection,
`_advance_call` asks the call what to send next. The decisions are made elsewhere:

    call_states.py     the states of a call, and the events that each state allows; read this first
    call.py            whether, when and to which endpoint to send an attempt, a hedge or canaries
    call_timers.py     which calls are due
    bypass.py          which of an endpoint's two links a lease renewal uses; a *link name* identifies a link
    write_order.py     which writes must be sent on a link before another write
    write_routing.py   whether a write may leave the node that has the other writes

The owner opens the links and waits for them: the asynchronous store in its event loop (`aio/channel.py`), the
synchronous store with a poller (`sync/channel.py`). The owner calls `flush` and `receive` before `expire`, so that a
pause of the process is not mistaken for an unresponsive node. A thread that has a channel to itself runs a single call
without a multiplexer (`Channel.run`), so a rule for every request belongs in `Call`, and not here.

A call that is WAITING or has a queued request needs a timer, or it may never complete. So whatever changes
`Call.wake_at` or queues an attempt is followed by `_timers.schedule`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

from danube_raft.client.core.bypass import is_backlog
from danube_raft.client.core.call import KEY_CHANGED_MESSAGE, Attempt, Call
from danube_raft.client.core.call_states import (
    ATTEMPT_QUEUED,
    DONE,
    FINISH,
    FLUSH,
    HEDGE_QUEUED,
    PARK,
    PARKED,
    QUEUE_ATTEMPT,
    QUEUE_HEDGE,
    RESUME,
    START,
    WAITING,
    WITHDRAW,
)
from danube_raft.client.core.call_timers import CallTimers
from danube_raft.client.core.keyring import UNKNOWN_FAILURE, HandshakeFailure
from danube_raft.client.core.link import Link, now_ms
from danube_raft.client.core.pending_call import PendingCall, Requests
from danube_raft.client.core.write_order import WriteOrder
from danube_raft.client.core.write_routing import WriteRouter
from danube_raft.errors import DanubeRaftError, Rejected, Uncertain
from danube_raft.wire import codec
from danube_raft.wire.client import REPLY_REQUEST_ID, REPLY_STATUS, unpack_replies

MAX_FRAME_BYTES = 1 << 20
MAX_FRAME_REQUESTS = 1_000
"""Limits of one frame. Every node accepts as much (see the `GUARANTEED_` constants in `wire/limits.py`)."""
MAX_FRAMES_PER_RECEIVE = 64
"""Maximum number of frames per `receive`, so that other work is not starved."""


class Multiplexer:
    """Drives calls to their end.

    `ensure_link(link_name, min_active_at)` is called before anything is queued for a link. It opens or replaces the
    link if necessary (see `Attempt`), returns whether it did, and may raise Rejected.
    """

    def __init__(self, ensure_link: Callable[[str, float], bool]) -> None:
        self.pending_calls: dict[int, PendingCall] = {}
        """The calls that are neither NEW nor DONE, by ID. Their starting order keeps the simulator deterministic."""
        self._prompt_calls: dict[int, Call] = {}
        """Likewise, but without the calls that wait for a lock, of which thousands can stay in flight."""
        self._calls_by_request_id: dict[int, PendingCall] = {}
        self._last_call_id = 0

        self.queues: defaultdict[str, Requests] = defaultdict(dict)
        """By link name: the requests that wait to be sent. Only the methods of `PendingCall` change a queue."""
        self._unsent_canary_by_link: dict[str, tuple[Call, bytes]] = {}
        self._draining_links: set[str] = set()
        """The links with an old key (`keyring.py`). They send nothing, and are replaced after their last response."""
        self._ensure_link = ensure_link
        self._min_link_active_at = -math.inf
        """Like `Attempt.min_active_at`, but for all calls."""

        self._timers = CallTimers(self.pending_calls)
        self._write_order = WriteOrder()
        self._write_router = WriteRouter(self._write_order)

    # ---------------------------------------------------------------- the start and the end of a call

    def start(self, pending: PendingCall, now: float) -> None:
        """Queue the first attempt of a call. The call may also have to wait for an endpoint, or fail at once."""
        call = pending.call
        self._last_call_id += 1
        # The ID comes first, because `SharedChannel` starts a call again after an interrupt unless it has an ID.
        pending.call_id = self._last_call_id
        pending.transition(START)
        self.pending_calls[pending.call_id] = pending
        if not call.is_lock:
            self._prompt_calls[pending.call_id] = call

        if call.is_write:
            self._write_router.route_new_write(pending, now)
        self._advance_call(pending, now)
        if call.is_write and pending.state != DONE:
            # The size of a write is known only once it is encoded.
            self._write_order.add(pending)

    def _advance_call(self, pending: PendingCall, now: float) -> None:
        """Queue whatever a call has to send now and set its timer, or complete it with its error.

        The call must be WAITING or HEDGE_QUEUED.
        """
        call = pending.call
        is_movable = not pending.write_number or self._write_router.is_movable(pending, now)
        if now >= call.canary_at:
            self._queue_canaries(pending, call.next_canaries(now, is_movable), now)

        try:
            attempt = call.next_attempt(now, is_movable)
        except DanubeRaftError as error:
            self._write_router.record_failure(pending, now)
            self._complete_call(pending, error)
            return

        if attempt is not None:
            self._queue_attempt(pending, attempt, now)
            return
        if now >= call.hedge_at:
            hedge = call.start_hedge(now, is_movable)
            if hedge is not None:
                self._queue_hedge(pending, hedge, now)
        self._timers.schedule(pending, call.wake_at)

    def _complete_call(self, pending: PendingCall, error: DanubeRaftError | None) -> None:
        links_suspect_since = pending.call.links_suspect_since
        if links_suspect_since is not None and not self._may_have_waited_behind_others(pending):
            # A lease may expire before its links count as mute. So the links that have delivered nothing during this
            # call are replaced at their next use.
            self._min_link_active_at = links_suspect_since
        self.cancel(pending)
        pending.error = error
        pending.on_done(pending)

    def _may_have_waited_behind_others(self, pending: PendingCall) -> bool:
        """Whether a backlog or an older call can explain why a call has had no response."""
        oldest_call_id = next(iter(self.pending_calls), 0)
        return self._has_backlog() or oldest_call_id != pending.call_id

    def _has_backlog(self) -> bool:
        return is_backlog(len(self.pending_calls), self._write_order.total_bytes)

    def cancel(self, pending: PendingCall) -> None:
        """Forget a call, unless it is NEW or DONE.

        Its queued attempt or hedge is not sent, but its queued canaries are. Late replies are dropped.
        """
        if self.pending_calls.pop(pending.call_id, None) is None:
            return
        self._prompt_calls.pop(pending.call_id, None)
        pending.transition(FINISH)
        if pending.write_number:
            self._write_order.remove(pending)
        for request_id in pending.request_ids:
            del self._calls_by_request_id[request_id]

    def abort(self, message: str) -> None:
        """Fail all calls: as Uncertain if a write may be applied, otherwise as Rejected."""
        for pending in list(self.pending_calls.values()):
            self._complete_call(pending, pending.call.classify_local_error(Rejected(message)))

    # ---------------------------------------------------------------- queueing

    def _queue_attempt(self, pending: PendingCall, attempt: Attempt, now: float) -> None:
        if pending.state == HEDGE_QUEUED:
            pending.transition(WITHDRAW)
        try:
            link_name = self._select_link(pending, attempt, now)
        except Rejected as error:
            self._complete_call(pending, pending.call.classify_local_error(error))
            return

        self._register_request(pending, attempt.request_id)
        pending.link_name = link_name
        pending.enqueue(QUEUE_ATTEMPT, self.queues[link_name], attempt.body)
        self._timers.schedule(pending, attempt.connect_deadline)

    def _queue_hedge(self, pending: PendingCall, hedge: Attempt, now: float) -> None:
        with suppress(Rejected):  # the process cannot open another socket
            link_name = self._select_link(pending, hedge, now)
            self._register_request(pending, hedge.request_id)
            pending.enqueue(QUEUE_HEDGE, self.queues[link_name], hedge.body)

    def _queue_canaries(self, pending: PendingCall, body_by_link: dict[str, bytes], now: float) -> None:
        for link_name, body in body_by_link.items():
            with suppress(Rejected):  # the process cannot open another socket
                self._prepare_link(link_name, -math.inf, now)
                self._unsent_canary_by_link[link_name] = pending.call, body
        for request_id in pending.call.canary_reads:
            if request_id not in self._calls_by_request_id:
                self._register_request(pending, request_id)

    def _register_request(self, pending: PendingCall, request_id: int) -> None:
        """Pass the reply with this ID to a call, until the call is DONE."""
        self._calls_by_request_id[request_id] = pending
        pending.request_ids.append(request_id)

    # ---------------------------------------------------------------- opening links

    def _select_link(self, pending: PendingCall, attempt: Attempt, now: float) -> str:
        """Prepare the link for an attempt or hedge, and return its name. Raises Rejected."""
        min_active_at = attempt.min_active_at
        if min_active_at < self._min_link_active_at:  # noqa: PLR1730 -- `max` is slower, and every request comes here
            min_active_at = self._min_link_active_at

        if pending.bypass_policy is not None:
            bypass = pending.bypass_policy.take_bypass(attempt.endpoint, min_active_at, self._has_backlog(), now)
            if bypass is not None:
                with suppress(Rejected):  # the process cannot open another socket, but the first link may exist
                    self._prepare_link(bypass.link_name, bypass.min_active_at, now)
                    return bypass.link_name

        first_link_name = attempt.endpoint
        self._prepare_link(first_link_name, min_active_at, now)
        return first_link_name

    def _prepare_link(self, link_name: str, min_active_at: float, now: float) -> None:
        """Open or replace a link if necessary, which makes every attempt in flight on it due. Raises Rejected."""
        is_new_link = self._ensure_link(link_name, min_active_at)
        if not is_new_link:
            return

        # Whatever was sent under this name was sent on a connection that no longer exists.
        self._draining_links.discard(link_name)
        self._write_order.forget_link(link_name)
        for pending in self.pending_calls.values():
            if pending.link_name == link_name and pending.state != ATTEMPT_QUEUED:
                pending.call.on_link_replaced(now)
                self._timers.schedule(pending, pending.call.wake_at)

    # ---------------------------------------------------------------- sending

    def has_unsent(self, link_name: str) -> bool:
        """Whether `flush` has something to send on a link."""
        has_requests = link_name in self.queues and bool(self.queues[link_name])
        return (has_requests or link_name in self._unsent_canary_by_link) and link_name not in self._draining_links

    def flush(self, link: Link) -> None:
        """Send what is queued for a link, as far as the link accepts it."""
        if link.has_old_key:
            self._draining_links.add(link.name)
            return

        if link.name in self._unsent_canary_by_link and link.is_connected:
            call, body = self._unsent_canary_by_link.pop(link.name)
            link.send(body)
            self._expect_response(link, call, now_ms())

        queue = self.queues.get(link.name)
        while queue and link.is_connected:
            first_pending = next(iter(queue))
            if first_pending.write_number:
                predecessors = self._write_order.list_unsent_predecessors(link.name, first_pending)
                if predecessors and not self._send_ordering_hedges(link, predecessors):
                    return
            frame = self._select_frame(link.name, queue)
            unsendable_writes = [pending for pending in frame if not pending.call.try_bind_key(link)]
            if unsendable_writes:
                self._drop_queued_write(unsendable_writes[0])
                continue
            if not link.send(b"".join(frame.values())):
                return
            self._on_frame_sent(link, frame)

    def _drop_queued_write(self, pending: PendingCall) -> None:
        """Give up an attempt or hedge whose link has another access key than the write's unsettled attempts."""
        if pending.state == HEDGE_QUEUED:
            pending.transition(WITHDRAW)
        else:
            self._complete_call(pending, Uncertain(KEY_CHANGED_MESSAGE))

    def _send_ordering_hedges(self, link: Link, writes: list[PendingCall]) -> bool:
        """Send a hedge of each write, whatever its state, ahead of the queue. Returns False if the link is full."""
        now = now_ms()
        for write in writes:
            hedge = write.call.start_ordering_hedge(link.endpoint, now)
            if hedge is not None and write.state == HEDGE_QUEUED:
                # A call remembers only its last hedge.
                write.transition(WITHDRAW)
            if hedge is not None and write.call.try_bind_key(link):
                if not link.send(hedge.body):
                    return False
                write.call.on_hedge_sent(now)
                self._register_request(write, hedge.request_id)
            # A write that cannot be hedged is overtaken.
            self._write_order.record_sent(link.name, [write])
        return True

    def _select_frame(self, link_name: str, queue: Requests) -> Requests:
        """Return the requests at the front of a queue that may leave together: at least one."""
        frame: Requests = {}
        frame_bytes = 0
        for pending in self._write_order.iterate_sendable(link_name, queue):
            body = queue[pending]
            frame_bytes += len(body)
            if frame and (frame_bytes > MAX_FRAME_BYTES or len(frame) == MAX_FRAME_REQUESTS):
                break
            frame[pending] = body
        return frame

    def _on_frame_sent(self, link: Link, frame: Requests) -> None:
        """Move the calls of a frame from the queue to waiting for their replies."""
        self._write_order.record_sent(link.name, frame)
        now = now_ms()
        # The node responds to no request of a frame before it has received the last.
        self._expect_response(link, next(reversed(frame)).call, now)
        for pending in frame:
            is_hedge = pending.state == HEDGE_QUEUED
            pending.transition(FLUSH)
            if is_hedge:
                pending.call.on_hedge_sent(now)
            else:
                pending.call.on_sent(now, link)
            self._timers.schedule(pending, pending.call.wake_at)

    def _expect_response(self, link: Link, call: Call, now: float) -> None:
        """Record that a call has sent something on a link."""
        due_at = call.response_due_at(now)
        if due_at >= link.response_due_at:
            return
        # On a narrow link, the response waits behind the large request or response of an older call.
        oldest_call = next(iter(self._prompt_calls.values()), call)
        if oldest_call is not call:
            due_at = max(due_at, oldest_call.response_due_at(now))
        link.expect_response(due_at)

    # ---------------------------------------------------------------- replies

    def receive(self, link: Link) -> bool:
        """Process the replies that have arrived on a link. Returns whether none is left. May close the link."""
        for _ in range(MAX_FRAMES_PER_RECEIVE):
            body = link.receive()
            if body is None:
                if link.name in self._draining_links:
                    self._replace_if_drained(link)
                return True
            link.record_response(now_ms())
            try:
                self._deliver_replies(body, link.active_at)
            except codec.Malformed:
                # No node is at this endpoint. The attempts time out, and the next endpoint gets them.
                continue
        return False

    def _replace_if_drained(self, link: Link) -> None:
        """Replace a link once that loses no response. A write would be uncertain without it, but a lock is retried."""
        if not link.is_lost and not any(call.is_in_flight_on(link) for call in self._prompt_calls.values()):
            with suppress(Rejected):  # the process cannot open another socket
                self._prepare_link(link.name, math.inf, now_ms())

    def _deliver_replies(self, body: bytes, now: float) -> None:
        for reply in unpack_replies(body):
            pending = self._calls_by_request_id.get(reply[REPLY_REQUEST_ID])
            if pending is None:
                continue
            try:
                pending.call.receive(reply, now)
            except DanubeRaftError as error:
                self._complete_call(pending, error)
                continue

            if pending.call.result is not None:
                self._complete_call(pending, None)
            elif pending.state in (WAITING, HEDGE_QUEUED):
                if pending.write_number:
                    self._write_router.route_retry(pending, reply[REPLY_STATUS], now)
                self._advance_call(pending, now)

    # ---------------------------------------------------------------- lost connections

    def park(self, link_name: str) -> list[PendingCall]:
        """Suspend the calls whose last attempt was for a link that was refused or lost. Pass them to `resume`.

        The owner may diagnose the failure in the meantime. The calls on the endpoint's other link continue.
        """
        self._write_order.forget_link(link_name)
        parked_calls = []
        for pending in self.pending_calls.values():
            if pending.link_name == link_name and pending.state != PARKED:
                pending.transition(PARK)
                parked_calls.append(pending)
        return parked_calls

    def resume(self, parked_calls: list[PendingCall], failure: HandshakeFailure = UNKNOWN_FAILURE) -> None:
        """Start the next attempt of each parked call. `failure` is why the handshake failed, if it did."""
        now = now_ms()
        for pending in parked_calls:
            # A late reply or a cancellation may have ended the call in the meantime.
            if pending.call_id in self.pending_calls:
                pending.transition(RESUME)
                self._on_unreachable(pending, now, failure)

    def _on_unreachable(self, pending: PendingCall, now: float, failure: HandshakeFailure) -> None:
        if pending.bypass_policy is not None:
            pending.bypass_policy.record_failure(pending.link_name)
        try:
            pending.call.on_unreachable(pending.link_name, now, *failure)
        except DanubeRaftError as error:
            self._complete_call(pending, error)
        else:
            self._advance_call(pending, now)

    # ---------------------------------------------------------------- timers

    @property
    def wake_at(self) -> float:
        """When to call `expire`; infinite if there is no timer."""
        return self._timers.find_wake_time()

    def expire(self, now: float) -> None:
        """Retry or fail the calls that are due."""
        for pending in self._timers.pop_due_calls(now):
            if pending.state == ATTEMPT_QUEUED:
                # The attempt is still queued at its connect deadline.
                pending.transition(WITHDRAW)
                self._on_unreachable(pending, now, UNKNOWN_FAILURE)
            else:
                self._advance_call(pending, now)
