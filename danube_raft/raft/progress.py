"""A leader's replication progress and flow control for one peer. The peer is in one of three states:

- probe: the last entry that both logs share is unknown (see `Log.last_at_most`). The leader sends one AppendEntries at
  a time, and the next only after a reply to it or to a heartbeat.
- replicate: the leader pipelines entries without waiting for acks, within a window limited in messages and in bytes.
- snapshot: the entries that the peer needs are purged. The leader sends no entries until the peer's log reaches the
  purged index.

`match_index < next_index` always holds.
"""

from __future__ import annotations

from collections import deque

PROBE = "probe"
REPLICATE = "replicate"
SNAPSHOT = "snapshot"


class PeerProgress:
    """A leader's view of one peer."""

    __slots__ = (
        "asked_at", "commit_sent", "counted_at", "counted_index", "inflight", "inflight_bytes", "low_space",
        "match_index", "next_index", "paused", "replied_at", "round", "state", "waits_for",
    )  # fmt: skip

    def __init__(self, first_of_term: int, now: int) -> None:
        self.state = PROBE
        self.match_index = 0
        """The peer's log matches up to here. Reset if the peer loses entries, or if its acks do not count."""
        self.counted_index = 0
        """The part of `match_index` that counts toward commitment. It is 0 while the peer is passive."""
        self.counted_at = now
        """When `counted_index` last increased."""
        self.next_index = first_of_term
        self.paused = False
        """In probe: wait for a reply before the next AppendEntries."""
        self.inflight: deque[tuple[int, int]] = deque()
        """In replicate: (last index, bytes) of each AppendEntries without an ack."""
        self.inflight_bytes = 0
        self.commit_sent = 0
        """The commit index that the last AppendEntries carried."""
        self.waits_for = first_of_term
        """The highest index that a client or read on the peer is waiting for. Initially the first entry of the term."""
        self.replied_at = now
        """When the last counted reply arrived; initially, when tracking of the peer started."""
        self.round = 0
        """The last ReadIndex round that the peer has confirmed."""
        self.asked_at = now
        """When the last probe was sent. Keeps ReadIndex heartbeats from multiplying the probes."""
        self.low_space: bool | None = None
        """Whether the peer's disk is nearly full, by its last report; None: no report in this term yet."""

    def is_open(self, max_messages: int, max_bytes: int) -> bool:
        """Whether an AppendEntries with entries may be sent now."""
        if self.state == REPLICATE:
            return len(self.inflight) < max_messages and self.inflight_bytes < max_bytes
        return self.state == PROBE and not self.paused

    def sent(self, last_index: int, size_bytes: int) -> None:
        """An AppendEntries with the entries from `next_index` to `last_index` was sent."""
        if self.state == REPLICATE:
            self.inflight.append((last_index, size_bytes))
            self.inflight_bytes += size_bytes
            self.next_index = last_index + 1
        else:
            self.paused = True

    def acked(self, match_index: int, counted: bool) -> None:
        """The peer's log matches up to `match_index`."""
        # An ack below the probed entry is stale, and does not show where the logs diverge.
        if self.state == PROBE and match_index >= self.next_index - 1:
            self.state = REPLICATE
            self.paused = False
        self.match_index = max(self.match_index, match_index)
        self.next_index = max(self.next_index, self.match_index + 1)
        if counted:
            self.counted_index = max(self.counted_index, match_index)
        while self.inflight and self.inflight[0][0] <= match_index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def not_counted(self) -> None:
        """Discard the acks of the peer: it may have lost the entries."""
        self.counted_index = 0
        self.match_index = 0

    def probe(self, next_index: int) -> None:
        """Probe from `next_index` on, because the entries in flight were rejected or may be lost."""
        self.state = PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.paused = False
        self.inflight.clear()
        self.inflight_bytes = 0

    def need_snapshot(self) -> None:
        """Stop sending entries, because the entries that the peer needs are purged."""
        self.state = SNAPSHOT
        self.inflight.clear()
        self.inflight_bytes = 0
