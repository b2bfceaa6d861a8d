"""The next disk write, the writes in flight, and the messages that are held until they complete.

- Writes are numbered 1, 2, 3 … per boot (seq) and acknowledged in order. An ack of n covers all writes up to n.
- After ack n, the durable index is the last index of write n, but always below the first entry that a later write
  replaces, whether or not that write has been issued. Otherwise the ack of an entry would also cover its replacement,
  which is not on disk yet.
- A snapshot installation has a seq like a write, and no write overtakes it.
- A held message (a vote, a RequestVote or an append ack) waits for the write that makes the state it reports durable.
  When the term changes, all held messages are dropped, because their receivers would no longer count them.
- One write contains all entries appended since the last `take`, together with any truncation and hard state.

The callers decide which messages to hold.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from danube_raft.raft.output import PeerMessage
from danube_raft.wire import local
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, Entry, HardState
from danube_raft.wire.peer import AppendReply


class Issued(NamedTuple):
    """A write that the log-writer has not acknowledged yet."""

    seq: int
    last_index: int
    truncate_from: int
    size_bytes: int
    issued_at: int


class LogWrites:
    """The next write, the writes in progress, and the held messages."""

    __slots__ = (
        "_entries", "_entries_bytes", "_hard_state", "_truncate_from", "durable_index", "durable_seq", "held",
        "is_dirty", "issued", "seq", "unacked_bytes",
    )  # fmt: skip

    def __init__(self, durable_index: int) -> None:
        self.durable_index = durable_index
        self.durable_seq = 0
        self.seq = 0
        self.issued: deque[Issued] = deque()
        self.held: deque[tuple[int, PeerMessage]] = deque()
        self.unacked_bytes = 0
        self._entries: list[Entry] = []
        self._entries_bytes = 0
        self._truncate_from = 0
        self._hard_state: HardState | None = None
        self.is_dirty = False
        """Whether there is anything to persist that no write has taken yet."""

    def append(self, entry: Entry) -> None:
        """Add `entry` to the next write."""
        self.is_dirty = True
        self._entries.append(entry)
        size = len(entry.payload) + ENTRY_OVERHEAD_BYTES
        self._entries_bytes += size
        self.unacked_bytes += size

    def truncate(self, first: int) -> None:
        """Drop the log from `first` on. Its entries on disk are no longer part of the log."""
        kept = [entry for entry in self._entries if entry.index < first]
        dropped = sum(len(entry.payload) + ENTRY_OVERHEAD_BYTES for entry in self._entries[len(kept) :])
        self._entries = kept
        self._entries_bytes -= dropped
        self.unacked_bytes -= dropped
        self.is_dirty = True
        if not kept:
            self._truncate_from = min(self._truncate_from, first) if self._truncate_from else first
        self.durable_index = min(self.durable_index, first - 1)

    def save(self, hard_state: HardState) -> None:
        """Add `hard_state` to the next write."""
        self.is_dirty = True
        self._hard_state = hard_state

    @property
    def barrier(self) -> int:
        """The seq of the write after which everything accepted so far is durable."""
        return self.seq + 1 if self.is_dirty else self.seq

    def hold(self, send: PeerMessage) -> bool:
        """Hold `send` until everything accepted so far is durable. Returns False if no wait is needed."""
        seq = self.barrier
        if seq <= self.durable_seq:
            return False
        if self.held:
            last_seq, last = self.held[-1]
            if last_seq == seq and last.to == send.to and _supersedes(send, last):
                self.held.pop()
        self.held.append((seq, send))
        return True

    def drop_held(self) -> None:
        """Drop the held messages: the term has changed."""
        self.held.clear()

    def take(self, now: int, last_index: int) -> local.Write:
        """The next write, if `is_dirty`."""
        self.seq += 1
        write = local.Write(self.seq, self._truncate_from, tuple(self._entries), self._hard_state)
        self.issued.append(Issued(self.seq, last_index, self._truncate_from, self._entries_bytes, now))
        self._entries.clear()
        self._entries_bytes = 0
        self._truncate_from = 0
        self._hard_state = None
        self.is_dirty = False
        return write

    def install(self, now: int, last_index: int) -> int:
        """The seq of a snapshot's installation, after all writes that were taken.

        The log keeps its last index until the installation is durable.
        """
        assert not self.is_dirty, "the caller takes the pending write first"
        self.seq += 1
        self.issued.append(Issued(self.seq, last_index, 0, 0, now))
        return self.seq

    def reset(self, index: int) -> None:
        """An installed snapshot has replaced the whole log on disk, which now starts after `index`."""
        assert not any(write.size_bytes or write.truncate_from for write in self.issued), (
            "no entry overtakes the installation"
        )
        self.issued = deque(write._replace(last_index=index) for write in self.issued)
        self.durable_index = index

    def ack(self, seq: int) -> list[PeerMessage]:
        """All writes up to `seq` are durable. Returns the messages that were held for them."""
        assert self.durable_seq < seq <= self.seq, "acks come once and in order, for writes that were issued"
        issued = self.issued
        last_index = self.durable_index
        while issued and issued[0].seq <= seq:
            write = issued.popleft()
            self.unacked_bytes -= write.size_bytes
            last_index = write.last_index
        self.durable_seq = seq
        if self._truncate_from:
            last_index = min(last_index, self._truncate_from - 1)
        for write in issued:
            if write.truncate_from:
                last_index = min(last_index, write.truncate_from - 1)
        assert last_index >= self.durable_index, "an ack never lowers the durable index"
        self.durable_index = last_index
        released: list[PeerMessage] = []
        while self.held and self.held[0][0] <= seq:
            released.append(self.held.popleft()[1])
        return released

    def is_stuck(self, now: int, limit_ms: int) -> bool:
        """Whether the disk has not acknowledged the oldest write for longer than `limit_ms`."""
        return bool(self.issued) and now - self.issued[0].issued_at > limit_ms


def _supersedes(send: PeerMessage, earlier: PeerMessage) -> bool:
    """Whether `send` makes `earlier`, which is held for the same write, redundant."""
    if isinstance(send.message, AppendReply) and isinstance(earlier.message, AppendReply):
        return send.message.match_index >= earlier.message.match_index
    return send == earlier
