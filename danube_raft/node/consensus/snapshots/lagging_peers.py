"""Keeps early snapshots from purging the entries that a peer still needs.

Early snapshots (`snapshot_replay_limit.py`) can be seconds apart, and a peer whose next entry is purged needs the whole
state. A leader therefore retains the log after the match index of each peer, within two limits:

- The log before the older of the last two regular snapshots is not retained, so `snapshot_log_bytes` limits the disk
  space. The snapshot that was loaded at startup counts as both.
- A peer that makes no progress for `snapshot_pin_ms` retains nothing, because every start checks the whole log.

A follower may be the next leader, so it retains what its leader retains. The first limit applies to it too.
A leader that does not report its purges counts as retaining everything.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple


class _Progress(NamedTuple):
    match_index: int
    first_seen_at: int


class LaggingPeers:
    """The peers that need entries which the snapshots of this node have replaced."""

    def __init__(self, max_stall_ms: int) -> None:
        self._max_stall_ms = max_stall_ms
        self._regular_snapshot_indexes = deque([0], maxlen=2)
        self._progress_by_peer: dict[int, _Progress] = {}
        self._progress_term = 0

    def record_regular_snapshot(self, index: int) -> None:
        self._regular_snapshot_indexes.append(index)

    def limit_leader_purge_index(self, index: int, match_indexes: Mapping[int, int], term: int, now: int) -> int:
        """Record the progress of the peers, and return how far the log up to `index` may be purged."""
        if term != self._progress_term:
            # An absent peer has the match index 0 in every term, although it may have caught up in between.
            self._progress_term = term
            self._progress_by_peer.clear()
        self._progress_by_peer = {
            peer_id: self._progress(peer_id, match_index, now)
            for peer_id, match_index in match_indexes.items()
            if match_index < index
        }
        active_match_indexes = [
            progress.match_index
            for progress in self._progress_by_peer.values()
            if now < progress.first_seen_at + self._max_stall_ms
        ]
        return self.limit_purge_index(index, retained_after=min(active_match_indexes, default=index))

    def limit_purge_index(self, index: int, *, retained_after: int) -> int:
        """Return how far the log up to `index` may be purged, if a peer may need the entries after `retained_after`."""
        return min(index, max(retained_after, self._regular_snapshot_indexes[0]))

    def _progress(self, peer_id: int, match_index: int, now: int) -> _Progress:
        previous = self._progress_by_peer.get(peer_id)
        if previous is not None and previous.match_index == match_index:
            return previous
        return _Progress(match_index, now)
