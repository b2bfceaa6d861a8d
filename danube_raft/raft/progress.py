"""A leader's replication progress and flow control for one peer. The peer is in one of three states:

- probe: the last entry that both logs share is unknown (see `Log.find_conflict_by_term`). The leader sends one small
  AppendEntries at a time, and the next only after a reply to it or to a heartbeat. A passive peer stays in this state.
- replicate: the leader pipelines entries without waiting for acks, within a window limited in messages and in bytes.
- snapshot: the entries that the peer needs are purged. The leader sends no entries until the peer's log reaches the
  purged index.

A peer whose disk stalls sends no acks, but still applies entries. Its heartbeat replies carry a *receipt* for the
entries that it holds in memory. A receipt ends probing and frees the window's messages. Only an ack frees its bytes,
which therefore limit how far the peer runs ahead of its disk. Such a peer gets a reserve beyond the window, in which it
completes the requests in flight while its clients move to other nodes.

Entries are sent again only after a rejection has shown that the peer lacks them, and once per loss: the rejections of
the other messages of the same `attempt` are stale.

`match_index < next_index` always holds.
"""

from __future__ import annotations

from collections import deque

from danube_raft.raft.log import EntrySize
from danube_raft.wire.entry import Entry, entry_bytes

PROBE = "probe"
REPLICATE = "replicate"
SNAPSHOT = "snapshot"
RESERVE_FACTOR = 1.5
"""The limits for a peer that runs ahead of its disk are this much higher with the reserve."""


class PeerProgress:
    """A leader's view of one peer."""

    __slots__ = (
        "attempt",
        "awaited_index",
        "disk_latency_ms",
        "inflight",
        "inflight_bytes",
        "low_space",
        "match_index",
        "next_index",
        "paused",
        "prefetched",
        "probed_at",
        "quorum_match_at",
        "quorum_match_index",
        "read_round",
        "received",
        "replied_at",
        "sent_commit_index",
        "sent_offer_index",
        "state",
    )  # fmt: skip

    def __init__(self, term_start_index: int, now: int) -> None:
        self.state = PROBE
        self.match_index = 0
        """The peer's log matches up to here. Reset if the peer loses entries, or if its acks do not count."""
        self.quorum_match_index = 0
        """The part of `match_index` that counts toward commitment. It is 0 while the peer is passive."""
        self.quorum_match_at = now
        """When `quorum_match_index` last increased."""
        self.next_index = term_start_index
        self.attempt = 1
        """Rises with every return to probing."""

        self.prefetched: deque[Entry] = deque()
        """In replicate: entries that were read from disk for this peer, and wait for space in the window."""
        self.paused = False
        """In probe: wait for a reply before the next AppendEntries."""
        self.inflight: deque[EntrySize] = deque()
        """In replicate: the entries of each AppendEntries without an ack or a receipt."""
        self.received: deque[EntrySize] = deque()
        """In replicate: the entries of each AppendEntries with only a receipt."""
        self.inflight_bytes = 0
        """The size of `inflight` and `received`."""

        self.sent_commit_index = 0
        """The commit index that the last AppendEntries carried."""
        self.sent_offer_index = 0
        """The commit offer that the last AppendEntries carried, or 0."""
        self.awaited_index = term_start_index
        """The highest index that a client or read on the peer is waiting for. Initially the first entry of the term."""

        self.replied_at = now
        """When the last counted reply arrived; initially, when tracking of the peer started."""
        self.read_round = 0
        """The last ReadIndex round that the peer has confirmed."""
        self.probed_at = now
        """When the last probe was sent. Keeps ReadIndex heartbeats from multiplying the probes."""
        self.low_space: bool | None = None
        """Whether the peer's disk is nearly full, by its last report; None: no report in this term yet."""
        self.disk_latency_ms = 0
        """As in the peer's last `HeartbeatReply`."""

    def can_send(self, max_messages: int, max_bytes: int) -> bool:
        """In replicate: whether the window has space for another AppendEntries."""
        if self.received:
            max_bytes = int(RESERVE_FACTOR * max_bytes)
        return len(self.inflight) < max_messages and self.inflight_bytes < max_bytes

    def take_prefetched(self, max_bytes: int) -> tuple[Entry, ...]:
        """Remove and return the prefetched entries from `next_index` on, up to `max_bytes` or one larger entry."""
        entries: list[Entry] = []
        while self.prefetched and (not entries or entry_bytes(self.prefetched[0]) <= max_bytes):
            entry = self.prefetched.popleft()
            # A late ack may have moved `next_index` past the entry.
            if entry.index >= self.next_index:
                entries.append(entry)
                max_bytes -= entry_bytes(entry)
        return tuple(entries)

    def on_sent(self, last_index: int, size_bytes: int) -> None:
        """An AppendEntries with the entries from `next_index` to `last_index` was sent."""
        if self.state == REPLICATE:
            self.inflight.append(EntrySize(last_index, size_bytes))
            self.inflight_bytes += size_bytes
            self.next_index = last_index + 1
        else:
            self.paused = True

    def on_ack(self, match_index: int, counts_for_quorum: bool) -> None:
        """The peer's log matches up to `match_index`."""
        # An ack below the probed entry is stale, and does not show where the logs diverge.
        if self.state == PROBE and counts_for_quorum and match_index >= self.next_index - 1:
            self.state = REPLICATE
            self.paused = False
        self.match_index = max(self.match_index, match_index)
        self.next_index = max(self.next_index, self.match_index + 1)
        if counts_for_quorum:
            self.quorum_match_index = max(self.quorum_match_index, match_index)
        while self.inflight and self.inflight[0].last_index <= match_index:
            self.inflight_bytes -= self.inflight.popleft().size_bytes
        while self.received and self.received[0].last_index <= match_index:
            self.inflight_bytes -= self.received.popleft().size_bytes

    def on_receipt(self, received_index: int) -> None:
        """The peer's log matches up to `received_index`, but a crash may still lose those entries."""
        if self.state == PROBE and received_index >= self.next_index - 1:
            self.state = REPLICATE
            self.paused = False
            self.next_index = received_index + 1
        while self.inflight and self.inflight[0].last_index <= received_index:
            self.received.append(self.inflight.popleft())

    def discard_acks(self) -> None:
        """Discard the acks of the peer: it may have lost the entries."""
        self.quorum_match_index = 0
        self.match_index = 0

    def become_probe(self, next_index: int) -> None:
        """Probe from `next_index` on, because the entries in flight were rejected or may be lost."""
        self.state = PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.attempt += 1
        self.paused = False
        self.prefetched.clear()
        self.inflight.clear()
        self.received.clear()
        self.inflight_bytes = 0

    def become_snapshot(self) -> None:
        """Stop sending entries, because the entries that the peer needs are purged."""
        self.state = SNAPSHOT
        self.prefetched.clear()
        self.inflight.clear()
        self.received.clear()
        self.inflight_bytes = 0
