"""The window (`flow/window.py`) for the bytes that a node has proposed and not yet applied, and its target latency.

A proposal cannot be withdrawn. Without a limit, an overload would fill the links and the log with writes that commit
only after their clients have given up. The excess therefore waits in `batch_queue.py`, where it can still be rejected.

The target is one second, and at most a third of the writes' timeout. Long round trips and slow disks raise it to that
limit, as does a window with too few batches, or with less than this node's share (`consensus/member_share.py`).
Delays that fewer bytes would not shorten are added: a slow fsync, and the lag of a follower behind the writes of other
nodes (`consensus/follower_lag.py`).

On slow disks, the first measurement takes a whole fsync. Until then, the window grows by what a quorum has *received*.
"""

from __future__ import annotations

from danube_raft.flow.window import Window
from danube_raft.wire.local import UNKNOWN_ROUND_TRIP_MS

INITIAL_WINDOW_BYTES = 256 << 10
MIN_WINDOW_BYTES = 64 << 10
LIGHT_LOAD_BYTES = 32 << 10
"""A lower load says nothing about the capacity, or about the latency of a full window."""
MIN_BATCHES_PER_WINDOW = 3
"""A burst is split, because one batch could occupy a narrow link beyond the deadlines of all its writes."""
REMAINING_TIME_FRACTION = 0.75
MIN_TARGET_LATENCY_MS = 500
"""Exceeds the round trip between continents, so that a client with a short timeout does not throttle the others."""
MAX_TARGET_LATENCY_MS = 3_000
"""Clients with long timeouts must not delay lease renewals without limit."""
SUFFICIENT_QUEUE_MS = 1_000
"""A longer queue makes a saturated link or CPU no faster, and delays the writes of every user at every node."""
BASE_LATENCY_FACTOR = 4
"""A follower's write takes two round trips. With this factor, they do not limit the growth of the window."""
PIPELINE_BATCHES = 1.5
"""With the overshoot of `has_space`, two large batches are in flight: one is forwarded while the other replicates."""
LAG_FACTOR = 2
"""The other nodes keep the latency at their target. With the lag alone, the window could not grow as the lag does."""


class ProposalWindow(Window):
    """The bytes in flight, and their limit."""

    def __init__(self, batch_max_bytes: int) -> None:
        super().__init__(INITIAL_WINDOW_BYTES, MIN_WINDOW_BYTES)
        self._configured_batch_bytes = batch_max_bytes
        self.max_batch_bytes = min(batch_max_bytes, INITIAL_WINDOW_BYTES // MIN_BATCHES_PER_WINDOW)
        self._bytes_per_ms = INITIAL_WINDOW_BYTES / 1_000
        self.disk_latency_ms = 0
        self.foreign_lag_ms = 0
        self.round_trip_ms = UNKNOWN_ROUND_TRIP_MS
        self.fair_bytes_per_s = 0
        """These four are as in the last `local.Committed`."""
        self.peak_latency_ms = 0
        """The highest recent latency. It fades with each batch."""
        self._measured_at = 0

    def has_space(self, remaining_ms: int) -> bool:
        """Whether a batch with this much time left may be proposed: the bytes before it must complete well within it.

        The batch itself may overshoot, or else a window of one large batch could never measure a second.
        """
        timely_bytes = self._bytes_per_ms * remaining_ms * REMAINING_TIME_FRACTION
        return self.used < LIGHT_LOAD_BYTES or (self.used < self.limit and self.used < timely_bytes)

    def measure(
        self, load_bytes: int, since: int, now: int, timeout_ms: int, *, batch_bytes: int = 0, is_applied: bool = True
    ) -> None:
        """Adapt to `load_bytes` that were applied, or only received, between these times. `batch_bytes` came last.

        The load must be at least `LIGHT_LOAD_BYTES`.
        """
        latency_ms = now - since
        # A receipt shows that a disk is slow, before `disk_latency_ms` can.
        target_ms = self._compute_max_target_ms(timeout_ms)
        if is_applied:
            target_ms = min(target_ms, self._choose_target_ms(load_bytes, batch_bytes, latency_ms, timeout_ms))
            self._measured_at = now
            self.peak_latency_ms = max(latency_ms, self.peak_latency_ms * 15 // 16)
        elif self._measured_at > since or latency_ms > target_ms:
            return

        latency_ms = max(latency_ms, 1)
        self.adapt(load_bytes, latency_ms, target_ms)
        self._bytes_per_ms = max(load_bytes / latency_ms, self.limit / target_ms)
        self.max_batch_bytes = min(self._configured_batch_bytes, int(self.limit) // MIN_BATCHES_PER_WINDOW)

    def _compute_max_target_ms(self, timeout_ms: int) -> int:
        max_queue_ms = min(max(timeout_ms // 3, MIN_TARGET_LATENCY_MS), MAX_TARGET_LATENCY_MS)
        return self._add_delays(max_queue_ms, timeout_ms)

    def _choose_target_ms(self, load_bytes: int, batch_bytes: int, latency_ms: int, timeout_ms: int) -> int:
        base_latency_ms = self.round_trip_ms + self.disk_latency_ms
        target_ms = self._add_delays(SUFFICIENT_QUEUE_MS + BASE_LATENCY_FACTOR * base_latency_ms, timeout_ms)

        min_window_bytes = max(PIPELINE_BATCHES * batch_bytes, self.fair_bytes_per_s * target_ms / 1_000)
        min_window_latency_ms = int(latency_ms * min_window_bytes / load_bytes)
        return max(target_ms, min_window_latency_ms)

    def _add_delays(self, queue_ms: int, timeout_ms: int) -> int:
        """Add the delays that fewer bytes would not shorten."""
        target_ms = queue_ms + min(2 * self.disk_latency_ms, timeout_ms * 2 // 5)
        lagging_target_ms = min(target_ms + LAG_FACTOR * self.foreign_lag_ms, timeout_ms * 4 // 5)
        return max(target_ms, lagging_target_ms)
