"""The pauses of this process, as under a CPU quota. A leader that keeps pausing leaves (`leadership/evidence.py`).

A pause is measured by how late a timer fires, which understates it by up to a heartbeat.
"""

from __future__ import annotations

from danube_raft.config import NEVER
from danube_raft.node.consensus.pings.commit_latency import MIN_GAIN_MS

HEARTBEATS_BETWEEN_SERIES = 3
"""The running time that ends a *series* of pauses. Up to one of these heartbeats may belong to the next pause."""


class Pauses:
    """The last pause, and the series to which it belongs."""

    def __init__(self, heartbeat_ms: int) -> None:
        self._between_series_ms = HEARTBEATS_BETWEEN_SERIES * heartbeat_ms
        self.resumed_at = -NEVER
        """When the last pause ended."""
        self.last_ms = 0
        """The length of that pause."""
        self.series_started_at = -NEVER
        self.earlier_long_pause_ended_at = -NEVER
        """The end of the series' latest pause above `MIN_GAIN_MS`, not counting the last pause."""

    def record(self, pause_ms: int, now: int) -> None:
        """Record that this process has woken up too late."""
        paused_at = now - pause_ms
        if paused_at - self.resumed_at >= self._between_series_ms:
            self.series_started_at = paused_at
            self.earlier_long_pause_ended_at = -NEVER
        elif self.last_ms > MIN_GAIN_MS:
            self.earlier_long_pause_ended_at = self.resumed_at
        self.resumed_at = now
        self.last_ms = pause_ms
