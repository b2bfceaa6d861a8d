"""The small responses and watch events that clients have yet to read: the share `MemoryAccount.response_bytes`.

Whatever can wait stops before the share is used up, and so before anything is lost:

    1/2                       small reads set aside what they may return; less as this point comes closer
    3/4                       the credit of all connections together; beyond its credit, a connection's watches pause
    7/8                       the share is *full*: all watches pause
    all, and the overdraft    a call whose response would have to be queued is reset

A connection's credit is what the connections leave of the three quarters. So n slow connections converge on equal
parts, one part stays free for the next, and no connection is visited to compute it.

The results of writes and the events of one revision cannot wait. What they add to a connection beyond its largest
credit is *excess*. It draws on the overdraft, so that it does not fill the share for the other connections.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from danube_raft.flow.memory import MemoryAccount

READ_FRACTION: Final = 1 / 2
CREDIT_FRACTION: Final = 3 / 4
FULL_FRACTION: Final = 7 / 8
SMALL_QUEUE_FRACTION: Final = 1 / 256
"""A connection that holds less loses no call because of what others hold."""
RESERVATION_DIVISOR: Final = 128
"""A read sets aside the free memory for reads, divided by this number."""
MIN_RESERVATION_BYTES: Final = 5 << 10
"""The call windows limit the reads in flight, and so the total of these."""


class SendBuffers:
    """The account of all connections of a port."""

    def __init__(self, memory: MemoryAccount | None = None) -> None:
        self.memory = memory or MemoryAccount()
        self.total_bytes = 0
        self.reserved_bytes = 0
        """What the small reads in flight may return."""
        self.is_full = False
        self.is_large_read_waiting: Callable[[], bool] = lambda: False
        """Whether a large read waits for memory that the unsent large responses hold."""
        self._excess_bytes = 0

    def add(self, change_bytes: int, excess_change_bytes: int = 0) -> None:
        """Record that memory was taken, or with a negative number, freed."""
        self.total_bytes += change_bytes
        self._excess_bytes += excess_change_bytes
        counted_bytes = self.total_bytes - min(self._excess_bytes, self.memory.overdraft_bytes)
        self.is_full = counted_bytes >= FULL_FRACTION * self.memory.response_bytes

    def find_excess(self, queued_bytes: int) -> int:
        """The excess of a connection that has this much queued."""
        return max(0, queued_bytes - int(CREDIT_FRACTION / 2 * self.memory.response_bytes))

    def reserve(self, max_bytes: int) -> int:
        """Set aside up to `max_bytes` for a read, which later subtracts the result from `reserved_bytes`."""
        free_bytes = int(READ_FRACTION * self.memory.response_bytes) - self.total_bytes - self.reserved_bytes
        if free_bytes < RESERVATION_DIVISOR * max_bytes:
            max_bytes = min(max_bytes, max(free_bytes // RESERVATION_DIVISOR, MIN_RESERVATION_BYTES))
        self.reserved_bytes += max_bytes
        return max_bytes

    @property
    def max_message_bytes(self) -> float:
        """The largest message that may be queued at once. It leaves its connection room for as much again."""
        return CREDIT_FRACTION * (self.memory.response_bytes + self.memory.overdraft_bytes) / 2

    def has_credit(self, queued_bytes: int) -> bool:
        """Whether a connection that has this much queued may get more events."""
        return queued_bytes < CREDIT_FRACTION * self.memory.response_bytes - self.total_bytes

    def is_over_limit(self, queued_bytes: int) -> bool:
        """Whether a connection that has this much queued must not queue another response."""
        share_bytes = self.memory.response_bytes + self.memory.overdraft_bytes
        fraction = SMALL_QUEUE_FRACTION if self.total_bytes > share_bytes else CREDIT_FRACTION
        return queued_bytes > fraction * share_bytes
