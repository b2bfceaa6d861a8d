"""Keeps a client's concurrent writes in the order in which they started. No I/O.

A node applies the writes of one connection in order, and the cluster applies only the first attempt of each write. So
one rule suffices, wherever hedges and failovers send the attempts:

    Before a write is sent on a connection, every earlier unfinished write has been sent on that connection.

    slow node    1  2  3
    other node      2' 3' 4       1 has finished; 2 and 3 are hedged ahead of 4

The rule costs at most one hedge per write and connection. It does not order a write that a node rejects or loses while
it accepts a later write, as may happen during an overload or a change of leader.
"""

from __future__ import annotations

from typing import Generic, TypeVar

T = TypeVar("T")


class WriteOrder(Generic[T]):
    """The unfinished writes, numbered from 1 in starting order, and how far each connection has got in them."""

    def __init__(self) -> None:
        self.sent_number_by_endpoint: dict[str, int] = {}
        """Every unfinished write up to this number has been sent on the endpoint's current connection."""
        self._writes: dict[int, tuple[T, int]] = {}
        """Each write and its size in bytes, by number."""
        self._last_number = 0
        self._total_bytes = 0

    def count_other_bytes(self, number: int) -> int:
        """Return the size of the unfinished writes besides write `number`, or of all of them for 0."""
        if not number:
            return self._total_bytes
        _, own_bytes = self._writes[number]
        return self._total_bytes - own_bytes

    @property
    def oldest(self) -> T:
        """The unfinished write that started first, which must exist."""
        return next(iter(self._writes.values()))[0]

    @property
    def newest(self) -> T | None:
        """The unfinished write that started last."""
        writes = self._writes
        if not writes:
            return None
        write, _ = writes.get(self._last_number) or next(reversed(writes.values()))
        return write

    def add(self, write: T, size_bytes: int) -> int:
        """Append a write, and return its number."""
        self._last_number += 1
        self._writes[self._last_number] = write, size_bytes
        self._total_bytes += size_bytes
        return self._last_number

    def remove(self, number: int) -> None:
        """Forget a write that has finished."""
        _, size_bytes = self._writes.pop(number)
        self._total_bytes -= size_bytes

    def list_unsent_predecessors(self, endpoint: str, number: int) -> list[T]:
        """Return the writes that must be sent to `endpoint` before the unfinished write `number`, in order."""
        first_number = max(self.sent_number_by_endpoint.get(endpoint, 0) + 1, next(iter(self._writes)))
        return [self._writes[earlier][0] for earlier in range(first_number, number) if earlier in self._writes]
