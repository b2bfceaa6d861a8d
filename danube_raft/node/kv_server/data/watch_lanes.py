"""Separates the watches of a node into lanes, so that a user with many watches cannot delay a user with few.

Each lane has its own `Watches`, and with it its own position in the history and its own budget in each event-loop
iteration. A lane may lag without holding back another. A watch stays in the lane that it got when it was opened:

    rank 0   the first 16 watches of its user, and any watch of a node that has fewer than 128, except long replays
    rank 1   up to the first 256 watches of its user
    rank 2   all others

The etcd process handles frames more slowly than the kv-server sends them, and the responses of all its clients wait
behind them on one connection. Its watches of ranks 1 and 2 therefore have lanes of their own, each with a *window*:
the lane sends a marker after its frames, and pauses while the etcd process has not returned enough markers.

Before a compaction, a lane saves the frames that it has yet to send, because its window or its budget may delay them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Hashable
from typing import Final

from danube_raft.config import MIB, Config
from danube_raft.kv.history import History
from danube_raft.kv.watches import Watches

RANK_BOUNDS: Final = (16, 256)
MIN_WATCHES_FOR_LANES: Final = 128
"""A few watches cannot delay each other much, and cost least if they share their frames."""
LONG_REPLAY_EVENTS = 10_000
"""A watch of the etcd process that starts further in the past needs a window even on a node with few watches."""
WINDOW_BYTES = 4 * MIB
"""A small frame counts as `MIN_FRAME_COST_BYTES`."""
LARGE_FRAME_DIVISOR: Final = 16
"""A large frame counts as its size divided by this, because the etcd process spends its time mostly per frame."""
EVENT_COST_BYTES: Final = 100
"""Each event also counts as this size, once for all receivers of its frame, because the etcd process translates it."""
MARKERS_PER_WINDOW: Final = 4
WINDOW_TIMEOUT_MS: Final = 2_000
"""A lane resumes after this time, because a restart of the etcd process loses the markers."""


class Lane:
    """The watches of one lane, and the visits that are due for them."""

    def __init__(self, history: History, number: int, has_window: bool) -> None:
        self.watches = Watches(history)
        self.number = number
        self.has_window = has_window
        self.count = 0
        self.unchecked_keys: list[Hashable] = []
        """Watches whose permissions may have changed. While there are any, every receiver of a frame is checked."""
        self.unswept_keys: list[Hashable] = []
        """Watches that the current sweep of progress marks has not visited."""
        self.has_backlog = False
        """Whether the lane had more to send when it was last served."""
        self.paused_until = 0
        self._unmarked_bytes = 0
        self._bytes_before_markers: deque[int] = deque()
        """For each marker in flight: the bytes that were sent since the previous marker."""

    @property
    def is_held_back(self) -> bool:
        """Whether the window may be the reason why watches lag."""
        return self.has_window and (self.has_backlog or self.paused_until > 0)

    def record_sent(self, size: int, now: int) -> bool:
        """Count bytes against the window. Returns whether the caller must send a marker."""
        self._unmarked_bytes += size
        if self._unmarked_bytes < WINDOW_BYTES // MARKERS_PER_WINDOW:
            return False
        self._bytes_before_markers.append(self._unmarked_bytes)
        self._unmarked_bytes = 0
        if sum(self._bytes_before_markers) >= WINDOW_BYTES:
            self.paused_until = now + WINDOW_TIMEOUT_MS
        return True

    def record_returned_marker(self) -> None:
        """Free the part of the window that precedes the oldest marker."""
        if self._bytes_before_markers:
            self._bytes_before_markers.popleft()
        if sum(self._bytes_before_markers) < WINDOW_BYTES:
            self.paused_until = 0

    def reset_window(self) -> None:
        """Forget the markers in flight."""
        self._bytes_before_markers.clear()
        self.paused_until = 0


class Lanes:
    """All lanes of a node."""

    def __init__(self, history: History, config: Config) -> None:
        self._config = config
        highest_rank = len(RANK_BOUNDS)
        self.all = [Lane(history, number, has_window=number > highest_rank) for number in range(2 * highest_rank + 1)]
        self._counts_by_user: dict[Hashable, int] = {}
        self._count = 0
        self._share_compaction_hook(history)

    def attach(self, history: History) -> None:
        """See `Watches.attach`."""
        for lane in self.all:
            lane.watches.attach(history)
        self._share_compaction_hook(history)

    def _share_compaction_hook(self, history: History) -> None:
        def before_compaction(revision: int) -> None:
            config = self._config
            for lane in self.all:
                if lane.count:
                    lane.watches.save_before_compaction(
                        revision, config.watch_frame_max_bytes, config.turn_work_max // 2
                    )
                lane.watches.distribute_before_compaction(revision)

        history.before_compaction = before_compaction

    def choose(self, user: Hashable, is_relayed: bool, past_event_count: int) -> Lane:
        """Return the lane for a new watch, which starts `past_event_count` events before the end of the history.

        `is_relayed` means that the etcd process receives its frames.
        """
        rank = bisect_right(RANK_BOUNDS, self._counts_by_user.get(user, 0))
        is_long_replay = is_relayed and past_event_count > LONG_REPLAY_EVENTS
        if not rank or (self._count < MIN_WATCHES_FOR_LANES and not is_long_replay):
            return self.all[0]
        return self.all[rank + len(RANK_BOUNDS) if is_relayed else rank]

    def count_watch(self, lane: Lane, user: Hashable, change: int) -> None:
        """Count a watch that was opened (1) or closed (-1)."""
        self._count += change
        lane.count += change
        if not lane.count:
            lane.unchecked_keys = []
            lane.unswept_keys = []
        if count := self._counts_by_user.pop(user, 0) + change:
            self._counts_by_user[user] = count
