"""The window (`flow/window.py`) for the work that a node has proposed and not yet applied, and the pauses of that work.

A small write can keep every replica busy for a tenth of a second (`kv/work.py`). Once it is in the log, all later
writes and linearizable reads wait for it, on every node. Such writes must therefore wait before they are proposed.

- The window holds what this node applies during one commit, so that a lone user never leaves it idle, and
  `TARGET_APPLY_MS` more. That is all that another user's write finds before it.
- The work is an estimate, so each batch measures how long the work in flight takes at its own speed.
- The work pauses until this node has been idle for a fifth of the time. Otherwise a replica that is
  only slightly slower would fall behind without limit.
- The other nodes can keep such a replica busier than that, and its users must not starve. A pause is therefore also
  limited by the node's own work, which may always take half of an equal share of the time.
"""

from __future__ import annotations

from typing import Final

from danube_raft.flow.window import Window
from danube_raft.node.kv_server.data.batch import Batch

TARGET_APPLY_MS: Final = 60
MAX_COMMIT_LATENCY_MS: Final = 500
"""A longer commit was delayed by a stall or a queue, unless the disks are that slow."""
WORK_PER_COMMAND: Final = 10
"""The other commands of a measured batch take time too."""
NOMINAL_WORK_PER_MS: Final = 1_000
MIN_WORK_PER_MS: Final = NOMINAL_WORK_PER_MS // 8
MAX_WORK_PER_MS: Final = 16 * NOMINAL_WORK_PER_MS
"""Writes that cost less than their estimate must not open the window without limit for those that cost as much."""
BUSY_MS_PER_IDLE_MS: Final = 4
MAX_WORK_IN_PAUSE: Final = 2_000
"""A light user's writes do not wait for a pause."""
MAX_PAUSE_MS: Final = 1_000
"""Long enough for the windows of several other nodes, whose users would otherwise fill every pause."""
MAX_SAVED_IDLE_MS: Final = 250
"""Earlier idle time counts too, so a burst does not pause, nor does a node that alternates decoding and applying."""


class WorkWindow(Window):
    """The work in flight, and its limit."""

    def __init__(self) -> None:
        super().__init__(TARGET_APPLY_MS * NOMINAL_WORK_PER_MS, TARGET_APPLY_MS * MIN_WORK_PER_MS)
        self.renewal_work = 0
        """Renewals that pass the queue have a window of their own, so they neither wait for writes nor stop them."""
        self.commit_latency_ms = 0
        """The time from the proposal of this node's last batch to its commit."""
        self.paused_until = 0
        self._rested_at = 0.0
        """When the idle time will have made up for all entries that were applied."""
        self._own_pause_ends_at = 0
        """The end of the longest pause that this node's own work justifies."""

    def can_renew(self, open_work: int, disk_latency_ms: int) -> bool:
        """Whether more renewals may follow those in flight and `open_work`. The addition itself may overshoot."""
        return self.renewal_work + open_work < self._choose_target_ms(disk_latency_ms) * NOMINAL_WORK_PER_MS

    def _choose_target_ms(self, disk_latency_ms: int) -> int:
        return TARGET_APPLY_MS + max(min(self.commit_latency_ms, MAX_COMMIT_LATENCY_MS), 2 * disk_latency_ms)

    def is_paused(self, work: int, now: int) -> bool:
        """Whether a batch must wait for `paused_until`."""
        return now < self.paused_until and self.used + work > MAX_WORK_IN_PAUSE

    def measure(self, batch: Batch, disk_latency_ms: int) -> None:
        """Adapt to an applied batch. Its whole latency would not do, because less work cannot shorten a commit."""
        target_ms = self._choose_target_ms(disk_latency_ms)
        self.minimum = target_ms * MIN_WORK_PER_MS
        self.maximum = target_ms * MAX_WORK_PER_MS
        ns_per_work = max(1, batch.apply_ns) / (batch.work + WORK_PER_COMMAND * len(batch.commands))
        self.adapt(batch.load_work, batch.load_work * ns_per_work / 1_000_000, target_ms)

    def record_busy_time(self, started_at: int, ended_at: int) -> None:
        """Record a period in which entries were applied, whichever node has proposed them."""
        busy_ms = ended_at - started_at
        rested_at = max(self._rested_at, started_at - MAX_SAVED_IDLE_MS) + busy_ms + busy_ms / BUSY_MS_PER_IDLE_MS
        self._rested_at = min(rested_at, ended_at + MAX_PAUSE_MS)

    def start_pause(self, work_ns: int, member_count: int, now: int) -> None:
        """Pause after work of this node's own. A pause after every entry would let other nodes starve its users."""
        pause_ms = (2 * member_count - 1) * work_ns // 1_000_000
        self._own_pause_ends_at = min(max(self._own_pause_ends_at, now) + pause_ms, int(self._rested_at))
        # The node stays idle while the next batch commits.
        self.paused_until = self._own_pause_ends_at - self.commit_latency_ms
