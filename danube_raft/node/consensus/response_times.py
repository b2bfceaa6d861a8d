"""How long the peers take to echo a message that this node sends once per heartbeat interval.

A response time starts when the message was *due*, and a missing response counts from then on. The result therefore
includes delay, retransmissions, and pauses of either process. Only the longest time per window is kept, so that the
result does not depend on how many additional messages the load causes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice

MIN_WINDOW_MS = 300
MAX_WINDOWS = 8


class ResponseTimes:
    """The recent response times of each peer, in ms. All times are on the clock of the echoed messages."""

    def __init__(self, peer_ids: Iterable[int], interval_ms: int, now: int) -> None:
        self._interval_ms = interval_ms
        self._window_ms = max(MIN_WINDOW_MS, interval_ms)
        self._window_ends_at = now + self._window_ms
        self._next_due_at = dict.fromkeys(peer_ids, now + interval_ms)
        """By peer: when the message after the last echoed message was due."""
        self._windows = deque([dict.fromkeys(self._next_due_at, 0)], maxlen=MAX_WINDOWS)
        """Newest first."""

    @property
    def complete_window_count(self) -> int:
        return len(self._windows) - 1

    def record_echo(self, peer_id: int, sent_at: int, now: int) -> None:
        due_at, window = self._next_due_at.get(peer_id), self._windows[0]
        if due_at is not None:
            window[peer_id] = max(window[peer_id], now - sent_at, now - due_at)
            self._next_due_at[peer_id] = max(due_at, sent_at + self._interval_ms)

    def advance(self, now: int) -> bool:
        """Count the missing responses. Returns whether a window has started; a pause of any length starts only one."""
        is_new_window = now >= self._window_ends_at
        if is_new_window:
            self._window_ends_at = now + self._window_ms
            self._windows.appendleft(dict.fromkeys(self._next_due_at, 0))
        window = self._windows[0]
        for peer_id, due_at in self._next_due_at.items():
            window[peer_id] = max(window[peer_id], now - due_at)
        return is_new_window

    def reached_in(self, window_count: int, *, of_last: int) -> dict[int, int]:
        """By peer: the highest response time that was reached in `window_count` of the last `of_last` windows."""
        windows = list(islice(self._windows, of_last))
        if len(windows) < window_count:
            return dict.fromkeys(self._next_due_at, 0)
        return {peer_id: sorted([each[peer_id] for each in windows])[-window_count] for peer_id in self._next_due_at}
