"""Many calls in flight over shared connections. Nothing here blocks.

Requests for one endpoint leave together in one frame. Replies arrive in any order and find their call by request id.
One heap holds the timers of all calls, so a request costs no timer of the event loop. `Call` still makes every decision
about retries and deadlines, and `write_order.py` keeps a write from overtaking an earlier one.

The owner opens the links and waits for them: the asynchronous store in its event loop (`aio/channel.py`), the
synchronous store with a poller (`sync/channel.py`). The owner calls `flush` and `receive` before `expire`, so that a
pause of the process is not mistaken for an unresponsive node. A thread that has a channel to itself runs a single call
without a multiplexer (`Channel.run`), so the rules of this file do not apply to that call.

An endpoint has up to two links. The first is named after the endpoint. The second, the *bypass*, has the prefix
`BYPASS_LINK_PREFIX`, and carries only canaries and some lease renewals. `Link.endpoint` is such a link name.

After a timer, an error or a lost connection, `_advance_call` asks the call what to do next. Between events, a call is
in one state:

    queued     its attempt is in `queues`, until `flush` sends it or its connect deadline passes
    waiting    for a reply or for the end of a backoff, until its timer is due; a hedge may be in `queues`
    parked     its connection was lost, and its timer is ignored until `resume` reports why
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from heapq import heappop, heappush
from typing import TypeAlias

from danube_raft.client.core.call import TIMEOUT_MS, Attempt, Call
from danube_raft.client.core.keyring import UNKNOWN_FAILURE, HandshakeFailure
from danube_raft.client.core.link import BYPASS_LINK_PREFIX, Link, now_ms
from danube_raft.client.core.retry_budget import REQUEST_OVERHEAD_BYTES
from danube_raft.client.core.retry_policy import BUSY_ERRORS
from danube_raft.client.core.write_order import WriteOrder
from danube_raft.errors import DanubeRaftError, Overloaded, Rejected
from danube_raft.wire import codec
from danube_raft.wire.client import REPLY_REQUEST_ID, REPLY_STATUS, unpack_replies

MAX_FRAME_BYTES = 1 << 20
MAX_FRAME_REQUESTS = 1_000
"""Limits of one frame. Every node accepts as much (see the `GUARANTEED_` constants in `wire/limits.py`)."""
MAX_FRAMES_PER_RECEIVE = 64
"""Maximum number of frames per `receive`, so that other work is not starved."""

MAX_LIGHT_CALLS = 16
MAX_LIGHT_WRITE_BYTES = 64 << 10
"""More calls or bytes in flight are a *backlog*, which lease renewals pass on a connection of their own."""
MAX_UNCOVERED_BYTES = 8 << 10
"""Writes of this total size may follow a hedge even in debt, or one large response would pin them to a slow node."""
_BUSY_STATUSES = [error.code for error in BUSY_ERRORS]

Requests: TypeAlias = "dict[PendingCall, bytes]"
"""The encoded attempt or hedge of each call, in sending order."""


class PendingCall:
    """One call in flight.

    `on_done` is called once, when the call has a result or `error` is set, unless the call is cancelled.
    """

    __slots__ = (
        "call",
        "call_id",
        "due_at",
        "endpoint",
        "error",
        "failed_links",
        "hedge_queue",
        "is_parked",
        "on_done",
        "queue",
        "request_ids",
        "timer_at",
        "write_number",
    )

    def __init__(self, call: Call, on_done: Callable[[PendingCall], object]) -> None:
        self.call = call
        self.on_done = on_done
        self.error: DanubeRaftError | None = None
        self.call_id = 0
        self.write_number = 0
        """The call's number in the `WriteOrder`, or 0 if it is no write."""
        self.request_ids: list[int] = []
        """The request ids of all attempts."""

        self.endpoint = ""
        """The name of the last attempt's link."""
        self.queue: Requests | None = None
        """The queue in which that attempt waits to be sent."""
        self.hedge_queue: Requests | None = None
        """The queue in which the hedge waits to be sent. A call is in at most one queue."""
        self.failed_links: tuple[str, ...] = ()
        """The second connections that have failed. The renewal's next attempt at such a node uses the first."""
        self.is_parked = False
        """Whether the connection was lost, and the owner has yet to report the cause."""

        self.due_at = math.inf
        """When the call needs attention if no reply arrives."""
        self.timer_at = math.inf
        """The time of its valid entry in the heap: timer ≤ due."""


