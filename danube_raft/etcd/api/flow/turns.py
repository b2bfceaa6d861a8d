"""Turns: large reads wait until the port has memory for their responses.

A read whose result exceeds `SMALL_READ_BYTES` needs a *turn*, which lasts until its response has been sent. Reads of
one page and longer reads wait in separate lanes, so that a burst of lists does not delay the get of a large value.

Rules of a lane:
- At most `MAX_READERS` turns read at a time, in the order of `waiting_turns.py`. A read that waits for its turn holds
  no records and has no revision yet.
- The lane is *full* if its turns, except the largest, hold `budget_bytes`. Then no turn starts, and only the largest
  may read another page. The largest turn therefore always completes, and partly read ranges cannot deadlock:

      held bytes ≤ budget_bytes + MAX_READERS x one page + the largest response

- A connection that holds its share of the budget is passed over, so that a slow client delays only its own reads.
- A response is charged only for the part that has not been sent.
- The responses that are kept for identical lists (`shared_lists.py`) take at most one connection's share, in addition
  to the budget. A turn that reuses a response gets it as one page, and is charged for all of it.

A client is *slow* if its responses wait for it, and it needs more than `STALL_TIMEOUT_S` for them at its current rate.
Slow clients must not hold up the lane:
- Their turns are *parked*: charged to the node's spare memory instead of the budget, as far as that memory goes.
- If the rest keep the lane full, every other turn goes to the newest read, so that it overtakes other slow clients.
  If no response completes for `STALL_TIMEOUT_S` while another client waits, their reads are aborted.
- They are also aborted if another response would otherwise fail for lack of memory.
- A connection whose reads were aborted causes no abort until it has been served, or two would displace each other.
- A client that does not read loses its turns after `SLOW_READER_TIMEOUT_S` in any case.

A turn passes its response to the connection one part at a time, so the limits of `grpc/limits.py` do not apply to it.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Callable
from typing import Any, Final, Literal, NamedTuple, TypeAlias
from weakref import WeakSet

from danube_raft.config import MIB
from danube_raft.etcd.api.flow.chunks import ChunkedMessage
from danube_raft.etcd.api.flow.shared_lists import ListTicket, SharedLists
from danube_raft.etcd.api.flow.waiting_turns import WaitingTurns
from danube_raft.etcd.api.records import EtcdError, server_error
from danube_raft.etcd.grpc import limits
from danube_raft.etcd.grpc.call import Rpc, Status
from danube_raft.etcd.grpc.exchange import Exchange

LaneName: TypeAlias = Literal["short", "long"]
SHORT_LANE: Final = "short"
"""For reads that the node serves in one response."""
LONG_LANE: Final = "long"

SMALL_READ_BYTES = 128 << 10
"""A memory bound: the largest result that a read may hold without a turn. `reply_queue.py` shares the CPU time."""
SHORT_READ_BYTES = 2 * MIB
"""The largest result in `SHORT_LANE`."""
MAX_READERS = 2
"""With two, the kv-server reads one page while this process encodes another. More would only delay small requests."""
REUSE_WEIGHT: Final = 1 / 16
"""A connection's only reader counts this much against `MAX_READERS` if it reuses a response, which costs little."""
MAX_BUDGET_BYTES: Final = 64 * MIB
BUDGET_DIVISOR: Final = 16
"""The budget of a lane is at most this fraction of the node's memory limit."""
CONNECTION_SHARE_DIVISOR: Final = 4
MAX_WAITING_BYTES = 128 * MIB
"""The limit on the requests that wait in a lane."""
WAITING_OVERHEAD_BYTES: Final = 4_096
"""What each waiting request counts in addition to its size."""
MAX_RESPONSE_BYTES: Final = 2**31 - 1
"""The limit of protobuf, and of etcd."""
STALL_TIMEOUT_S = 3.0
MIN_PROGRESS_BYTES = 256 << 10
"""A client counts as not reading until it has read this much more."""
STALL_CHECK_INTERVAL_S = 0.25
SLOW_CHECK_COUNT: Final = 2
"""A client is slow once it has lagged in this many checks more than it has kept up. The count stops at twice that."""

