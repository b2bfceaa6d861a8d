"""Tells an overload from a fault, by what the leader sends now and what it sent before it became slow.

An overloaded leader sends at least as much as before, and its load would follow the leadership. A leader whose link has
narrowed sends less.
"""

from __future__ import annotations

from collections import deque

MARK_INTERVAL_MS = 1_000
MAX_MARKS = 4
DROP_RATIO = 0.85
FAST_BYTES_PER_MS = 10_000
"""A leader that sends at this rate does not count as slow."""
MAX_QUEUEING_MS = 700
"""A full link delays pings too, by the length of its router's queue."""


class Traffic:
    """The bytes that a leader sends to its peers, in one term."""

    def __init__(self, sent_bytes: int, now: int) -> None:
        self._marks = deque([(now, sent_bytes)] * 2, maxlen=MAX_MARKS)
        self._usual_bytes_per_ms = self._bytes_per_ms = 0

    def update(self, sent_bytes: int, now: int, *, is_slow: bool) -> None:
        marks = self._marks
        if not is_slow and now - marks[-1][0] >= MARK_INTERVAL_MS:
            marks.append((now, sent_bytes))
        # The last mark may already include the burst that has made the leader slow.
        (first_at, first_bytes), (onset_at, onset_bytes) = marks[0], marks[-2]
        self._usual_bytes_per_ms = (onset_bytes - first_bytes) // max(onset_at - first_at, MARK_INTERVAL_MS)
        self._bytes_per_ms = (sent_bytes - onset_bytes) // max(now - onset_at, MARK_INTERVAL_MS)

    @property
    def has_dropped(self) -> bool:
        return self._bytes_per_ms < DROP_RATIO * self._usual_bytes_per_ms

    @property
    def is_fast(self) -> bool:
        return self._bytes_per_ms >= FAST_BYTES_PER_MS

    @property
    def queueing_ms(self) -> int:
        """The delay of pings that the traffic may explain: 1 ms for each kB/s of its rise, or a tenth of that."""
        return min(max(self._bytes_per_ms - self._usual_bytes_per_ms, self._bytes_per_ms // 10), MAX_QUEUEING_MS)
