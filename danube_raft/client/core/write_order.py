"""Keeps a client's concurrent writes in the order in which they started. No I/O.

A node applies the writes of one connection in order, and the cluster applies only the first attempt of each write. So
one rule suffices, wherever hedges and failovers send the attempts:

    Before a write is sent on a connection, every earlier unfinished write has been sent on that connection.

    slow node    1  2  3
    other node      2' 3' 4       1 has finished; 2 and 3 are hedged ahead of 4

These are *ordering hedges*, and the rule costs at most one per write and connection. It does not order a write that a
node rejects or loses while it accepts a later write, as may happen during an overload or a change of leader.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from danube_raft.client.core.pending_call import PendingCall, Requests
from danube_raft.client.core.retry_budget import REQUEST_OVERHEAD_BYTES


class WriteOrder:
    """The unfinished writes, numbered from 1 in starting order, and how far each connection has got in them."""

    def __init__(self) -> None:
        self.last_number = 0
        self.total_bytes = 0
        """The size of the unfinished writes."""
        self._writes: dict[int, tuple[PendingCall, int]] = {}
        """Each write and its size in bytes, by number."""
        self._sent_number_by_link: dict[str, int] = {}
        """Every unfinished write up to this number has been sent on the current connection with this link name."""

    # ---------------------------------------------------------------- the unfinished writes

    def add(self, write: PendingCall) -> None:
        """Append a write that has just started, and set its number. It has a size only if its attempt is queued."""
        size_bytes = REQUEST_OVERHEAD_BYTES + (len(write.queue[write]) if write.queue else 0)
        self.last_number += 1
        self._writes[self.last_number] = write, size_bytes
        self.total_bytes += size_bytes
        write.write_number = self.last_number

    def remove(self, write: PendingCall) -> None:
        """Forget a write that has finished."""
        _, size_bytes = self._writes.pop(write.write_number)
        self.total_bytes -= size_bytes

    def count_other_bytes(self, write: PendingCall) -> int:
        """Return the size of the unfinished writes besides this one, which need not have been added yet."""
        if not write.write_number:
            return self.total_bytes
        _, own_bytes = self._writes[write.write_number]
        return self.total_bytes - own_bytes

    @property
    def oldest(self) -> PendingCall:
        """The unfinished write that started first, which must exist."""
        return next(iter(self._writes.values()))[0]

    @property
    def newest(self) -> PendingCall | None:
        """The unfinished write that started last."""
        writes = self._writes
        if not writes:
            return None
        write, _ = writes.get(self.last_number) or next(reversed(writes.values()))
        return write

    # ---------------------------------------------------------------- what a connection may send

    def list_unsent_predecessors(self, link_name: str, write: PendingCall) -> list[PendingCall]:
        """Return the writes that must be sent on a link before an unfinished write, in order."""
        next_number = self._sent_number_by_link.get(link_name, 0) + 1
        if write.write_number <= next_number:
            return []
        numbers = range(max(next_number, next(iter(self._writes))), write.write_number)
        return [self._writes[number][0] for number in numbers if number in self._writes]

    def iterate_sendable(self, link_name: str, queue: Requests) -> Iterator[PendingCall]:
        """Yield the calls at the front of a link's queue, and stop at a write that may overtake another.

        The first call is always included, so its predecessors must have been sent.
        """
        sent_number = self._sent_number_by_link.get(link_name, 0)
        is_first = True
        for pending in queue:
            if pending.write_number > sent_number:
                if pending.write_number > sent_number + 1 and not is_first:
                    return
                sent_number = pending.write_number
            is_first = False
            yield pending

    def record_sent(self, link_name: str, calls: Iterable[PendingCall]) -> None:
        """Record that the writes among these calls no longer hold back later writes on a link."""
        sent_number = self._sent_number_by_link.get(link_name, 0)
        for pending in calls:
            if pending.write_number > sent_number:  # noqa: PLR1730 -- `max` is slower, and every request comes here
                sent_number = pending.write_number
        self._sent_number_by_link[link_name] = sent_number

    def forget_link(self, link_name: str) -> None:
        """Record that a link's connection no longer exists. Its next connection has sent nothing."""
        self._sent_number_by_link.pop(link_name, None)
