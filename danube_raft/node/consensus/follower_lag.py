"""How long after their commit a follower receives entries, if the writes of other nodes are the cause.

The leader commits at the pace of the fastest quorum. If its connections get unequal shares of a saturated link, the
slowest follower falls behind, and its own writes wait for all entries before them. That follower cannot shorten the
wait by proposing less, because the other nodes would fill the link instead. Its window therefore allows for the lag
(`kv_server/data/proposal_window.py`).

A lag counts only while most of the received bytes come from other nodes. This serves only flow control.
"""

from __future__ import annotations

from danube_raft.node.consensus.wait_tracker import WaitTracker
from danube_raft.wire.entry import ORIGIN_NODE_ID, Entry

SHARE_INTERVAL_MS = 1_000


class FollowerLag:
    """The lag of this node's log behind the leader's commit index."""

    def __init__(self, node_id: int) -> None:
        self.is_lagging = False
        self.foreign_lag_ms = 0
        """The lag, or 0 if this node's own writes cause it."""
        self._node_id = node_id
        self._missing_entries = WaitTracker()
        self._is_load_foreign = False
        self._counted_since = 0
        self._own_bytes = 0
        self._foreign_bytes = 0

    def record_heartbeat(self, leader_commit_index: int, last_index: int, now: int) -> None:
        self.is_lagging = leader_commit_index > last_index
        self._missing_entries.add(leader_commit_index, now)
        self._missing_entries.complete(last_index, now)
        self.foreign_lag_ms = self._missing_entries.age_ms(now) if self._is_load_foreign else 0

    def record_late_entries(self, entries: tuple[Entry, ...], now: int) -> None:
        """Count the committed entries that have arrived during a lag."""
        for entry in entries:
            if entry.origin[ORIGIN_NODE_ID] == self._node_id:
                self._own_bytes += len(entry.payload)
            else:
                self._foreign_bytes += len(entry.payload)

        if now >= self._counted_since + SHARE_INTERVAL_MS:
            self._is_load_foreign = self._foreign_bytes >= self._own_bytes
            self._counted_since = now
            # Older bytes fade, because one interval may have only a few large entries.
            self._own_bytes //= 2
            self._foreign_bytes //= 2

    def clear(self) -> None:
        self.is_lagging = False
        self.foreign_lag_ms = 0
        self._missing_entries.clear()
