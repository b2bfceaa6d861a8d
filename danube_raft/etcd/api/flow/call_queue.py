"""The unary calls that wait before they start, if possible without being parsed (`grpc/held_requests.py`).

A call waits while the window is full (`call_window.py`), or while the port has started enough calls in this event-loop
iteration. Waiting and rejecting cost a small part of serving, so the port keeps reading its sockets in an overload, and
the renewals behind the excess calls arrive in time. Reads and writes have a queue each, because they have different
bottlenecks. Releases of locks have a third, because clients do not retry them, and keep renewing the lock's lease.
Calls may overtake those of another queue, which is safe because a waiting call has no response yet.

Invariants:
- The calls of a connection start in the order in which their messages arrived. Connections take turns.
- While the node cannot serve, the window is open. Calls that need no quorum, and redirects, must not wait for the rest.
- A rejected call has had no effect, because it has never started.
- A call is rejected only shortly before its deadline, after other calls were lost (`patience.py`), or if the port has
  no memory for it.
- Waiting calls get the memory that the requests of `NodeLink` leave, and a reserve for the connections with few calls.
  Beyond that, new calls make waiting ones start, even if the window is full. The port then reads no faster than it
  starts calls, so the rest of a burst stays with its client. After losses, or if `NodeLink` is almost full too, it
  rejects the new calls instead.
"""

from __future__ import annotations

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from time import monotonic
from typing import Final, TypeAlias

from danube_raft.etcd.api.flow.call_window import CallWindow, Slot
from danube_raft.etcd.api.flow.patience import Patience, get_timeout_ms
from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, Rpc, Status, encode_error
from danube_raft.etcd.grpc.exchange import Exchange, ignore
from danube_raft.etcd.grpc.held_requests import HeldRequest, HoldingConnection
from danube_raft.etcd.grpc.limits import MAX_CONCURRENT_CALLS
from danube_raft.kv.fair_share import can_use_reserve
from danube_raft.wire.declarations import READ, WRITE
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

RELEASE: Final = "release"
"""The kind of the calls that release a lock or a leadership."""
_REJECTION_BLOCK: Final = encode_error(Status.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)

STARTS_PER_ITERATION: Final = 128
"""With much more, the port would start all that one read returns, and an overload would stay in the sockets."""
CAUGHT_UP_S: Final = 0.05
"""An iteration with few calls shows that the sockets are empty. For this long, a burst need not pay for waiting."""
STARTS_PER_BUSY_ITERATION: Final = 8
"""Applies if many calls have arrived in the iteration, or had piled up in a socket. Reading then gets most time."""
BUSY_ARRIVAL_COUNT: Final = 128
MAX_STARTS_PER_ITERATION: Final = 1_024
"""Each waiting connection adds a start, up to this total, so that each system call carries several calls."""
CONGESTION_COUNT: Final = 256
"""With more waiting calls than this, the port is congested. Fewer wait only for the next iteration or two."""
LARGE_LOAD: Final = 1_024
"""Large calls exhaust the node's CPU time before any must wait for the port, so such a load is a sign of its own."""
CALL_OVERHEAD_BYTES: Final = 200
"""What a waiting call is charged in addition to its message."""
MAX_EXEMPT_MESSAGE_BYTES: Final = 4_096
"""A connection without waiting calls may exceed the limits by this much, so that a full queue shuts out no client."""
STREAM_LIMIT_COUNT: Final = MAX_CONCURRENT_CALLS * 3 // 4
WAITING_CALLS_AT_STREAM_LIMIT: Final = MAX_CONCURRENT_CALLS // 8
"""A client at its limit of streams queues the calls itself, and in an overload sends each when it is too late. If a
connection loses calls with about that many in flight, only this many may wait, so that the client's queue drains."""
SWEEP_INTERVAL_S: Final = 0.1
MAX_CONNECTIONS_PER_SWEEP: Final = 64
"""The others are checked when they send a call, and at their turn."""
DEADLINE_MARGIN_FRACTION: Final = 0.04
MAX_DEADLINE_MARGIN_MS: Final = 250
"""A call is rejected this long before its deadline, so that its client learns that it has had no effect."""


