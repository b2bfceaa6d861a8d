"""How long the peers take to echo a message that this node sends once per heartbeat interval.

A response time starts when the message was *due*, and a missing response counts from then on. The result therefore
includes delay, retransmissions, and pauses of either process. Only the longest time per window is kept, so that the
result does not depend on how many additional messages the load causes.

A response time is limited to twice the maximum election timeout. An unreachable peer then has the same response time
on all nodes, however long each of them has measured.
"""

from __future__ import annotations

from collections import deque
from itertools import islice

from danube_raft.config import Config

MIN_WINDOW_MS = 300
MAX_WINDOWS = 8
LASTING_WINDOWS = 3
"""A link is slow if it was slow in this many recent windows, and fast if it was fast in as many consecutive windows."""


def window_ms(config: Config) -> int:
    """The length of a window."""
    return max(MIN_WINDOW_MS, config.heartbeat_ms)


class ResponseTimes:
    """The recent response times of each peer, in ms. All times are on the clock of the echoed messages."""

    def __init__(self, peer_ids: list[int], config: Config, now: int) -> None:
        self.peer_ids = peer_ids
        self._interval_ms = config.heartbeat_ms
        self._window_ms = window_ms(config)
        self._max_response_ms = 2 * max(config.election_max_ms, LASTING_WINDOWS * self._window_ms)
        self._window_ends_at = now + self._window_ms
        self._next_due_at = dict.fromkeys(peer_ids, now + self._interval_ms)
        """By peer: when the message after the last echoed message was due."""
        self._silent_ids = set(peer_ids)
        """The peers that have not echoed any message yet."""
        self._windows = deque([dict.fromkeys(peer_ids, 0)], maxlen=MAX_WINDOWS)
        """Newest first."""

    @property
    def complete_window_count(self) -> int:
        return len(self._windows) - 1

    def record_echo(self, peer_id: int, sent_at: int, now: int) -> None:
        due_at, window = self._next_due_at.get(peer_id), self._windows[0]
        if due_at is not None:
            window[peer_id] = max(window[peer_id], now - sent_at, now - due_at)
            self._next_due_at[peer_id] = max(due_at, sent_at + self._interval_ms)
            self._silent_ids.discard(peer_id)

    def advance(self, now: int) -> bool:
        """Count the missing responses. Returns whether a window has started; a pause of any length starts only one."""
        is_new_window = now >= self._window_ends_at
        if is_new_window:
            self._window_ends_at = now + self._window_ms
            self._windows.appendleft(dict.fromkeys(self.peer_ids, 0))
        window = self._windows[0]
        for peer_id, due_at in self._next_due_at.items():
            window[peer_id] = max(window[peer_id], now - due_at)
        return is_new_window

    def current_ms(self) -> dict[int, int]:
        """By peer: the longest response time in this window and the one before."""
        return self._reached_in(1, of_last=2)

    def lasting_ms(self) -> dict[int, int]:
        """By peer: the response time that it has reached repeatedly, and still does."""
        repeated_ms = self._reached_in(LASTING_WINDOWS, of_last=MAX_WINDOWS)
        return {peer_id: min(each, repeated_ms[peer_id]) for peer_id, each in self.current_ms().items()}

    def worst_ms(self) -> dict[int, int]:
        """By peer: the longest recent response time. Until there is evidence that the peer is fast, it is the limit."""
        unknown_ids = self._silent_ids if self.complete_window_count >= LASTING_WINDOWS else self.peer_ids
        return self._reached_in(1, of_last=LASTING_WINDOWS + 1) | dict.fromkeys(unknown_ids, self._max_response_ms)

    def best_ms(self) -> dict[int, int]:
        """By peer: the response time of the best complete window, which is the peer's distance."""
        windows = list(islice(self._windows, 1, None))
        return {peer_id: min([each[peer_id] for each in windows], default=0) for peer_id in self.peer_ids}

    def _reached_in(self, window_count: int, *, of_last: int) -> dict[int, int]:
        """By peer: the highest response time that was reached in `window_count` of the last `of_last` windows."""
        windows = list(islice(self._windows, of_last))
        if len(windows) < window_count:
            return dict.fromkeys(self.peer_ids, 0)
        return {
            peer_id: min(self._max_response_ms, sorted([each[peer_id] for each in windows])[-window_count])
            for peer_id in self.peer_ids
        }
