"""Tells an overload from a fault, by what the leader sends now and what it sent before it became slow.

An overloaded leader sends at least as much as before, and its load would follow the leadership. A leader whose link has
narrowed sends less.
"""

from __future__ import annotations

from collections import deque
from typing import TypeAlias

MARK_INTERVAL_MS = 1_000
MAX_MARKS = 4
DROP_RATIO = 0.85
FAST_BYTES_PER_MS = 5_000
"""Overdue writes do not count against a leader that sends at this rate."""
MAX_QUEUEING_MS = 700
"""A full link delays pings too, by the length of its router's queue."""


_Mark: TypeAlias = tuple[int, int]
"""A time, and the bytes that were sent until then."""


def _bytes_per_ms(first_mark: _Mark, last_mark: _Mark) -> int:
    first_at, first_bytes = first_mark
    last_at, last_bytes = last_mark
    return (last_bytes - first_bytes) // max(last_at - first_at, MARK_INTERVAL_MS)


class Traffic:
    """The bytes that a leader sends to its peers, in one term."""

    def __init__(self, sent_bytes: int, now: int) -> None:
        self._marks = deque([(now, sent_bytes)] * 2, maxlen=MAX_MARKS)
        self._onset = self._marks[0]
        """The last mark before the leader became slow. It advances while the leader is not slow."""
        self._usual_bytes_per_ms = 0
        """The rate before the onset."""
        self._bytes_per_ms = 0
        """The rate since the onset."""

    def update(self, sent_bytes: int, now: int, *, is_slow: bool) -> None:
        marks = self._marks
        last_marked_at, _ = marks[-1]
        if now - last_marked_at >= MARK_INTERVAL_MS:
            marks.append((now, sent_bytes))
        if not is_slow:
            # The last mark may already include the burst that is about to make the leader slow.
            self._onset = marks[-2]
            self._usual_bytes_per_ms = _bytes_per_ms(marks[0], self._onset)
        self._bytes_per_ms = _bytes_per_ms(self._onset, (now, sent_bytes))

    @property
    def has_dropped(self) -> bool:
        return self._bytes_per_ms < DROP_RATIO * self._usual_bytes_per_ms

    @property
    def is_fast(self) -> bool:
        return _bytes_per_ms(self._marks[0], self._marks[-1]) >= FAST_BYTES_PER_MS

    @property
    def queueing_ms(self) -> int:
        """The delay of pings that the traffic may explain: 1 ms for each kB/s of its rise, or 10 kB/s of its rate."""
        burst_ms = self._bytes_per_ms - self._usual_bytes_per_ms
        steady_load_ms = self._bytes_per_ms // 10
        return min(max(burst_ms, steady_load_ms), MAX_QUEUEING_MS)