class ParsedCall:
    """A call that waits although it has been parsed, as every call of the JSON gateway is."""

    def __init__(self, call: Rpc, start: Callable[[], None]) -> None:
        exchange = call.exchange
        self.key = -id(self)
        """Differs from every stream ID."""
        self.connection = exchange.connection
        self.headers = exchange.headers
        self.arrived_at = exchange.arrived_at
        self.message_bytes = exchange.message_bytes
        self.host = exchange.caller.host
        self._call = call
        self._start = start

    def wait_in(self, queue: CallQueue) -> None:
        """Add the call to a queue, from which its client may cancel it."""

        def cancel() -> None:
            queue.withdraw(self)
            self._call.finish(status=Status.CANCELLED, text="context canceled")

        self._call.exchange.on_close = cancel
        queue.add(self.connection, {self.key: self}, self.message_bytes)

    def start(self) -> None:
        """Serve the call."""
        self._call.exchange.on_close = ignore
        self._start()

    def reject(self) -> None:
        """Fail the call."""
        self._call.exchange.on_close = ignore
        self._call.finish(status=Status.RESOURCE_EXHAUSTED, text=TOO_MANY_REQUESTS)


WaitingCall: TypeAlias = HeldRequest | ParsedCall


class WaitingCalls(OrderedDict[int, WaitingCall]):
    """The calls of a connection, by their keys."""

    has_reached_stream_limit = False
    size_bytes = 0


def _is_about_to_expire(call: WaitingCall, now: float) -> bool:
    timeout_ms = get_timeout_ms(call)
    margin_ms = min(DEADLINE_MARGIN_FRACTION * timeout_ms, MAX_DEADLINE_MARGIN_MS)
    return 1_000 * (now - call.arrived_at) >= timeout_ms - margin_ms


class StartedCall(Slot):
    """A call in the window of a queue."""

    __slots__ = ("queue",)

    queue: CallQueue


def create_call_queues(
    rejections: Rejections, measure_free_space: Callable[[], tuple[int, int]], reserve: tuple[int, int]
) -> dict[str, CallQueue]:
    """The queues of one port, by the kind of their calls."""
    return {kind: CallQueue(rejections, measure_free_space, reserve) for kind in (READ, WRITE, RELEASE)}


