"""The watch events that clients have yet to read, and the buffers of transports: the share `response_bytes`.

    3/4                       the credit of all connections together; beyond its credit, a connection's watches pause
    7/8                       the share is *full*: watches pause, unless their events are small for what is left
    all, and the overdraft    a stream whose data would have to be queued is reset

A connection's credit is what the connections leave of the three quarters. So n slow connections converge on equal
parts, one part stays free for the next, and no connection is visited to compute it.

The events of one revision cannot wait. What they add to a connection beyond its largest credit is *excess*. It draws on
the overdraft, so that it does not fill the share for the other connections.

The response of a unary call is counted by its handler, so that slow watchers delay no read, and slow readers no watch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from danube_raft.flow.memory import MemoryAccount

CREDIT_FRACTION: Final = 3 / 4
FULL_FRACTION: Final = 7 / 8
SMALL_QUEUE_FRACTION: Final = 1 / 256
"""A connection that holds less loses no call because of what others hold."""
SMALL_EVENTS_FRACTION: Final = 1 / 16
"""Of what a full share has left. Slow watchers get their events in large batches, so they leave it to the others."""


class SendBuffers:
    """The account of all connections of a port."""

    def __init__(self, memory: MemoryAccount | None = None) -> None:
        self.memory = memory or MemoryAccount()
        self.total_bytes = 0
        self.is_full = False
        self.are_calls_waiting: Callable[[], bool] = lambda: False
        """Whether calls wait for the memory of unsent unary responses."""
        self._excess_bytes = 0
        self._counted_bytes = 0

    def add(self, change_bytes: int, excess_change_bytes: int = 0) -> None:
        """Record that memory was taken, or with a negative number, freed."""
        self.total_bytes += change_bytes
        self._excess_bytes += excess_change_bytes
        self._counted_bytes = self.total_bytes - min(self._excess_bytes, self.memory.overdraft_bytes)
        self.is_full = self._counted_bytes >= FULL_FRACTION * self.memory.response_bytes

    def find_excess(self, queued_bytes: int) -> int:
        """The excess of a connection that has this much queued."""
        return max(0, queued_bytes - int(CREDIT_FRACTION / 2 * self.memory.response_bytes))

    def has_room_for_events(self, size_bytes: float) -> bool:
        """Whether a batch of events may be queued."""
        free_bytes = self.memory.response_bytes - self._counted_bytes
        return not self.is_full or size_bytes < SMALL_EVENTS_FRACTION * free_bytes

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