class Multiplexer:
    """Drives calls to their end.

    `ensure_link(endpoint, min_active_at)` is called for each attempt. It opens a link if necessary (see `Attempt`),
    returns whether it did, and may raise Rejected.
    """

    def __init__(self, ensure_link: Callable[[str, float], bool]) -> None:
        self.pending_calls: dict[int, PendingCall] = {}
        """By number, in starting order. The simulator needs a deterministic order."""
        self._prompt_calls: dict[int, Call] = {}
        """Likewise, but without the calls that wait for a lock, of which thousands can stay in flight."""
        self._calls_by_request_id: dict[int, PendingCall] = {}
        self._last_call_id = 0
        self._timer_heap: list[tuple[float, int]] = []
        """A heap of (time, call ID). Obsolete entries stay until they reach the top."""

        self.queues: dict[str, Requests] = {}
        """By link name: the requests that wait to be sent."""
        self._unsent_canary_by_link: dict[str, tuple[Call, bytes]] = {}
        self._ensure_link = ensure_link
        self._min_link_active_at = -math.inf
        """Like `Attempt.min_active_at`, but for all calls."""

        self._write_order: WriteOrder[PendingCall] = WriteOrder()
        self._is_write_stuck = False
        """Whether a write has missed its deadline at a node that completes none, since the last write started."""

    # ---------------------------------------------------------------- the start and the end of a call

    def start(self, pending: PendingCall, now: float) -> None:
        """Queue the first attempt of a call."""
        call = pending.call
        self._last_call_id += 1
        pending.call_id = self._last_call_id
        self.pending_calls[pending.call_id] = pending
        if not call.is_lock:
            self._prompt_calls[pending.call_id] = call

        previous_write = self._write_order.newest if call.is_write else None
        if previous_write is not None and previous_write.call.endpoint != call.endpoint:
            self._follow_previous_write(pending, previous_write, now)
        self._advance_call(pending, now)

        if call.is_write and pending.error is None:
            self._is_write_stuck = False
            size_bytes = len(pending.queue[pending]) if pending.queue else 0
            pending.write_number = self._write_order.add(pending, size_bytes + REQUEST_OVERHEAD_BYTES)

    def _advance_call(self, pending: PendingCall, now: float) -> None:
        """Queue whatever a call has to send now and set its timer, or complete it with its error."""
        call = pending.call
        if pending.write_number:
            call.is_movable = self._is_movable(pending, now)
        if now >= call.canary_at:
            self._queue_canaries(pending, now)

        try:
            attempt = call.next_attempt(now)
        except DanubeRaftError as error:
            if call.is_stuck_write(now):
                self._is_write_stuck = True
            self._complete_call(pending, error)
            return

        if attempt is None:
            if now >= call.hedge_at:
                self._queue_hedge(pending, now)
            self._schedule_timer(pending, call.wake_at)
        else:
            self._queue_attempt(pending, attempt, now)

    def _complete_call(self, pending: PendingCall, error: DanubeRaftError | None) -> None:
        unanswered_since = pending.call.unanswered_since
        if unanswered_since is not None and not self._may_have_waited_behind_others(pending):
            # A lease may expire before its links count as mute. So the links that have delivered nothing during this
            # call are replaced at their next use.
            self._min_link_active_at = unanswered_since
        self.cancel(pending)
        pending.error = error
        pending.on_done(pending)

    def _may_have_waited_behind_others(self, pending: PendingCall) -> bool:
        """Whether a backlog or an older call can explain why a call has had no response."""
        oldest_call_id = next(iter(self.pending_calls), 0)
        return self._has_backlog() or oldest_call_id != pending.call_id

    def cancel(self, pending: PendingCall) -> None:
        """Forget a call, unless it has completed. A queued request is not sent, and a late reply is dropped."""
        if self.pending_calls.pop(pending.call_id, None) is None:
            return
        self._prompt_calls.pop(pending.call_id, None)
        self._dequeue(pending)
        if pending.write_number:
            self._write_order.remove(pending.write_number)
        for request_id in pending.request_ids:
            del self._calls_by_request_id[request_id]

    def abort(self, message: str) -> None:
        """Fail all calls: as Uncertain if a write may be applied, otherwise as Rejected."""
        for pending in list(self.pending_calls.values()):
            self._complete_call(pending, pending.call.classify_local_error(Rejected(message)))

    # ---------------------------------------------------------------- keeping the writes at one node

    def _is_movable(self, pending: PendingCall, now: float) -> bool:
        """Whether the budget covers the other unfinished writes, which would accompany a write to another node."""
        size_bytes = self._write_order.count_other_bytes(pending.write_number) if pending.call.is_write else 0
        return size_bytes <= MAX_UNCOVERED_BYTES or size_bytes <= pending.call.retry_budget.read_balance(now)

    def _follow_previous_write(self, pending: PendingCall, previous_write: PendingCall, now: float) -> None:
        """Direct a new write that would start at another node than the unfinished write before it."""
        # Overlapping writes would otherwise stay forever at a node that completes canaries but no writes.
        may_borrow = self._is_write_stuck and pending.call.retry_budget.read_balance(now) > 0
        is_movable = may_borrow or self._is_movable(pending, now)
        pending.call.follow_write(previous_write.call.endpoint, is_movable, now)

    def _keep_with_other_writes(self, pending: PendingCall, status: int, now: float) -> None:
        """Direct the retry of a write after a busy node's error. Elsewhere, it would add earlier writes to the load."""
        newest_write = self._write_order.newest
        if not self._is_movable(pending, now) and newest_write is not None:
            pending.call.follow_write(newest_write.endpoint, is_movable=False, now=now)
        elif status == Overloaded.code:
            pending.call.follow_write(self._write_order.oldest.call.endpoint, is_movable=False, now=now)

    # ---------------------------------------------------------------- queueing

    def _queue_attempt(self, pending: PendingCall, attempt: Attempt, now: float) -> None:
        if pending.hedge_queue is not None:
            self._dequeue(pending)
        try:
            pending.queue, pending.endpoint = self._enqueue(pending, attempt, now)
        except Rejected as error:
            self._complete_call(pending, pending.call.classify_local_error(error))
            return
        self._schedule_timer(pending, attempt.connect_deadline)

    def _queue_hedge(self, pending: PendingCall, now: float) -> None:
        if not pending.call.is_movable:
            pending.call.hedge_at = math.inf
            return
        hedge = pending.call.start_hedge(now)
        if hedge is not None:
            with suppress(Rejected):  # the process cannot open another socket
                pending.hedge_queue, _ = self._enqueue(pending, hedge, now)

    def _queue_canaries(self, pending: PendingCall, now: float) -> None:
        for link_name, body in pending.call.next_canaries(now).items():
            with suppress(Rejected):  # the process cannot open another socket
                self._prepare_link(link_name, -math.inf, now)
                self._unsent_canary_by_link[link_name] = pending.call, body
        for request_id in pending.call.canary_reads:
            if request_id not in self._calls_by_request_id:
                self._register_request(pending, request_id)

    def _enqueue(self, pending: PendingCall, attempt: Attempt, now: float) -> tuple[Requests, str]:
        """Queue an attempt or hedge, and return its queue and the name of its link. Raises Rejected."""
        min_active_at = attempt.min_active_at
        if min_active_at < self._min_link_active_at:  # noqa: PLR1730 -- `max` is slower, and every request comes here
            min_active_at = self._min_link_active_at

        call = pending.call
        # Other renewals stay on the first link, where their timeouts reveal a dead connection to the calls that wait
        # for a lock. An unanswered renewal can then replace the bypass, and still get a late reply on the first link.
        needs_bypass = call.is_renewal and (call.is_unanswered or self._has_backlog())
        if needs_bypass and self._try_prepare_bypass(pending, attempt.endpoint, min_active_at, now):
            link_name = BYPASS_LINK_PREFIX + attempt.endpoint
        else:
            link_name = attempt.endpoint
            self._prepare_link(link_name, min_active_at, now)

        self._register_request(pending, attempt.request_id)
        if link_name not in self.queues:
            self.queues[link_name] = {}
        queue = self.queues[link_name]
        queue[pending] = attempt.body
        return queue, link_name

    def _try_prepare_bypass(self, pending: PendingCall, endpoint: str, min_active_at: float, now: float) -> bool:
        """Prepare the second connection to an endpoint for a renewal. Returns False if it must use the first.

        Without DNS or a free descriptor, only the existing connections work. If the second connection fails only after
        this method has returned, `_on_unreachable` records that in `failed_links` for the next attempt.
        """
        link_name = BYPASS_LINK_PREFIX + endpoint
        if link_name in pending.failed_links:
            # A failure counts for one attempt, so the two connections take turns.
            pending.failed_links = tuple(name for name in pending.failed_links if name != link_name)
            return False

        # Whatever has swallowed the earlier attempts may also have killed a bypass that has been idle.
        bypass_active_at = now - TIMEOUT_MS if pending.call.is_unanswered else min_active_at
        try:
            self._prepare_link(link_name, bypass_active_at, now)
        except Rejected:
            return False
        return True

    def _prepare_link(self, link_name: str, min_active_at: float, now: float) -> None:
        """Open or replace a link if necessary. Raises Rejected."""
        is_new_link = self._ensure_link(link_name, min_active_at)
        if not is_new_link:
            return

        # Whatever was sent under this name was sent on a connection that no longer exists.
        self._write_order.sent_number_by_endpoint.pop(link_name, None)
        for other in self.pending_calls.values():
            if other.endpoint == link_name and other.queue is None:
                other.call.on_link_replaced(now)
                self._schedule_timer(other, other.call.wake_at)

    def _has_backlog(self) -> bool:
        write_bytes = self._write_order.count_other_bytes(0)
        return len(self.pending_calls) > MAX_LIGHT_CALLS or write_bytes > MAX_LIGHT_WRITE_BYTES

    def _register_request(self, pending: PendingCall, request_id: int) -> None:
        self._calls_by_request_id[request_id] = pending
        pending.request_ids.append(request_id)

    def _dequeue(self, pending: PendingCall) -> None:
        if pending.queue is not None:
            pending.queue.pop(pending, None)
            pending.queue = None
        elif pending.hedge_queue is not None:
            pending.hedge_queue.pop(pending, None)
            pending.hedge_queue = None

    # ---------------------------------------------------------------- sending

    def has_unsent(self, endpoint: str) -> bool:
        """Whether `flush` has something to send on the link with this name."""
        has_requests = endpoint in self.queues and bool(self.queues[endpoint])
        return has_requests or endpoint in self._unsent_canary_by_link

    def flush(self, link: Link) -> None:
        """Send what is queued for a link, as far as the link accepts it."""
        if link.endpoint in self._unsent_canary_by_link and link.is_connected:
            call, body = self._unsent_canary_by_link.pop(link.endpoint)
            link.send(body)
            self._expect_response(link, call, now_ms())

        queue = self.queues.get(link.endpoint)
        while queue and link.is_connected:
            first_pending = next(iter(queue))
            if first_pending.write_number and not self._send_predecessors(link, first_pending):
                return
            frame, sent_number = self._select_frame(queue, link.endpoint)
            if not link.send(b"".join(frame.values())):
                return
            self._write_order.sent_number_by_endpoint[link.endpoint] = sent_number
            self._on_frame_sent(link, queue, frame)

    def _send_predecessors(self, link: Link, pending: PendingCall) -> bool:
        """Hedge the earlier writes that a write would overtake on this link. Returns False if the link is full."""
        sent_numbers = self._write_order.sent_number_by_endpoint
        if pending.write_number <= sent_numbers.get(link.endpoint, 0) + 1:
            return True

        now = now_ms()
        for earlier in self._write_order.list_unsent_predecessors(link.endpoint, pending.write_number):
            hedge = earlier.call.start_hedge_at(link.endpoint, now)
            if hedge is not None:
                if earlier.hedge_queue is not None:
                    self._dequeue(earlier)
                if not link.send(hedge.body):
                    return False
                earlier.call.on_hedge_sent(now)
                self._register_request(earlier, hedge.request_id)
            sent_numbers[link.endpoint] = earlier.write_number
        return True

    def _select_frame(self, queue: Requests, link_name: str) -> tuple[Requests, int]:
        """Return the requests at the front of a queue that may leave together, and the link's sent number after them.

        The first request is always included, because `flush` has sent its predecessors.
        """
        frame: Requests = {}
        frame_bytes = 0
        sent_number = self._write_order.sent_number_by_endpoint.get(link_name, 0)
        for pending, body in queue.items():
            frame_bytes += len(body)
            if frame:
                is_full = frame_bytes > MAX_FRAME_BYTES or len(frame) == MAX_FRAME_REQUESTS
                may_overtake_write = pending.write_number > sent_number + 1
                if is_full or may_overtake_write:
                    break
            frame[pending] = body
            if pending.write_number > sent_number:  # noqa: PLR1730 -- `max` is slower, and every request comes here
                sent_number = pending.write_number
        return frame, sent_number

    def _on_frame_sent(self, link: Link, queue: Requests, frame: Requests) -> None:
        """Move the calls of a frame from the queue to waiting for their replies."""
        now = now_ms()
        # The node responds to no request of a frame before it has received the last.
        self._expect_response(link, next(reversed(frame)).call, now)
        for pending in frame:
            del queue[pending]
            if pending.hedge_queue is None:
                pending.call.on_sent(now, link)
            else:
                pending.call.on_hedge_sent(now)
            pending.queue = None
            pending.hedge_queue = None
            self._schedule_timer(pending, pending.call.wake_at)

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
        """Process the replies that have arrived on a link. Returns whether none is left."""
        for _ in range(MAX_FRAMES_PER_RECEIVE):
            body = link.receive()
            if body is None:
                return True
            link.record_response(now_ms())
            try:
                self._deliver_replies(body, link.active_at)
            except codec.Malformed:
                # No node is at this endpoint. The attempts time out, and the next endpoint gets them.
                continue
        return False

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
                continue
            is_waiting = pending.queue is None and not pending.is_parked
            if is_waiting:
                if pending.write_number and reply[REPLY_STATUS] in _BUSY_STATUSES:
                    self._keep_with_other_writes(pending, reply[REPLY_STATUS], now)
                self._advance_call(pending, now)

    # ---------------------------------------------------------------- lost connections

    def park(self, endpoint: str) -> list[PendingCall]:
        """Suspend the calls on a link whose connection was refused or lost. Pass them to `resume`.

        `endpoint` is a link name, so the calls on the node's other link continue.
        """
        self._write_order.sent_number_by_endpoint.pop(endpoint, None)
        parked_calls = [
            pending for pending in self.pending_calls.values() if pending.endpoint == endpoint and not pending.is_parked
        ]
        for pending in parked_calls:
            self._dequeue(pending)
            pending.is_parked = True
        return parked_calls

    def resume(self, parked_calls: list[PendingCall], failure: HandshakeFailure = UNKNOWN_FAILURE) -> None:
        """Start the next attempt of each parked call. `failure` is why the handshake failed, if it did."""
        now = now_ms()
        for pending in parked_calls:
            pending.is_parked = False
            if pending.call_id in self.pending_calls:
                self._on_unreachable(pending, now, failure)

    def _on_unreachable(self, pending: PendingCall, now: float, failure: HandshakeFailure) -> None:
        if pending.endpoint.startswith(BYPASS_LINK_PREFIX):
            pending.failed_links += (pending.endpoint,)
        try:
            pending.call.on_unreachable(pending.endpoint, now, *failure)
        except DanubeRaftError as error:
            self._complete_call(pending, error)
        else:
            self._advance_call(pending, now)

    # ---------------------------------------------------------------- timers

    @property
    def wake_at(self) -> float:
        """When to call `expire`; infinite if there is no timer. Drops the top entries of completed calls."""
        timers = self._timer_heap
        while timers:
            timer_at, call_id = timers[0]
            if call_id in self.pending_calls:
                return timer_at
            heappop(timers)
        return math.inf

    def expire(self, now: float) -> None:
        """Retry or fail the calls that are due."""
        # All timers are taken first, so that a call whose new timer is due at once cannot keep this loop running.
        due_calls = []
        while self.wake_at <= now:
            timer_at, call_id = heappop(self._timer_heap)
            pending = self.pending_calls.get(call_id)
            if pending is not None and pending.timer_at == timer_at:
                pending.timer_at = math.inf
                if not pending.is_parked:
                    due_calls.append(pending)

        for pending in due_calls:
            if pending.due_at > now:
                self._schedule_timer(pending, pending.due_at)
            elif pending.queue is not None:
                # The attempt is still queued at its connect deadline.
                self._dequeue(pending)
                self._on_unreachable(pending, now, UNKNOWN_FAILURE)
            else:
                self._advance_call(pending, now)

    def _schedule_timer(self, pending: PendingCall, due_at: float) -> None:
        """Set when a call is due. A later time costs no heap entry until `expire` finds that the old one was early."""
        pending.due_at = due_at
        if due_at < pending.timer_at:
            pending.timer_at = due_at
            heappush(self._timer_heap, (due_at, pending.call_id))