_DISPLACED_CAUSE: Final = "their clients read slowly, and other clients need the memory; give the node more memory"

log = logging.getLogger("danube_raft.etcd")


class TakeTurn(NamedTuple):
    """A procedure yields this before each large read. It resumes when it may read, or with EtcdError."""

    lane_name: LaneName
    held_bytes: int = 0
    """The memory that the procedure holds for its response."""
    ticket: ListTicket | None = None


class TurnResult(NamedTuple):
    """The result of a procedure that has a turn. The receiver must send the response with the turn, or release it."""

    response: Any
    turn: Turn


class Turn:
    """A read in a lane. It waits, then reads, then sends."""

    def __init__(self, lane: Lane, exchange: Exchange, ticket: ListTicket | None = None) -> None:
        self.lane = lane
        self.ticket = ticket
        self.exchange = exchange
        self.waiting_bytes = exchange.message_bytes + WAITING_OVERHEAD_BYTES
        self.held_bytes = 0
        self.granted_bytes = 0
        """Up to this size, the response reuses the memory of aborted reads, which the system may not show as free."""
        self.is_sending = False
        self.resume: Callable[[EtcdError | None], None] | None = None
        """Continues the procedure. It is set while the turn waits to start, or to read its next page."""

    def release(self) -> None:
        """End the turn, or stop waiting for it."""
        self.lane.release(self)


class _Delivery:
    """The responses that are being sent on one connection, and how fast its client reads them."""

    def __init__(self) -> None:
        self.turns: dict[Turn, None] = {}
        self.stalled_s = 0.0
        """How long the client has been reading less than `MIN_PROGRESS_BYTES`."""
        self._progress_bytes = 0
        self._bytes_since_check = 0
        self._lag_count = 0

    @property
    def held_bytes(self) -> int:
        return sum([turn.held_bytes for turn in self.turns])

    @property
    def is_slow(self) -> bool:
        return self._lag_count >= SLOW_CHECK_COUNT

    def record(self, size_bytes: int) -> None:
        self._bytes_since_check += size_bytes
        self._progress_bytes += size_bytes
        if self._progress_bytes >= MIN_PROGRESS_BYTES:
            self.stalled_s = 0.0
            self._progress_bytes = 0

    def check_rate(self) -> None:
        """Time is counted in checks, so that a pause of this process does not count against the client."""
        self.stalled_s += STALL_CHECK_INTERVAL_S
        bytes_per_s = self._bytes_since_check / STALL_CHECK_INTERVAL_S
        self._bytes_since_check = 0
        is_too_slow = bytes_per_s * STALL_TIMEOUT_S < self.held_bytes
        if is_too_slow and any(turn.exchange.is_blocked for turn in self.turns):
            self._lag_count = min(self._lag_count + 1, 2 * SLOW_CHECK_COUNT)
        else:
            self._lag_count = max(self._lag_count - 1, 0)


