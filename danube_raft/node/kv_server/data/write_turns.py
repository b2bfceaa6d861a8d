"""The order of the queued batches: users take turns, measured by the cost of their writes.

A user with few queued writes adds them to the *shared* batches, because an entry for each of a thousand light users
would cost more than their writes. Any other user gets batches of its own. The shared batches together take turns like
one more user.

This is fair queuing in virtual time, as in `flow/queue.py`. That class does not fit here, because a shared batch
belongs to many users, and a batch leaves the queue at its deadline. The costs are known in advance, so each batch gets
its position when it is queued, and the queue is one sorted list:

    position = start + cost

Invariants:
- A user's writes keep their order. Its own batch starts after its earlier ones and after all shared batches, and it
  returns to the shared batches only when its own have left the queue.
- How long a shared batch waits does not depend on how many batches a heavy user has queued.
- No batch starves, because every turn advances the virtual time.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Final

from danube_raft.node.kv_server.data.batch import Batch

MAX_SHARED_COST: Final = 64 << 10
"""The cost that one user may have in the queued shared batches."""


@dataclass(slots=True)
class _QueuedWrites:
    """The writes of a user that have yet to get their turn."""

    shared_cost: int = 0
    own_cost: int = 0
    last_position: int = 0
    """The position of its last own batch."""


class WriteTurns:
    """The virtual time, and the users with queued writes."""

    def __init__(self) -> None:
        self._virtual_time = 0
        self._last_shared_position = 0
        self._writes_by_user: dict[Hashable, _QueuedWrites] = {}

    def can_share(self, user: Hashable, cost: int) -> bool:
        """Whether a write may join a shared batch."""
        writes = self._writes_by_user.get(user)
        if writes is None:
            return cost <= MAX_SHARED_COST
        return not writes.own_cost and writes.shared_cost + cost <= MAX_SHARED_COST

    def charge(self, batch: Batch, user: Hashable, cost: int) -> None:
        """Record a write that has joined a batch. `release` must follow when the batch leaves the queue."""
        if user not in self._writes_by_user:
            self._writes_by_user[user] = _QueuedWrites()
        writes = self._writes_by_user[user]
        if batch.is_shared:
            writes.shared_cost += cost
        else:
            writes.own_cost += cost
        batch.cost_by_user[user] = batch.cost_by_user.get(user, 0) + cost

    def assign_position(self, batch: Batch, queue: Sequence[Batch]) -> None:
        """Give a batch its position in `queue`. Of the batches of one iteration, the shared ones must come first."""
        if batch.is_shared:
            # Many heavy users may have the same position, and the virtual time passes it before all have had a turn.
            batch.start = max(self._last_shared_position, queue[0].start if queue else self._virtual_time)
            batch.position = batch.start + batch.cost
            self._last_shared_position = batch.position
            return

        (user,) = batch.cost_by_user
        writes = self._writes_by_user[user]
        batch.start = max(self._virtual_time, self._last_shared_position, writes.last_position)
        batch.position = batch.start + batch.cost
        writes.last_position = batch.position

    def record_turn(self, batch: Batch, queued_count: int) -> None:
        """Record that a batch was proposed, as one of `queued_count`."""
        self._virtual_time = max(self._virtual_time + batch.cost // queued_count + 1, batch.start)
        self.release(batch)

    def release(self, batch: Batch) -> None:
        """Record that a batch has left the queue."""
        while batch.cost_by_user:
            user, cost = batch.cost_by_user.popitem()
            writes = self._writes_by_user[user]
            if batch.is_shared:
                writes.shared_cost -= cost
            else:
                writes.own_cost -= cost
            if not writes.shared_cost and not writes.own_cost:
                del self._writes_by_user[user]
