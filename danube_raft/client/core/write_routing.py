"""Keeps a client's unfinished writes at one node, unless the retry budget covers moving them. No I/O.

A write that goes to another node takes the earlier unfinished writes along as hedges (`write_order.py`). A write is
*movable* if the client can afford those duplicates. A write that is not movable is not hedged for being slow, and gets
no retry from the budget. It still leaves a node once canaries show that the node has failed (`silence.py`).

The router only proposes an endpoint. `Call.follow_write` decides whether the next attempt goes there.
"""

from __future__ import annotations

from danube_raft.client.core.pending_call import PendingCall
from danube_raft.client.core.retry_policy import BUSY_ERRORS
from danube_raft.client.core.write_order import WriteOrder
from danube_raft.errors import Overloaded

MAX_UNCOVERED_BYTES = 8 << 10
"""Writes of this total size may follow a hedge even in debt, or one large response would pin them to a slow node."""
_BUSY_STATUSES = [error.code for error in BUSY_ERRORS]


class WriteRouter:
    """Directs the writes of one `WriteOrder`, which it only reads."""

    def __init__(self, write_order: WriteOrder) -> None:
        self._write_order = write_order
        self._last_number_when_stuck: int | None = None
        """`WriteOrder.last_number` when a write last missed its deadline at a node that completes no writes."""

    def is_movable(self, write: PendingCall, now: float) -> bool:
        """Whether the budget covers the other unfinished writes, which would accompany a write to another node."""
        size_bytes = self._write_order.count_other_bytes(write)
        return size_bytes <= MAX_UNCOVERED_BYTES or size_bytes <= write.call.retry_budget.read_balance(now)

    def route_new_write(self, write: PendingCall, now: float) -> None:
        """Direct a write that would start at another node than the unfinished write before it."""
        previous_write = self._write_order.newest
        if previous_write is None or previous_write.call.endpoint == write.call.endpoint:
            return

        # Overlapping writes would otherwise stay forever at a node that completes canaries but no writes.
        is_first_after_stuck_write = self._last_number_when_stuck == self._write_order.last_number
        may_borrow = is_first_after_stuck_write and write.call.retry_budget.read_balance(now) > 0
        is_movable = may_borrow or self.is_movable(write, now)
        write.call.follow_write(previous_write.call.endpoint, is_movable, now)

    def route_retry(self, write: PendingCall, reply_status: int, now: float) -> None:
        """Direct the retry of a write after a busy node's error. Elsewhere, it would add earlier writes to the load."""
        if reply_status not in _BUSY_STATUSES:
            return
        newest_write = self._write_order.newest
        if not self.is_movable(write, now) and newest_write is not None:
            # This is where its last attempt went, because a write uses only the link that is named after its endpoint.
            endpoint = newest_write.link_name
            write.call.follow_write(endpoint, is_movable=False, now=now)
        elif reply_status == Overloaded.code:
            write.call.follow_write(self._write_order.oldest.call.endpoint, is_movable=False, now=now)

    def record_failure(self, pending: PendingCall, now: float) -> None:
        """Record that a call can make no further attempt. After a stuck write, the next write may move on credit."""
        if pending.call.is_stuck_write(now):
            self._last_number_when_stuck = self._write_order.last_number