class Lane:
    """A queue of reads, and the turns that share its budget."""

    def __init__(self) -> None:
        self.budget_bytes = MAX_BUDGET_BYTES
        self.has_memory_for: Callable[[int], bool] = lambda _: True
        """Whether a response that holds this many bytes, more than the budget, may grow."""
        self.measure_spare_bytes: Callable[[int], int] = lambda _: 0
        """Returns the memory that slow clients may hold, given what they hold now."""

        self._order: WaitingTurns[Turn] = WaitingTurns()
        self._waiting = self._order.by_connection
        self.lifo = self._order.lifo
        self._shared_lists = SharedLists(lambda: self.budget_bytes // CONNECTION_SHARE_DIVISOR)
        self._waiting_bytes = 0

        self._started: dict[Turn, None] = {}
        """The turns that are charged to the budget."""
        self._started_bytes = 0
        self._readers: dict[Turn, float] = {}
        """The started turns that do not send yet, each with its weight."""
        self._parked: dict[Turn, None] = {}

        self._deliveries: dict[object, _Delivery] = {}
        """By connection, for those with a turn that sends."""
        self._blocked_s = 0.0
        """How long other clients have waited for slow clients since a response was last completed."""
        self._aborted_connections: WeakSet[object] = WeakSet()
        self._was_newest_started = False
        self._stall_timer: asyncio.TimerHandle | None = None
        self._is_advancing = False

    def take(self, turn: Turn, held_bytes: int, resume: Callable[[EtcdError | None], None]) -> None:
        """Call `resume` when `turn` may read a page, or with the reason why it may not."""
        if turn not in self._started:
            if self._waiting_bytes >= MAX_WAITING_BYTES:
                resume(server_error(Status.RESOURCE_EXHAUSTED, "too many requests"))
                return
            self._start_waiting(turn)
        elif held_bytes > self.budget_bytes and (cause := self._find_memory(turn, held_bytes)):
            text = f"the response exceeds {held_bytes // MIB} MiB, and {cause}; use a limit, or RangeStream"
            resume(server_error(Status.RESOURCE_EXHAUSTED, text))
            return

        self.set_held_bytes(turn, held_bytes)
        turn.resume = resume
        self._advance()

    def set_held_bytes(self, turn: Turn, held_bytes: int) -> None:
        """Record the memory that a turn holds."""
        if turn in self._started:
            self._started_bytes += held_bytes - turn.held_bytes
        turn.held_bytes = held_bytes

    def _add_to_budget(self, turn: Turn) -> None:
        if turn not in self._started:
            self._started[turn] = None
            self._started_bytes += turn.held_bytes

    def _remove_from_budget(self, turn: Turn) -> None:
        if turn in self._started:
            del self._started[turn]
            self._started_bytes -= turn.held_bytes

    def _find_memory(self, turn: Turn, held_bytes: int) -> str:
        """Make room for a response above the budget. Returns why it may not grow, or an empty string."""
        if held_bytes > MAX_RESPONSE_BYTES:
            return "gRPC cannot carry a larger message"

        parked_bytes = sum([other.held_bytes for other in self._parked])
        if held_bytes < turn.granted_bytes or self.has_memory_for(held_bytes + parked_bytes):
            return ""

        slow_turns = self._find_slow_turns()
        if slow_turns and self._can_displace(turn.exchange.connection):
            connection = slow_turns[-1].exchange.connection
            turn.granted_bytes = held_bytes + self._deliveries[connection].held_bytes
            if connection is not turn.exchange.connection:
                self._abort_reads({connection}, _DISPLACED_CAUSE)
                return ""
        return "this node does not have the memory for more"

    def start_sending(self, turn: Turn, size_bytes: int) -> Callable[[int], None]:
        """Charge a complete response to its turn. Returns a function to report the bytes that have been sent."""
        turn.is_sending = True
        self._readers.pop(turn, None)
        self.set_held_bytes(turn, size_bytes)
        self._add_to_budget(turn)

        delivery = self._deliveries.setdefault(turn.exchange.connection, _Delivery())
        delivery.turns[turn] = None
        self._aborted_connections.discard(turn.exchange.connection)

        if self._stall_timer is None:
            self._schedule_stall_check()
        self._advance()
        return delivery.record

    def release(self, turn: Turn) -> None:
        """Remove a turn, if it is still in this lane."""
        connection = turn.exchange.connection
        turn.resume = None
        is_waiting = turn in self._waiting.get(connection, ())
        if not (is_waiting or turn in self._started or turn in self._parked):
            return

        if turn.ticket is not None:
            self._shared_lists.remove(turn.ticket)
        if is_waiting:
            self._stop_waiting(turn)
            return

        if turn.is_sending:
            self._stop_sending(turn)
        self._readers.pop(turn, None)
        self._parked.pop(turn, None)
        self._remove_from_budget(turn)
        self._advance()

    def _stop_sending(self, turn: Turn) -> None:
        connection = turn.exchange.connection
        if turn in self._started and connection not in self._aborted_connections:
            self._blocked_s = 0.0
        del self._deliveries[connection].turns[turn]
        if not self._deliveries[connection].turns:
            del self._deliveries[connection]
        if not self._deliveries and self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def _start_waiting(self, turn: Turn) -> None:
        identical_count = 0
        if turn.ticket is not None:
            identical_count = self._shared_lists.counts[turn.ticket.request]
            self._shared_lists.add(turn.ticket)
        self._order.add(turn.exchange.connection, turn, identical_count)
        self._waiting_bytes += turn.waiting_bytes

    def _stop_waiting(self, turn: Turn) -> None:
        self._order.remove(turn.exchange.connection, turn)
        self._waiting_bytes -= turn.waiting_bytes

    @property
    def is_full(self) -> bool:
        """Whether the turns other than the largest use the whole budget."""
        excess_bytes = self._started_bytes - self.budget_bytes
        return excess_bytes >= 0 and all(turn.held_bytes <= excess_bytes for turn in self._started)

    def _advance(self) -> None:
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while (turn := self._select_next()) is not None:
                resume = turn.resume
                if resume is None:
                    break
                if turn not in self._started:
                    self._start_reading(turn)
                turn.resume = None
                self._order.charge_page(turn.exchange.connection)
                resume(None)
        finally:
            self._is_advancing = False

    def _start_reading(self, turn: Turn) -> None:
        self._stop_waiting(turn)
        weight = 1.0
        if turn.ticket is not None and (outcome := turn.ticket.find_outcome()) is not None:
            turn.held_bytes = outcome.size_bytes
            if all(reader.exchange.connection is not turn.exchange.connection for reader in self._readers):
                weight = REUSE_WEIGHT
        self._readers[turn] = weight
        self._add_to_budget(turn)

    def _select_next(self) -> Turn | None:
        """The turn that may read a page now."""
        readers = list(self._readers)
        paused = [turn for turn in readers if turn.resume is not None]
        if self.is_full:
            # Two reads of the same range would otherwise take turns at being the largest, and both grow.
            largest = max(self._started, key=lambda turn: turn.held_bytes)
            may_grow = largest in paused and paused == readers
            return largest if may_grow else None
        if paused:
            return paused[0]

        if sum(self._readers.values()) + 1 > MAX_READERS or not self._waiting:
            return None
        next_turn = next(filter(self._is_within_share, self._order.iterate_in_order()), None)
        if next_turn is None:
            return None

        # While slow clients block the lane, every other turn goes to the newest read.
        self._was_newest_started = self._blocked_s > 0 and not self._was_newest_started
        if self._was_newest_started:
            heads = filter(self._is_within_share, self._order.iterate_newest_first())
            return next((turn for turn in heads if self._can_displace(turn.exchange.connection)), next_turn)
        return next_turn

    def _is_within_share(self, turn: Turn) -> bool:
        """Whether the turn's connection holds less than its share. Memory limits how many connections do not."""
        connection = turn.exchange.connection
        held_bytes = sum([reader.held_bytes for reader in self._readers if reader.exchange.connection is connection])
        if connection in self._deliveries:
            held_bytes += self._deliveries[connection].held_bytes
        return held_bytes * CONNECTION_SHARE_DIVISOR < self.budget_bytes

    def _schedule_stall_check(self) -> None:
        self._stall_timer = asyncio.get_running_loop().call_later(STALL_CHECK_INTERVAL_S, self._check_stalls)

    def _check_stalls(self) -> None:
        self._schedule_stall_check()
        for delivery in self._deliveries.values():
            delivery.check_rate()

        timeout_s = limits.SLOW_READER_TIMEOUT_S
        stalled = {connection for connection, delivery in self._deliveries.items() if delivery.stalled_s > timeout_s}
        self._abort_reads(stalled, "their clients did not read the responses")

        unparked_turns = self._park_slow_turns()
        paused_connections = [turn.exchange.connection for turn in self._readers if turn.resume is not None]
        if not any(map(self._can_displace, itertools.chain(paused_connections, self._waiting))):
            self._blocked_s = 0.0
        elif unparked_turns and self.is_full:
            self._blocked_s += STALL_CHECK_INTERVAL_S
            if self._blocked_s > STALL_TIMEOUT_S:
                self._abort_reads({turn.exchange.connection for turn in unparked_turns}, _DISPLACED_CAUSE)

        self._advance()

    def _find_slow_turns(self) -> list[Turn]:
        """The parked turns, followed by the other responses for slow clients."""
        senders = [turn for turn in self._started if turn.is_sending]
        return [*self._parked, *(turn for turn in senders if self._deliveries[turn.exchange.connection].is_slow)]

    def _park_slow_turns(self) -> list[Turn]:
        """Divide the spare memory, which changes with the store. Returns the turns for which it does not suffice."""
        if not (slow_turns := self._find_slow_turns()):
            return []
        spare_bytes = self.measure_spare_bytes(sum([turn.held_bytes for turn in slow_turns]))
        self._parked = {}
        for turn in slow_turns:
            if turn.held_bytes <= spare_bytes:
                spare_bytes -= turn.held_bytes
                self._parked[turn] = None
                self._remove_from_budget(turn)
            else:
                self._add_to_budget(turn)
        return [turn for turn in slow_turns if turn in self._started]

    def _can_displace(self, connection: object) -> bool:
        """Whether the reads of a connection take precedence over the responses for slow clients."""
        is_slow = connection in self._deliveries and self._deliveries[connection].is_slow
        return not is_slow and connection not in self._aborted_connections

    def _abort_reads(self, connections: set[object], cause: str) -> None:
        if not connections:
            return
        self._aborted_connections.update(connections)
        # The waiting turns go first, or they would start in place of the others.
        turns = [turn for connection in connections for turn in self._waiting.get(connection, ())]
        turns += [turn for turn in (*self._started, *self._parked) if turn.exchange.connection in connections]
        log.warning("aborted %d large reads on the etcd port: %s", len(turns), cause)
        for turn in turns:
            turn.exchange.abort()


def create_lanes() -> dict[LaneName, Lane]:
    """The lanes of one port."""
    return {SHORT_LANE: Lane(), LONG_LANE: Lane()}


def send_response(call: Rpc, result: Any, long_lane: Lane) -> None:
    """Complete a call with the result of a procedure.

    An unexpectedly large response to a write gets a turn at once, or else falls under the limits of the port.
    """
    if type(result) is TurnResult:
        response, turn = result
    else:
        response = result
        turn = None
    message = response if type(response) is ChunkedMessage else ChunkedMessage(response)

    if call.exchange.is_finished:
        call.finish()
    elif message.size_bytes <= SMALL_READ_BYTES or (turn is None and long_lane.is_full):
        call.finish(message.SerializeToString())
    else:
        _send_in_parts(call, message, turn or Turn(long_lane, call.exchange))
        return

    if turn is not None:
        turn.release()


def _send_in_parts(call: Rpc, message: ChunkedMessage, turn: Turn) -> None:
    def on_progress(sent_bytes: int) -> None:
        turn.lane.set_held_bytes(turn, message.size_bytes - message.freed_bytes)
        record_progress(sent_bytes)

    def on_close() -> None:
        if message.items:
            # The turn started too late for its client, and so would the next one in the order of arrival.
            turn.lane.lifo.record_loss(call.exchange.connection)
        turn.release()

    call.exchange.on_close = on_close
    record_progress = turn.lane.start_sending(turn, message.size_bytes)
    call.finish_with_parts(message, on_progress)
