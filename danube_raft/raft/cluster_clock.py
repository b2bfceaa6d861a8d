"""Cluster time: the clock against which TTLs are measured.

The leader's cluster time is a base plus the time elapsed on its monotonic clock since its election. The base is the
last time that this node received from the most recent leader (which may have been itself), and at least the last stamp
in its log.

- A lease never expires earlier than it would on the clock of the leader that granted it. A partitioned former leader
  may be ahead of the leader that the cluster followed, so a node adopts a newer leader's time even if that moves its
  own clock backward.
- Stamps never decrease along a log, so time never goes backward in the state machines.
- The wall clock has no effect. Cluster time does not advance while there is no leader, or once the leader has been
  unable to commit for half of the minimum election timeout, because clients cannot renew their leases then.
- If two calls on the leader are further apart than the minimum election timeout, the gap counts as zero, so a process
  pause expires no leases. A leader therefore reads the clock at least once per heartbeat, even if it has no peers.
"""

from __future__ import annotations


class ClusterClock:
    """This node's view of cluster time, in ms."""

    __slots__ = ("_is_running", "_last_read_at", "_max_read_gap_ms", "_term", "is_paused", "time_ms")

    def __init__(self, time_ms: int, max_read_gap_ms: int) -> None:
        self.time_ms = time_ms
        self._max_read_gap_ms = max_read_gap_ms
        self._is_running = False
        self.is_paused = False
        self._last_read_at = 0
        self._term = 0
        """Term of the leader that `time_ms` is from."""

    def observe(self, term: int, time_ms: int) -> None:
        """Adopt the time that the leader of `term` reports, in a message or at the end of its snapshot."""
        assert not self._is_running, "a leader must not adopt another leader's clock"
        if term > self._term or time_ms > self.time_ms:
            self.time_ms = time_ms
        self._term = max(self._term, term)

    def start(self, term: int, last_stamp_ms: int, now: int) -> None:
        """Start the clock: this node leads `term`, with a log that ends with stamp `last_stamp_ms`."""
        self._term = term
        self.time_ms = max(self.time_ms, last_stamp_ms)
        self._is_running = True
        self.is_paused = False
        self._last_read_at = now

    def stop(self) -> None:
        """Stop the clock because this node is no longer the leader. It stays stopped until a leader reports a time."""
        self._is_running = False

    def read(self, now: int) -> int:
        """Cluster time at monotonic `now`. Each call advances the clock, which the gap rule relies on."""
        if self._is_running:
            gap_ms = now - self._last_read_at
            if gap_ms <= self._max_read_gap_ms and not self.is_paused:
                self.time_ms += gap_ms
            self._last_read_at = now
        return self.time_ms
