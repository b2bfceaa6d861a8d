"""The unary calls that wait for room in the window of the calls that the node is serving.

A short call waits unparsed (`grpc/held_requests.py`). Waiting and rejecting thus cost a small part of serving, so the
port keeps reading its sockets in an overload, and the renewals behind the excess calls arrive in time. Reads and writes
have a queue each, because they have different bottlenecks.

Invariants:
- The calls of a connection get their turns in order. A connection that has used up its credit gets no turn.
- A rejected call has had no effect, because it has never started.
- A call is rejected only if it is *late*, or if the account has no memory for it. It is late when less time is left
  than the calls in flight take.
- Once a call of a connection was late, its other calls are late after a quarter of their timeout, for a while.
  In a lasting overload, every call would otherwise be served at the last moment.
- A user with less than an equal share of the window may always start a call, so the load can reach twice the limit.
  The calls in flight may be slow.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import islice
from time import monotonic
from typing import Final, NamedTuple, TypeAlias

from danube_raft.etcd.api.flow.rejections import Rejections
from danube_raft.etcd.grpc.call import TOO_MANY_REQUESTS, Status, encode_error
from danube_raft.etcd.grpc.exchange import Connection
from danube_raft.etcd.grpc.headers import Headers
from danube_raft.etcd.grpc.held_requests import HeldRequest, HoldingConnection
from danube_raft.flow.credit import Credit
from danube_raft.flow.memory import MemoryAccount
from danube_raft.flow.queue import FairQueue
from danube_raft.flow.ticket import REQUEST_OVERHEAD_BYTES, Ticket
from danube_raft.flow.window import Window
from danube_raft.node.system.host import cpu_times
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS

MIN_WINDOW_BYTES: Final = 256 * REQUEST_OVERHEAD_BYTES
"""A node that is short of CPU needs large batches, so fewer calls would not complete sooner."""
INITIAL_WINDOW_BYTES: Final = 4 * MIN_WINDOW_BYTES
TARGET_LATENCY_S: Final = 0.6
MAX_BUSY_FRACTION: Final = 0.3
"""If this process is busy for less of the time, its calls wait for a disk, a link or the kv-server's own queues. A
small window would then only leave those idle."""
SHORT_WAIT_FRACTION: Final = 0.25
SHORT_WAIT_DURATION_S: Final = 15.0
"""Clients that retry at once would otherwise keep the waits short forever, even if longer ones served them all."""
LATENCY_MARGIN_FACTOR: Final = 1.5
SWEEP_INTERVAL_S: Final = 0.1
MIN_MARGIN_S: Final = 1.5 * SWEEP_INTERVAL_S
"""A sweep thus rejects a call before its deadline, so that its client learns that it has had no effect."""
HELD_OVERHEAD_BYTES: Final = 400
"""The memory of a waiting call, besides its `message_bytes`."""
TIME_SLICE_S: Final = 0.02
"""After starting calls for this long, the port reads its sockets again."""
MAX_CALLS_PER_TURN: Final = 16
MAX_CALLS_PER_SHORT_TURN: Final = 4
"""A connection that is behind starts only these before the next read, because a socket hides deadlines and renewals."""
MAX_LINES_PER_SWEEP: Final = 32

_REJECTION_BLOCK: Final = encode_error(Status.RESOURCE_EXHAUSTED, TOO_MANY_REQUESTS)


class OpenCall(NamedTuple):
    """A waiting call that has a handler already, as every call of the JSON gateway and every long one does."""

    start: Callable[[], None]
    reject: Callable[[], None]
    connection: Connection
    key: int
    """Negative, and so unlike a stream ID."""
    headers: Headers
    arrived_at: float
    message_bytes: int
    """The memory that it holds."""
    size_bytes: int
    """What it takes of the window."""


WaitingCall: TypeAlias = HeldRequest | OpenCall


class _Line(OrderedDict[int, WaitingCall]):
    """The waiting calls of a connection, by their keys."""

    user: Hashable
    connection: Connection
    late_timeout_ms = 0
    """The timeout of the last call that was late. Calls with a far longer one may still wait."""
    short_waits_until = 0.0
    is_paused = False
    """Whether it has left the order of the turns for lack of credit."""


class CallQueue:
    """The waiting and the started calls of one kind. `max_bytes` is what the kv-server has room for."""

    def __init__(
        self, memory: MemoryAccount, rejections: Rejections, credit: Credit[Connection], max_bytes: int
    ) -> None:
        self.window = Window(INITIAL_WINDOW_BYTES, MIN_WINDOW_BYTES, max_bytes)
        self.lines: OrderedDict[Connection, _Line] = OrderedDict()
        """No line is empty."""
        self.find_user: Callable[[Connection, Headers], Hashable] = lambda connection, _: connection.id
        self.can_node_serve: Callable[[], bool] = lambda: True
        self._memory = memory
        self._rejections = rejections
        self._credit = credit
        credit.on_release.append(self._resume)
        self._order: FairQueue[_Line] = FairQueue()
        """Each line once, unless it is paused. One that has become empty stays until its turn."""
        self._load_by_user: dict[Hashable, int] = {}
        self._is_starting = False
        """Whether a call is leaving the queue, so that it must not wait again."""

        self._timed_ticket: Ticket | None = None
        self._timed_since = 0.0
        self._timed_load = 0
        self._latency_s = 0.0
        self._has_spare_cpu = False
        self._cpu_sample = 0.0, 0
        self._advance_handle: asyncio.Handle | None = None
        self._sweep_timer: asyncio.TimerHandle | None = None

    # ---------------------------------------------------------------- arriving

    def must_wait(self, connection: Connection, headers: Headers, message_bytes: int) -> bool:
        """Whether a new call must be added, instead of starting now."""
        if self._is_starting:
            return False
        if connection.is_behind or connection in self.lines:
            return True
        if self._credit.total_bytes and not self._credit.has_room(connection):
            return True
        if not self._order.items_by_user and self.window.used < self.window.limit:
            return False
        return not self._is_within_share(self.find_user(connection, headers), message_bytes)

    def _is_within_share(self, user: Hashable, message_bytes: int) -> bool:
        load = self._load_by_user.get(user, 0)
        user_count = max(len(self._load_by_user), len(self._order.items_by_user)) + (0 if load else 1)
        return (load + message_bytes + REQUEST_OVERHEAD_BYTES) * user_count <= self.window.limit

    def submit(self, connection: HoldingConnection, calls: dict[int, HeldRequest], message_bytes: int) -> None:
        """Start the calls of a connection that need not wait, and add the others."""
        for key in tuple(calls):
            call = calls[key]
            if self.must_wait(connection, call.headers, call.message_bytes):
                self.add(calls, message_bytes)
                return
            del calls[key]
            message_bytes -= call.message_bytes
            call.holder.start(call)

    def add(self, calls: Mapping[int, WaitingCall], message_bytes: int) -> None:
        """Add calls of one connection, or reject them if the account has no memory for them."""
        first_call = next(iter(calls.values()))
        connection = first_call.connection
        line = self.lines.get(connection)
        user = self.find_user(connection, first_call.headers) if line is None else line.user
        if not self._memory.try_hold(user, message_bytes + HELD_OVERHEAD_BYTES * len(calls)):
            self._reject(list(calls.values()))
            return

        if line is None:
            line = self.lines[connection] = _Line()
            line.user = user
            line.connection = connection
            self._order.push(user, connection.id, line)
            self._schedule()
        line.update(calls)

    def withdraw(self, call: WaitingCall) -> None:
        """Remove a call that its client has cancelled. It is not here if an exception has interrupted `submit`."""
        line = self.lines.get(call.connection)
        if line is None or call.key not in line:
            return
        self._remove(line, [call])
        # The client's clock started before the arrival, so it may give up before the call seems late.
        now = monotonic()
        if 1_000 * (now - call.arrived_at) > (1 - SHORT_WAIT_FRACTION) * _get_timeout_ms(call):
            _shorten_waits(line, call, now)

    def _remove(self, line: _Line, calls: Sequence[WaitingCall]) -> None:
        size_bytes = HELD_OVERHEAD_BYTES * len(calls)
        for call in calls:
            del line[call.key]
            size_bytes += call.message_bytes
        self._memory.release(line.user, size_bytes)
        if not line:
            del self.lines[line.connection]

    # ---------------------------------------------------------------- starting and rejecting

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        if self._advance_handle is None and self.window.used < self.window.limit:
            self._advance_handle = loop.call_soon(self._advance)
        if self._sweep_timer is None:
            self._sweep_timer = loop.call_later(SWEEP_INTERVAL_S, self._sweep)

    def _advance(self) -> None:
        """Give the lines their turns, while the window has room."""
        window = self.window
        now = monotonic()
        ends_at = now + TIME_SLICE_S
        try:
            while self._order.items_by_user and window.used < window.limit and now < ends_at:
                line = self._order.pop()
                if line.connection.is_behind:
                    line.connection.is_behind = False
                    self._take_turn(line, now, MAX_CALLS_PER_SHORT_TURN)
                    break
                self._take_turn(line, now, MAX_CALLS_PER_TURN)
                now = monotonic()
        finally:
            self._advance_handle = None
            if self._order.items_by_user:
                self._schedule()

    def _resume(self, connection: Connection) -> None:
        line = self.lines.get(connection)
        if line is not None and line.is_paused and self._credit.has_room(connection):
            line.is_paused = False
            self._order.push(line.user, connection.id, line)
            self._schedule()

    def _take_turn(self, line: _Line, now: float, max_calls: int) -> None:
        window = self.window
        used_before = window.used
        try:
            self._reject_late_calls(line, now)
            # All lines together get one window, so that none waits for its next turn much longer than a call takes.
            ends_at_bytes = min(window.limit, used_before + window.limit / (len(self.lines) or 1))
            for call in list(islice(line.values(), max_calls)):
                if self._credit.total_bytes and not self._credit.has_room(line.connection):
                    line.is_paused = True
                    break
                self._start(line, call)
                if window.used >= ends_at_bytes:
                    break
        finally:
            if line and not line.is_paused:
                self._order.push(line.user, line.connection.id, line)
            self._order.charge(max(window.used - used_before, REQUEST_OVERHEAD_BYTES))

    def _start(self, line: _Line, call: WaitingCall) -> None:
        self._remove(line, (call,))
        self._is_starting = True
        try:
            if isinstance(call, HeldRequest):
                call.holder.start(call)
            else:
                call.start()
        finally:
            self._is_starting = False

    def _start_within_share(self, line: _Line, now: float) -> None:
        self._reject_late_calls(line, now)
        if line and self._credit.has_room(line.connection):
            call = next(iter(line.values()))
            if self._is_within_share(line.user, call.size_bytes if isinstance(call, OpenCall) else call.message_bytes):
                self._start(line, call)

    def _sweep(self) -> None:
        """Look after the lines while no call completes, and so none has a turn."""
        self._sweep_timer = None
        now = monotonic()
        self._review_window(now)
        if self.lines:
            self._schedule()
        for line in list(islice(self.lines.values(), MAX_LINES_PER_SWEEP)):
            self.lines.move_to_end(line.connection)
            self._start_within_share(line, now)
            # Its credit also grows when other connections return memory.
            self._resume(line.connection)

    def _review_window(self, now: float) -> None:
        self._sample_cpu(now)
        if self._has_spare_cpu or not self.can_node_serve():
            self.window.adapt(self.window.used, TARGET_LATENCY_S / 2, TARGET_LATENCY_S)

    def _reject_late_calls(self, line: _Line, now: float) -> None:
        """Reject the oldest calls of a line, up to the first that may still wait."""
        margin_s = max(LATENCY_MARGIN_FACTOR * self._latency_s, MIN_MARGIN_S)
        late_calls = []
        for call in line.values():
            # This loop visits every rejected call, so it calls no function.
            timeout_ms = call.headers.timeout_ms or MAX_REQUEST_DURATION_MS
            age_s = now - call.arrived_at
            if age_s < SHORT_WAIT_FRACTION * timeout_ms / 1_000:
                break
            if now >= line.short_waits_until or timeout_ms > 2 * line.late_timeout_ms:
                if age_s < timeout_ms / 1_000 - min(margin_s, SHORT_WAIT_FRACTION * timeout_ms / 1_000):
                    break
                _shorten_waits(line, call, now)
            late_calls.append(call)

        if late_calls:
            self._remove(line, late_calls)
            self._reject(late_calls)

    def _reject(self, calls: Sequence[WaitingCall]) -> None:
        """Reject calls of one connection that are not in the queue."""
        self._rejections.record(calls[0].connection.caller.host, len(calls))
        held_requests = [call for call in calls if type(call) is HeldRequest]
        if held_requests:
            held_requests[0].holder.reject([request.key for request in held_requests], _REJECTION_BLOCK)
        if len(held_requests) < len(calls):
            for call in calls:
                if isinstance(call, OpenCall):
                    call.reject()

    # ---------------------------------------------------------------- started calls

    def enter(self, ticket: Ticket) -> None:
        """Add a call that starts now to the window. `leave` must follow."""
        user, _, _, cost = ticket
        loads = self._load_by_user
        loads[user] = loads[user] + cost if user in loads else cost
        self.window.used += cost
        if self._timed_ticket is None and self.window.used >= MIN_WINDOW_BYTES:
            self._timed_ticket = ticket
            self._timed_since = monotonic()
            self._timed_load = self.window.used

    def leave(self, ticket: Ticket, has_completed: bool) -> None:
        """Remove a call from the window. Unless it `has_completed`, its latency says nothing about the load."""
        user, _, _, cost = ticket
        self.window.used -= cost
        self._load_by_user[user] -= cost
        if not self._load_by_user[user]:
            del self._load_by_user[user]

        if ticket is self._timed_ticket:
            self._timed_ticket = None
            if has_completed:
                self._adapt(monotonic())
        if self._order.items_by_user and self._advance_handle is None:
            self._schedule()

    def _adapt(self, now: float) -> None:
        self._latency_s = max(now - self._timed_since, MIN_MARGIN_S)
        self._sample_cpu(now)
        if self._latency_s <= TARGET_LATENCY_S or not self._has_spare_cpu:
            self.window.adapt(self._timed_load, self._latency_s, TARGET_LATENCY_S)

    def _sample_cpu(self, now: float) -> None:
        sampled_at, sampled_busy_ns = self._cpu_sample
        if now >= sampled_at + 2 * SWEEP_INTERVAL_S:
            busy_ns = sum(cpu_times())
            self._cpu_sample = now, busy_ns
            # A long interval may consist mostly of idle time before the load.
            is_recent = now < sampled_at + 2 * TARGET_LATENCY_S + self._latency_s
            self._has_spare_cpu = is_recent and busy_ns - sampled_busy_ns < MAX_BUSY_FRACTION * (now - sampled_at) * 1e9

    def close(self) -> None:
        """Start no more calls."""
        for handle in (self._advance_handle, self._sweep_timer):
            if handle is not None:
                handle.cancel()


def _get_timeout_ms(call: WaitingCall) -> int:
    return call.headers.timeout_ms or MAX_REQUEST_DURATION_MS


def _shorten_waits(line: _Line, late_call: WaitingCall, now: float) -> None:
    line.late_timeout_ms = _get_timeout_ms(late_call)
    line.short_waits_until = now + SHORT_WAIT_DURATION_S
