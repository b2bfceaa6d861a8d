"""For how long numbered items, such as entries or batches, have waited. They complete in the order of their numbers."""

from __future__ import annotations

from collections import deque

RESOLUTION_MS = 50
MAX_MARKS = 256


class WaitTracker:
    """Ages are accurate to `RESOLUTION_MS`. Beyond `MAX_MARKS` times that, they may stop growing."""

    def __init__(self) -> None:
        self._marks: deque[tuple[int, int]] = deque(maxlen=MAX_MARKS)
        """(time, number): the items up to that number have waited since that time."""
        self._completed_number = 0
        self._progress_at = 0

    def add(self, number: int, now: int) -> None:
        """Record the number of the last item. It is lower than before if items were withdrawn."""
        marks = self._marks
        while marks and marks[-1][1] > number:
            marks.pop()
        if not marks:
            marks.append((now, number))
            return

        last_marked_at, last_number = marks[-1]
        if number == last_number:
            return
        if now - last_marked_at < RESOLUTION_MS:
            marks[-1] = (last_marked_at, number)
        else:
            marks.append((now, number))

    def complete(self, number: int, now: int) -> None:
        if number > self._completed_number:
            self._completed_number = number
            self._progress_at = now
        while self._marks and self._marks[0][1] <= number:
            self._marks.popleft()

    def clear(self) -> None:
        self._marks.clear()

    def age_ms(self, now: int) -> int:
        """The age of the oldest item, or 0."""
        return now - self._marks[0][0] if self._marks else 0

    def stall_ms(self, now: int) -> int:
        """For how long no item has completed, although one was waiting."""
        return min(self.age_ms(now), now - self._progress_at)
