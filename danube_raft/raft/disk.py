"""Judges this node's disk by the timing of its log writes, and of the fsyncs that test it while it is idle.

    overdue   a write has been pending for election_min_ms     it explains why the node lags or nothing commits
    frozen    the disk has completed nothing for that long     the node does not campaign, and may drain its clients
    stalled   the last or pending write exceeds `limit_ms`     no quorum may rely on the node

A busy disk can be overdue without being frozen. Both verdicts end with the write, so even the slowest disk can win an
election. A disk stays stalled until it has completed a write in time.
"""

from __future__ import annotations

from danube_raft.config import NEVER, Config
from danube_raft.config.thresholds import MIN_DISK_LATENCY_RATIO
from danube_raft.raft.writes import LogWrites


class Disk:
    """The measurements and the verdicts. A test counts as a write. A passive node's last write stays pending."""

    def __init__(self, config: Config, writes: LogWrites) -> None:
        self._config = config
        self._writes = writes
        self._test_sent_at = NEVER
        """NEVER unless a test is in flight."""
        self._last_test = (0, 0)
        """Like `LogWrites.last_write`."""
        self._peer_latency_ms: int | None = None
        self.quorum_latency_ms = 0
        """The latency of the slowest other disk that a quorum with this node needs."""

    def start_test(self, now: int) -> None:
        self._test_sent_at = now

    def finish_test(self, now: int) -> None:
        self._last_test = (now, now - self._test_sent_at)
        self._test_sent_at = NEVER

    def record_peer_latencies(self, latencies_ms: list[int], voter_count: int) -> None:
        """Record the `last_latency_ms` of the other voters."""
        self._peer_latency_ms = min(latencies_ms, default=None)
        self.quorum_latency_ms = max(sorted(latencies_ms)[: voter_count // 2], default=0)

    @property
    def last_latency_ms(self) -> int:
        """The duration of the last completed write."""
        _, duration_ms = max(self._writes.last_write, self._last_test)
        return duration_ms

    def pending_ms(self, now: int) -> int:
        """The age of the oldest pending write, or 0."""
        inflight = self._writes.inflight
        oldest_write_at = inflight[0].issued_at if inflight else now
        return now - min(self._test_sent_at, oldest_write_at)

    def latency_ms(self, now: int) -> int:
        """The duration of the last or the oldest pending write, whichever is longer."""
        return max(self.last_latency_ms, self.pending_ms(now))

    def stall_ms(self, now: int) -> int:
        """For how long the disk has completed no write, although one was due."""
        inflight = self._writes.inflight
        write_due_at = inflight[0].due_at if inflight else now
        due_at = min(self._test_sent_at, write_due_at)
        last_write_at, _ = self._writes.last_write
        last_test_at, _ = self._last_test
        return max(0, now - max(due_at, last_write_at, last_test_at))

    def idle_ms(self, now: int) -> int:
        """For how long the disk has had nothing to write."""
        if self._writes.inflight or self._test_sent_at != NEVER:
            return 0
        completed_at, _ = max(self._writes.last_write, self._last_test)
        return now - completed_at

    @property
    def limit_ms(self) -> int:
        """The latency above which the disk has stalled.

        It grows with the latency of the fastest other voter, so that equally slow disks are no fault. Only completed
        writes raise it, so that equally frozen disks are.
        """
        usual_ms = self.last_latency_ms if self._peer_latency_ms is None else self._peer_latency_ms
        return self._limit_beside(usual_ms)

    def _limit_beside(self, usual_ms: int) -> int:
        return max(self._config.election_max_ms, MIN_DISK_LATENCY_RATIO * usual_ms)

    def is_overdue(self, now: int, chunk_age_ms: int = 0) -> bool:
        """`chunk_age_ms` is the age of a pending snapshot chunk, which does not pass through the core."""
        return max(self.pending_ms(now), chunk_age_ms) >= self._config.election_min_ms

    def is_frozen(self, now: int) -> bool:
        return self.stall_ms(now) >= self._config.election_min_ms

    def is_stalled(self, now: int) -> bool:
        return max(self.last_latency_ms, self.stall_ms(now)) > self.limit_ms

    def is_peer_stalled(self, peer_latency_ms: int, now: int) -> bool:
        """Whether a peer's disk with that `latency_ms` has stalled, unlike this disk."""
        return peer_latency_ms > self._limit_beside(self.latency_ms(now))
