"""A connection's *backlog* is the memory of the calls that it has started, until it has read their responses.

    a small read in flight       what is set aside for its result. A larger result makes it a large read
    a large read that waits      its request. `large_read_queue.py` counts its response
    a response that is queued    its size

It is the credit of the call queues, so a connection starts no more calls than it reads. The limit is the responses'
share, of which one connection gets half.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from danube_raft.etcd.grpc.call import Rpc
from danube_raft.etcd.grpc.exchange import Connection, ignore
from danube_raft.etcd.grpc.limits import MAX_FRAME_BYTES
from danube_raft.etcd.grpc.send_buffers import CREDIT_FRACTION, SMALL_QUEUE_FRACTION
from danube_raft.flow.credit import Credit
from danube_raft.flow.memory import MemoryAccount
from danube_raft.flow.ticket import REQUEST_OVERHEAD_BYTES

MIN_BACKLOG_BYTES: Final = 32 << 10
READ_FRACTION: Final = 3 / 8
"""Of the limit. It is below one connection's half, so that a burst of reads alone delays none of its other calls."""
RESERVATION_DIVISOR: Final = 64
"""A read sets aside what is free of that fraction, divided by this number."""
MIN_RESERVATION_BYTES: Final = 5 << 10
OVERSHOOT_FACTOR: Final = 1.25
"""Reads exceed the limit by the minimum of each connection, which must cost no call."""


class Backlogs(Credit[Connection]):
    """The backlogs of all connections of a port."""

    def __init__(self, memory: MemoryAccount) -> None:
        super().__init__(lambda: memory.response_bytes, fraction=1, min_bytes=MIN_BACKLOG_BYTES)
        self._memory = memory

    @property
    def is_full(self) -> bool:
        """Whether every connection is left with the minimum."""
        return self.total_bytes >= self._memory.response_bytes

    def reserve(self, connection: Connection, max_bytes: int) -> int:
        """Set aside up to `max_bytes` for a read, and return the amount, which the caller must subtract later."""
        free_bytes = int(READ_FRACTION * self._memory.response_bytes) - self.total_bytes
        if free_bytes < RESERVATION_DIVISOR * max_bytes:
            max_bytes = min(max_bytes, max(free_bytes // RESERVATION_DIVISOR, MIN_RESERVATION_BYTES))
        self.add(connection, max_bytes)
        return max_bytes

    def send(self, call: Rpc, message: bytes) -> None:
        """Complete a call with a whole response."""
        call.finish(message)
        exchange = call.exchange
        # An exchange drops its callbacks when it closes.
        if exchange.on_close is ignore:
            return

        if len(message) > MAX_FRAME_BYTES and self._is_over_ceiling(exchange.connection):
            exchange.on_close = ignore
            exchange.abort()
            return
        exchange.held_bytes = len(message) + REQUEST_OVERHEAD_BYTES
        self.add(exchange.connection, exchange.held_bytes)
        exchange.on_close = partial(self.add, exchange.connection, -exchange.held_bytes)

    def _is_over_ceiling(self, connection: Connection) -> bool:
        """Only the results of writes get here, because their size is unknown until they have had their effect."""
        ceiling_bytes = self._memory.response_bytes + self._memory.overdraft_bytes
        fraction = SMALL_QUEUE_FRACTION if self.total_bytes > OVERSHOOT_FACTOR * ceiling_bytes else CREDIT_FRACTION
        return self.bytes_by_connection.get(connection, 0) > fraction * ceiling_bytes
