"""The memory that a port holds for clients that have yet to read it: the share `MemoryAccount.response_bytes`.

Whatever can wait stops before the share is used up, and so before anything is lost:

    1/2 in large responses    large reads wait
    3/4                       the credit of all connections together; beyond its credit, a connection's watches pause
    7/8                       the share is *full*: all watches and large reads wait
    all, and the overdraft    a call whose response would have to be queued is reset

A connection's credit is what the connections leave of the three quarters. So n slow connections converge on equal
parts, one part stays free for the next, and no connection is visited to compute it.

One rule applies to a client that does not read (`port.py`): its connection is closed, the largest first, while the
share is full, or if it has almost stopped while large reads wait. Otherwise it has `SLOW_READER_TIMEOUT_S`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from danube_raft.flow.memory import MemoryAccount

LARGE_FRACTION: Final = 1 / 2
CREDIT_FRACTION: Final = 3 / 4
FULL_FRACTION: Final = 7 / 8
SMALL_QUEUE_FRACTION: Final = 1 / 256
"""A connection that holds less loses no call because of what others hold."""


class SendBuffers:
    """The account of all connections of a port."""

    def __init__(self, memory: MemoryAccount | None = None) -> None:
        self.memory = memory or MemoryAccount()
        self.total_bytes = 0
        self.large_bytes = 0
        """The part of the total that large reads hold."""
        self.is_full = False
        self.read_wait_checks: int | None = None
        """How many of the port's checks have passed since large reads began to wait for memory; None if they do not."""
        self.on_room: Callable[[], None] = lambda: None
        """Called when large reads have waited for memory, and may continue."""

    def add(self, change_bytes: int) -> None:
        """Record that memory was taken, or with a negative number, freed."""
        self.total_bytes += change_bytes
        self.is_full = self.total_bytes >= FULL_FRACTION * self.memory.response_bytes
        if self.read_wait_checks is not None and self.has_room_for_reads:
            self.read_wait_checks = None
            self.on_room()

    @property
    def has_room_for_reads(self) -> bool:
        """Whether a large read may read a page."""
        return not self.is_full and self.large_bytes < LARGE_FRACTION * self.memory.response_bytes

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
