"""Backpressure for each connection: it may take more of a limit only while it holds a part of what is free.

    held by the connection ≤ max(minimum, fraction · (limit - held by all))

Each slow connection thus leaves room for the next, and none is visited to compute its credit (Choudhury and Hahne,
"Dynamic queue length thresholds for shared-memory packet switches"). A connection that holds nothing always has room,
so the owner decides what happens at the limit.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

ConnectionT = TypeVar("ConnectionT")


class Credit(Generic[ConnectionT]):
    """The memory that connections hold of one limit."""

    def __init__(self, get_limit_bytes: Callable[[], float], fraction: float, min_bytes: int = 0) -> None:
        self.get_limit_bytes = get_limit_bytes
        self.total_bytes = 0
        self.bytes_by_connection: dict[ConnectionT, int] = {}
        """Only for those that hold any."""
        self.on_release: list[Callable[[ConnectionT], None]] = []
        """Each is called with a connection that has returned memory."""
        self._fraction = fraction
        self._min_bytes = min_bytes

    def has_room(self, connection: ConnectionT) -> bool:
        """Whether a connection may take more."""
        held_bytes = self.bytes_by_connection.get(connection, 0)
        if held_bytes <= self._min_bytes:
            return True
        return held_bytes <= self._fraction * (self.get_limit_bytes() - self.total_bytes)

    def add(self, connection: ConnectionT, change_bytes: int) -> None:
        """Record that a connection has taken memory, or with a negative number, returned it."""
        self.total_bytes += change_bytes
        if held_bytes := self.bytes_by_connection.pop(connection, 0) + change_bytes:
            self.bytes_by_connection[connection] = held_bytes
        if change_bytes < 0:
            for callback in self.on_release:
                callback(connection)