class CallQueue:
    """The waiting and the started calls of one kind.

    `measure_free_space` returns how many more calls, and how many more bytes, may wait in the port. `reserve` has the
    calls and bytes beyond that (`kv/fair_share.py`).
    """

    def __init__(
        self,
        rejections: Rejections,
        measure_free_space: Callable[[], tuple[int, int]],
        reserve: tuple[int, int] = (0, 0),
    ) -> None:
        self.window = CallWindow()
        self.can_node_serve: Callable[[], bool] = lambda: True
        self.has_waiting_replies: Callable[[], bool] = lambda: False
        """Whether started calls wait for the port to translate their replies."""
        self.is_link_almost_full: Callable[[], bool] = lambda: False
        self._patience = Patience()
        self._rejections = rejections
        self._measure_free_space = measure_free_space
        self._reserve_count, self._reserve_bytes = reserve

        self._calls_by_connection: OrderedDict[object, WaitingCalls] = OrderedDict()
        """In the order of their turns. No connection's calls are empty."""
        self._connections_with_arrivals: dict[object, None] = {}
        self._arrival_count = 0
        """The calls that these connections have added in this iteration."""
        self._connections_below_share: OrderedDict[object, None] = OrderedDict()
        """The connections that may have fallen below their share of the window."""

        self.waiting_count = 0
        self.waiting_bytes = 0
        self._max_waiting_count = 0
        self._max_waiting_bytes = 0

        self._remaining_starts = STARTS_PER_ITERATION
        self._busy_at_remaining_starts = 0
        """The iteration is busy if `_remaining_starts` falls to this."""
        self._is_behind = False
        """Whether a call of this iteration had piled up in a socket."""
        self._caught_up_until = 0.0
        self._is_starting = False
        """Whether a call is leaving the queue, so that it must not wait again once it is parsed."""
        self._advance_handle: asyncio.Handle | None = None
        self._sweep_timer: asyncio.TimerHandle | None = None

    # ---------------------------------------------------------------- waiting calls

    def must_wait(self, connection: object) -> bool:
        """Whether a new call of this connection must be added, instead of starting now."""
        if self._is_starting:
            return False
        if connection in self._calls_by_connection or self._remaining_starts <= 0:
            return True
        window = self.window
        if not self._calls_by_connection and (window.load < window.limit or not self._is_window_full()):
            return False
        return not window.is_below_share(connection, len(self._calls_by_connection))

    def _is_window_full(self) -> bool:
        """Whether only the connections below their share may start a call."""
        if self.window.load < self.window.limit:
            return False
        if self.can_node_serve():
            return True
        self.window.reset()
        return False

    def submit(self, connection: HoldingConnection, calls: Mapping[int, HeldRequest], message_bytes: int) -> None:
        """Start the calls of a connection that need not wait, and add the others."""
        if connection.is_behind:
            self._is_behind = True
        for started_count, call in enumerate(calls.values()):
            if self.must_wait(connection):
                if started_count:
                    message_bytes -= sum(started.message_bytes for started in islice(calls.values(), started_count))
                    calls = dict(islice(calls.items(), started_count, None))
                self.add(connection, calls, message_bytes)
                return
            call.holder.start(call)

    def add(self, connection: object, calls: Mapping[int, WaitingCall], message_bytes: int) -> None:
        """Add calls of a connection. Without memory for them, start waiting calls or reject the new ones."""
        if self._advance_handle is None:
            self._advance_soon()
        if not self._connections_with_arrivals:
            self._update_limits()
        self._connections_with_arrivals[connection] = None
        self._arrival_count += len(calls)

        waiting_calls = self._calls_by_connection.get(connection)
        is_full = self.waiting_count >= self._max_waiting_count or self.waiting_bytes >= self._max_waiting_bytes
        is_exempt = waiting_calls is None and message_bytes <= MAX_EXEMPT_MESSAGE_BYTES
        size_bytes = message_bytes + CALL_OVERHEAD_BYTES * len(calls)
        lacks_room = is_full and not is_exempt and not self._fits_reserve(waiting_calls, len(calls), size_bytes)
        now = monotonic()
        if lacks_room and (
            self.is_link_almost_full() or self._patience.estimate_s(next(iter(calls.values())), now) < math.inf
        ):
            self._reject(list(calls.values()))
            return

        self._patience.record_arrival(not self.waiting_count, now)
        if waiting_calls is None:
            waiting_calls = self._calls_by_connection[connection] = WaitingCalls()
            self._connections_below_share[connection] = None
        waiting_calls.update(calls)
        waiting_calls.size_bytes += size_bytes
        self.waiting_count += len(calls)
        self.waiting_bytes += size_bytes
        if lacks_room:
            self._make_room(len(calls), size_bytes, now)

    def _fits_reserve(self, waiting_calls: WaitingCalls | None, count: int, size_bytes: int) -> bool:
        held_count, held_bytes = (0, 0) if waiting_calls is None else (len(waiting_calls), waiting_calls.size_bytes)
        free_count = self._max_waiting_count + self._reserve_count - self.waiting_count
        free_bytes = self._max_waiting_bytes + self._reserve_bytes - self.waiting_bytes
        return can_use_reserve(free_count, held_count, count) and can_use_reserve(free_bytes, held_bytes, size_bytes)

    def _update_limits(self) -> None:
        free_count, free_bytes = self._measure_free_space()
        self._max_waiting_count = self.waiting_count + free_count
        self._max_waiting_bytes = self.waiting_bytes + free_bytes

    def withdraw(self, call: WaitingCall) -> None:
        """Remove a call that its client has cancelled. It is not here if an exception has interrupted `submit`."""
        if call.key in self._calls_by_connection.get(call.connection, ()):
            self._remove([call])
            self._patience.record_loss(call, None, monotonic())

    def _remove(self, removed_calls: list[WaitingCall]) -> None:
        """Remove calls of one connection."""
        connection = removed_calls[0].connection
        calls = self._calls_by_connection[connection]
        size_bytes = CALL_OVERHEAD_BYTES * len(removed_calls)
        for call in removed_calls:
            del calls[call.key]
            size_bytes += call.message_bytes
        self.waiting_count -= len(removed_calls)
        self.waiting_bytes -= size_bytes
        calls.size_bytes -= size_bytes
        if not calls:
            del self._calls_by_connection[connection]
            self._connections_below_share.pop(connection, None)

    # ---------------------------------------------------------------- starting

    def _advance_soon(self) -> None:
        self._advance_handle = asyncio.get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        """Reject the calls that new calls have displaced, and start as many as this iteration allows."""
        self._advance_handle = None
        now = monotonic()
        connections_with_arrivals = self._connections_with_arrivals
        self._connections_with_arrivals = {}
        if self._patience.evidence_by_class:
            for connection in connections_with_arrivals:
                self._reject_late_calls(connection, now)

        self._grant_starts(now)
        try:
            while self._remaining_starts > 0 and (connection := self._select_connection()) is not None:
                self._start_next_call(connection, now)
        finally:
            self._is_starting = False
            if self._remaining_starts <= 0 and self._advance_handle is None:
                self._advance_soon()
            if self._calls_by_connection and self._sweep_timer is None:
                self._sweep_timer = asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._sweep)

    def _grant_starts(self, now: float) -> None:
        """Set how many calls may start in the next iteration, from the input of the last one."""
        is_busy = self._is_behind or self._arrival_count > BUSY_ARRIVAL_COUNT
        start_count = (STARTS_PER_BUSY_ITERATION if is_busy else STARTS_PER_ITERATION) + len(self._calls_by_connection)
        if not (self._calls_by_connection or self._patience.evidence_by_class):
            if not is_busy and self._remaining_starts > self._busy_at_remaining_starts:
                self._caught_up_until = now + CAUGHT_UP_S
            if now < self._caught_up_until:
                start_count = MAX_STARTS_PER_ITERATION

        self._is_behind = False
        self._arrival_count = 0
        self._remaining_starts = min(start_count, MAX_STARTS_PER_ITERATION)
        self._busy_at_remaining_starts = max(0, self._remaining_starts - BUSY_ARRIVAL_COUNT)

    def _select_connection(self) -> object:
        """Return the connection whose turn it is, or None if no call may start."""
        waiting_connections = self._calls_by_connection
        if not waiting_connections:
            return None
        if not self._is_window_full():
            return self._take_turn()

        while self._connections_below_share:
            connection, _ = self._connections_below_share.popitem(last=False)
            if self.window.is_below_share(connection, len(waiting_connections)):
                self._connections_below_share[connection] = None
                return connection
        return None

    def _take_turn(self) -> object:
        connection = next(iter(self._calls_by_connection))
        self._calls_by_connection.move_to_end(connection)
        return connection

    def _make_room(self, count: int, size_bytes: int, now: float) -> None:
        """Start calls until the calls and bytes that were just added are freed or fit the limits.

        This keeps the window full, so a connection that got no turns here could starve.
        """
        max_count = max(self.waiting_count - count, self._max_waiting_count)
        max_bytes = max(self.waiting_bytes - size_bytes, self._max_waiting_bytes)
        try:
            while self._calls_by_connection and (self.waiting_count > max_count or self.waiting_bytes > max_bytes):
                self._start_next_call(self._take_turn(), now)
        finally:
            self._is_starting = False

    def _start_next_call(self, connection: object, now: float) -> None:
        remaining_starts = self._remaining_starts - 1
        call = next(iter(self._calls_by_connection[connection].values()))
        if self._patience.evidence_by_class or _is_about_to_expire(call, now):
            self._reject_late_calls(connection, now)

        if (calls := self._calls_by_connection.get(connection)) is not None:
            call = next(iter(calls.values()))
            self._remove([call])
            self._is_starting = True
            if isinstance(call, HeldRequest):
                call.holder.start(call)
            else:
                call.start()
            self._is_starting = False
        # A turn counts once, whether its call has entered the window or has failed before.
        self._remaining_starts = remaining_starts

    # ---------------------------------------------------------------- rejecting

    def _sweep(self) -> None:
        self._sweep_timer = None
        now = monotonic()
        for connection in list(islice(self._calls_by_connection, MAX_CONNECTIONS_PER_SWEEP)):
            self._reject_late_calls(connection, now)
        if self._advance_handle is None:
            self._advance()

    def _reject_late_calls(self, connection: object, now: float) -> None:
        """Reject a connection's oldest calls, up to the first that may still wait."""
        calls = self._calls_by_connection.get(connection)
        if calls is None:
            return
        newest_call = next(reversed(calls.values()))
        if len(calls) + self.window.get_load(connection) >= STREAM_LIMIT_COUNT:
            calls.has_reached_stream_limit = True
        excess_count = len(calls) - WAITING_CALLS_AT_STREAM_LIMIT if calls.has_reached_stream_limit else 0

        late_calls: list[WaitingCall] = []
        timeout_class = 0
        max_wait_fraction = math.inf
        for call in calls.values():
            # This is `get_timeout_ms` without a call, because the loop visits every rejected call.
            timeout_ms = call.headers.timeout_ms or MAX_REQUEST_DURATION_MS
            if timeout_ms.bit_length() != timeout_class:
                timeout_class = timeout_ms.bit_length()
                max_wait_fraction = self._patience.find_max_wait_fraction(call, len(calls), newest_call, now)

            is_excess = excess_count > 0 and max_wait_fraction < math.inf
            is_too_old = 1_000 * (now - call.arrived_at) > max_wait_fraction * timeout_ms
            if not (is_excess or is_too_old):
                if not _is_about_to_expire(call, now):
                    break
                self._patience.record_loss(call, None, now)
            late_calls.append(call)
            excess_count -= 1

        if late_calls:
            self._remove(late_calls)
            self._patience.record_rejection(late_calls[0], now)
            self._reject(late_calls)

    def _reject(self, calls: Sequence[WaitingCall]) -> None:
        """Reject calls of one connection that are not in the queue."""
        held_requests = [call for call in calls if type(call) is HeldRequest]
        if held_requests:
            first_request = held_requests[0]
            self._rejections.record(first_request.connection.caller.host, len(held_requests))
            first_request.holder.reject([request.key for request in held_requests], _REJECTION_BLOCK)

        if len(held_requests) < len(calls):
            for call in calls:
                if isinstance(call, ParsedCall):
                    self._rejections.record(call.host)
                    call.reject()

    # ---------------------------------------------------------------- started calls

    def enter(self, exchange: Exchange) -> StartedCall:
        """Add a call that starts now to the window. `leave` must follow."""
        self._remaining_starts -= 1
        is_single_call = not self.window.load and self._remaining_starts > 0
        if not is_single_call and self._advance_handle is None and not self._is_starting:
            self._advance_soon()
        slot = StartedCall()
        slot.queue = self
        self.window.enter(slot, exchange, monotonic())
        return slot

    def leave(self, slot: Slot, has_succeeded: bool, is_lost: bool) -> None:
        """Remove a started call from the window. It `has_succeeded` if the node has served it, even with an error."""
        now = monotonic()
        exchange = slot.exchange
        patience = self._patience
        if has_succeeded and patience.evidence_by_class:
            patience.record_success(exchange, now)

        was_timed = self.window.leave(slot, has_succeeded, now)
        may_adapt = self.waiting_count or patience.evidence_by_class or self.window.limit < math.inf
        if was_timed and may_adapt and (has_succeeded or is_lost):
            self._adapt_window(slot, now, has_succeeded=has_succeeded)

        if self._calls_by_connection:
            if exchange.connection in self._calls_by_connection:
                self._connections_below_share[exchange.connection] = None
            if self._advance_handle is None:
                self._advance_soon()

    def _adapt_window(self, slot: Slot, now: float, *, has_succeeded: bool) -> None:
        patience_s = self._patience.estimate_s(slot.exchange, now)
        if self._is_congested(patience_s):
            self.window.adapt(slot, patience_s, now, has_succeeded=has_succeeded)
        else:
            self.window.reset()

    def _is_congested(self, patience_s: float) -> bool:
        return self.waiting_count > CONGESTION_COUNT or patience_s < math.inf

    def record_later_wait(self) -> None:
        """Record that a started call waits in the backlog or the reply queue."""
        self._patience.record_arrival(was_queue_empty=False, now=monotonic())

    def record_node_full(self, slot: Slot, backlog_count: int) -> None:
        """Record that the node has rejected a request of this call, which now waits with that many in the backlog."""
        self.record_later_wait()
        now = monotonic()
        if self._is_congested(self._patience.estimate_s(slot.exchange, now)):
            self.window.record_node_full(backlog_count * slot.load, now)

    def record_loss(self, slot: StartedCall) -> None:
        """Record that a started call has expired, or was cancelled."""
        now = monotonic()
        is_node_overloaded = self.window.load > LARGE_LOAD and not self.window.has_spare_cpu(now)
        # Otherwise the call was lost to an outage or to its client, and no rejection would help.
        if self.waiting_count or is_node_overloaded or self.has_waiting_replies():
            self._patience.record_loss(slot.exchange, slot.started_at, now)

    def close(self) -> None:
        """Start no more calls."""
        for handle in (self._advance_handle, self._sweep_timer):
            if handle is not None:
                handle.cancel()
