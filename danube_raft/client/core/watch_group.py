"""What the watches of one client at one node share, so that their checks cost the same for any number of watches.

Each watch has its own connection, and does I/O only while its consumer waits. There is no background task.

- Whichever watch runs when a check is due starts it (`watch_check.py`).
- At most MAX_TIMEKEEPERS waiting watches set a timer for that moment, and the others sleep. While any watch waits,
  there is a timekeeper: if the last one stops waiting, it wakes a successor.
- A watch that finds a faster node wakes all others, which follow it.
- One watch at a time receives the node's heartbeats. If its consumer stops reading, the checks resume.

Threads share a group without a lock. Each step is one dict operation, and a race costs a wake-up or a second check.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from danube_raft.client.core.pacing import Pacing

CHECK_INTERVAL_MS = 500
MAX_TIMEKEEPERS = 2
"""With two, a watch can return an event to its consumer without waking another watch."""


class FasterNode(NamedTuple):
    """A node that has completed a hedge before the group's node completed the check."""

    address: str
    compaction_revision: int
    expires_at: float
    """A watch that runs only after this time does not follow, because the node may have failed or compacted."""


class WatchGroup:
    """The watches of one client at one node."""

    def __init__(self, pacing: Pacing, now: float) -> None:
        self._pacing = pacing
        self.next_check_at = now
        self.postpone_check(now)
        self.next_heartbeat_request_at = now
        self.heartbeat_at = -math.inf
        self.latency_ms = 0.0
        """How long the last successful check took."""
        self.hedge_count = 0
        self.hedging_watches: set[object] = set()
        """The watches that have a second link open."""
        self.faster_node: FasterNode | None = None
        """The destination of the last move."""
        self._wake_by_waiter: dict[object, Callable[[], None]] = {}
        self._timekeepers: dict[object, None] = {}

    def postpone_check(self, current_at: float) -> None:
        """Record that the node has completed a request that shows it was up to date at `current_at`."""
        interval_ms = CHECK_INTERVAL_MS + self._pacing.slack_ms(current_at) + self._pacing.grace_ms(current_at)
        self.next_check_at = max(self.next_check_at, current_at + interval_ms)

    def try_start_check(self, now: float) -> bool:
        """Return whether the caller must start a check."""
        if now < self.next_check_at:
            return False
        self.postpone_check(now)
        # The timekeepers are waking now. This also drops one that an interrupt has kept from calling `end_wait`.
        self._timekeepers.clear()
        return True

    def begin_wait(self, waiter: object, wake: Callable[[], None]) -> float:
        """Register a waiting watch, and return when it must wake. Any thread may call `wake` to end its wait."""
        self._wake_by_waiter[waiter] = wake
        if len(self._timekeepers) >= MAX_TIMEKEEPERS:
            return math.inf
        self._timekeepers[waiter] = None
        return self.next_check_at

    def end_wait(self, waiter: object) -> None:
        """Unregister a watch, whose consumer may not wait again for a long time."""
        self._wake_by_waiter.pop(waiter, None)
        self._timekeepers.pop(waiter, None)
        if not self._timekeepers and self._wake_by_waiter:
            with suppress(KeyError):  # another thread has taken the last waiter
                _, wake = self._wake_by_waiter.popitem()
                wake()

    def announce_move(self, faster_node: FasterNode) -> None:
        """Make all watches of the group try another node."""
        self.faster_node = faster_node
        for waiter in self._wake_by_waiter.copy():
            if (wake := self._wake_by_waiter.pop(waiter, None)) is not None:
                wake()
