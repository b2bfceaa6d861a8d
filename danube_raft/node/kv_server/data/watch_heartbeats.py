"""Reports to idle clients that this node is up to date, at the cost of one ReadIndex round for all of them.

Without heartbeats, each client with a watch sends its own linearizable reads (`client/aio/watch_check.py`).

- A heartbeat is sent when a round has been confirmed and applied. A node that lags therefore sends none, or late ones.
- It carries the time from the client's request to the start of the round, so that the client can compute its age
  without a shared clock.
- A connection has at most one stream of heartbeats, which expires, because its client may have stopped reading.
- The interval grows with the number of streams, up to the `timeout_ms` of the request. A request without a timeout
  keeps the shortest interval, because its client would replace each missing heartbeat with a read.
- Time is divided into *slots* of the shortest interval. A round visits only the streams whose slot has come.

`reads.py` runs the rounds.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque

from danube_raft.config import NEVER
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.service import Replica
from danube_raft.wire.client import REQUEST_ID, TIMEOUT_MS
from danube_raft.wire.watch_operations import (
    HEARTBEAT_INTERVAL_MS,
    HEARTBEAT_STREAM_MS,
    MAX_HEARTBEAT_INTERVAL_MS,
    WatchHeartbeatResult,
)

STREAMS_PER_SLOT = 100
INTERVAL_EXPONENT = 1.5
"""Above 1, because the interval also spreads the reconnects of a failover, and those cost more than heartbeats."""
MAX_INTERVAL_SLOTS = MAX_HEARTBEAT_INTERVAL_MS // HEARTBEAT_INTERVAL_MS


class WatchHeartbeats:
    """The heartbeat streams of a node."""

    def __init__(self, replica: Replica) -> None:
        self.next_round_at = NEVER
        self.needed_until = 0
        """Until this time, the rounds also run for the polls of `long_polls.py`."""
        self.confirmed_at = -NEVER
        """The start of the newest round that has been confirmed and applied."""
        self.round_id = 0
        """The oldest round that heartbeats wait for, or 0."""
        self._rounds: deque[tuple[int, int]] = deque(maxlen=MAX_INTERVAL_SLOTS)
        """The ID and start time of each incomplete round. On a busy node, a round outlasts the start of the next."""
        self._replica = replica
        self._slot_by_connection: OrderedDict[bytes, int] = OrderedDict()
        """In the order in which the streams expire."""
        self._requests_by_slot: dict[int, dict[bytes, ClientRequest]] = {}

    @property
    def unconfirmed_since(self) -> int:
        """The start of the oldest incomplete round, or NEVER."""
        if not self._rounds:
            return NEVER
        _, started_at = self._rounds[0]
        return started_at

    def open_stream(self, request: ClientRequest, now: int) -> None:
        """Start or replace the stream of the request's connection."""
        self.connection_closed(request.envelope[0])
        interval_ms = _select_interval_ms(request, len(self._slot_by_connection) + 1)
        self._schedule(request, now + interval_ms - HEARTBEAT_INTERVAL_MS)
        if interval_ms > HEARTBEAT_INTERVAL_MS:
            # This needs no round, so it also calms the clients of a node that is too busy to complete one.
            self._replica.respond(request, WatchHeartbeatResult(None, interval_ms))
        self.next_round_at = min(self.next_round_at, now + HEARTBEAT_INTERVAL_MS)

    def _schedule(self, request: ClientRequest, due_at: int) -> None:
        identity = request.envelope[0]
        slot = due_at // HEARTBEAT_INTERVAL_MS
        self._slot_by_connection[identity] = slot
        self._requests_by_slot.setdefault(slot, {})[identity] = request

    def is_open(self, identity: bytes, request_id: int) -> bool:
        """Whether this request is the stream of its connection."""
        slot = self._slot_by_connection.get(identity)
        return slot is not None and self._requests_by_slot[slot][identity].fields[REQUEST_ID] == request_id

    def connection_closed(self, identity: bytes) -> None:
        """Drop the stream of a connection."""
        if (slot := self._slot_by_connection.pop(identity, None)) is not None:
            del self._requests_by_slot[slot][identity]
            if not self._requests_by_slot[slot]:
                del self._requests_by_slot[slot]

    def try_start_round(self, round_id: int, now: int) -> bool:
        """Drop the expired streams, and return whether the caller must send this round."""
        while self._slot_by_connection:
            identity, slot = next(iter(self._slot_by_connection.items()))
            if now < self._requests_by_slot[slot][identity].arrived_at + HEARTBEAT_STREAM_MS:
                break
            self.connection_closed(identity)

        if self._slot_by_connection or now < self.needed_until:
            self._rounds.append((round_id, now))
            self.round_id = self._rounds[0][0]
            self.next_round_at = now + HEARTBEAT_INTERVAL_MS
            return True
        self._rounds.clear()
        self.round_id = 0
        self.next_round_at = NEVER
        return False

    def complete_rounds(self, applied_round_id: int, now: int) -> None:
        """Send the heartbeats that are due. `applied_round_id` is at least `round_id`."""
        while 0 < self.round_id <= applied_round_id:
            _, started_at = self._rounds.popleft()
            self.round_id = self._rounds[0][0] if self._rounds else 0
        self.confirmed_at = started_at

        due_slots = [slot for slot in self._requests_by_slot if slot <= started_at // HEARTBEAT_INTERVAL_MS]
        due_requests = [request for slot in due_slots for request in self._requests_by_slot.pop(slot).values()]
        for request in due_requests:
            interval_ms = _select_interval_ms(request, len(self._slot_by_connection))
            if request.arrived_at <= started_at and now <= started_at + interval_ms:
                self._schedule(request, started_at + interval_ms)
                result = WatchHeartbeatResult(started_at - request.arrived_at, interval_ms)
                fields = result if interval_ms > HEARTBEAT_INTERVAL_MS else result[:-1]
                # The age of the stream must not count as latency in the usage statistics.
                self._replica.respond(request._replace(arrived_at=now), fields)
            else:
                self._schedule(request, started_at)


def _select_interval_ms(request: ClientRequest, stream_count: int) -> int:
    accepted_slots = (request.fields[TIMEOUT_MS] or 0) // HEARTBEAT_INTERVAL_MS
    needed_slots = math.ceil(math.pow(stream_count / STREAMS_PER_SLOT, INTERVAL_EXPONENT))
    return HEARTBEAT_INTERVAL_MS * max(1, min(needed_slots, accepted_slots, MAX_INTERVAL_SLOTS))
