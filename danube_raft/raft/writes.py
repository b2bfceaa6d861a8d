"""The next disk write, the writes in flight, and the messages that are held until they complete.

- Writes are numbered 1, 2, 3 … per boot (seq) and acknowledged in order. An ack of n covers all writes up to n.
- After ack n, the durable index is the last index of write n, but always below the first entry that a later write
  replaces, whether or not that write has been issued. Otherwise the ack of an entry would also cover its replacement,
  which is not on disk yet.
- A snapshot installation has a seq like a write, and no write overtakes it.
- A held message (a vote, a RequestVote or an append ack) waits for the write that makes the state it reports durable.
  When the term changes, all held messages are dropped, because their receivers would no longer count them.
- One write contains all entries appended since the last `issue_write`, together with any truncation and hard state.

The callers decide which messages to hold.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from danube_raft.config.thresholds import MIN_DISK_BYTES_PER_MS
from danube_raft.raft.output import PeerMessage
from danube_raft.wire import local
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, LARGE_ENTRY_BYTES, Entry, HardState
from danube_raft.wire.peer import AppendReply


class InflightWrite(NamedTuple):
    """A write that the log-writer has not acknowledged yet."""

    seq: int
    last_index: int
    truncate_from: int
    size_bytes: int
    issued_at: int
    due_at: int
    """When a working disk has completed the write, if only large entries take time."""


class HeldMessage(NamedTuple):
    """A message that is sent when write `seq` is durable."""

    seq: int
    peer_message: PeerMessage


class LogWrites:
    """The next write, the writes in progress, and the held messages."""

    __slots__ = (
        "_hard_state",
        "_pending_bytes",
        "_pending_entries",
        "_truncate_from",
        "durable_index",
        "durable_seq",
        "held_messages",
        "inflight",
        "is_dirty",
        "last_write",
        "seq",
        "unacked_bytes",
    )  # fmt: skip

    def __init__(self, durable_index: int) -> None:
        self.durable_index = durable_index
        self.durable_seq = 0
        self.seq = 0
        self.inflight: deque[InflightWrite] = deque()
        self.held_messages: deque[HeldMessage] = deque()
        self.unacked_bytes = 0
        self.last_write = (0, 0)
        """When the last ack arrived, and how long the oldest write that it covered had taken."""
        self._pending_entries: list[Entry] = []
        self._pending_bytes = 0
        self._truncate_from = 0
        self._hard_state: HardState | None = None
        self.is_dirty = False
        """Whether there is anything to persist that no write has taken yet."""

    def append(self, entry: Entry) -> None:
        """Add `entry` to the next write."""
        self.is_dirty = True
        self._pending_entries.append(entry)
        size = len(entry.payload) + ENTRY_OVERHEAD_BYTES
        self._pending_bytes += size
        self.unacked_bytes += size

    def truncate(self, first_index: int) -> None:
        """Drop the log from `first_index` on. Its entries on disk are no longer part of the log."""
        retained_entries = [entry for entry in self._pending_entries if entry.index < first_index]
        dropped_bytes = sum(
            len(entry.payload) + ENTRY_OVERHEAD_BYTES for entry in self._pending_entries[len(retained_entries) :]
        )
        self._pending_entries = retained_entries
        self._pending_bytes -= dropped_bytes
        self.unacked_bytes -= dropped_bytes
        self.is_dirty = True
        if not retained_entries:
            self._truncate_from = min(self._truncate_from, first_index) if self._truncate_from else first_index
        self.durable_index = min(self.durable_index, first_index - 1)

    def set_hard_state(self, hard_state: HardState) -> None:
        """Add `hard_state` to the next write."""
        self.is_dirty = True
        self._hard_state = hard_state

    @property
    def durability_barrier_seq(self) -> int:
        """The seq of the write after which everything accepted so far is durable."""
        return self.seq + 1 if self.is_dirty else self.seq

    def hold_until_durable(self, message: PeerMessage) -> bool:
        """Hold `message` until everything accepted so far is durable. Returns False if no wait is needed."""
        seq = self.durability_barrier_seq
        if seq <= self.durable_seq:
            return False
        if self.held_messages:
            last_held_message = self.held_messages[-1]
            if last_held_message.seq == seq and _supersedes(message, last_held_message.peer_message):
                self.held_messages.pop()
        self.held_messages.append(HeldMessage(seq, message))
        return True

    def drop_held_messages(self) -> None:
        """Drop the held messages: the term has changed."""
        self.held_messages.clear()

    def issue_write(self, now: int, last_index: int) -> local.Write:
        """The next write, if `is_dirty`."""
        self.seq += 1
        write = local.Write(self.seq, self._truncate_from, tuple(self._pending_entries), self._hard_state)

        due_at = self._next_write_starts_at(now)
        if self._pending_bytes > LARGE_ENTRY_BYTES:
            sizes = [len(entry.payload) for entry in write.entries]
            due_at += sum([size for size in sizes if size > LARGE_ENTRY_BYTES]) // MIN_DISK_BYTES_PER_MS
        self.inflight.append(InflightWrite(self.seq, last_index, self._truncate_from, self._pending_bytes, now, due_at))

        self._pending_entries.clear()
        self._pending_bytes = 0
        self._truncate_from = 0
        self._hard_state = None
        self.is_dirty = False
        return write

    def _next_write_starts_at(self, now: int) -> int:
        return max(now, self.inflight[-1].due_at) if self.inflight else now

    def issue_snapshot_install(self, now: int, last_index: int) -> int:
        """The seq of a snapshot's installation, after all writes that were taken.

        The log keeps its last index until the installation is durable.
        """
        assert not self.is_dirty, "the pending write must be issued first"
        self.seq += 1
        due_at = self._next_write_starts_at(now)
        self.inflight.append(
            InflightWrite(self.seq, last_index, truncate_from=0, size_bytes=0, issued_at=now, due_at=due_at)
        )
        return self.seq

    def reset(self, index: int) -> None:
        """An installed snapshot has replaced the whole log on disk, which now starts after `index`."""
        assert not any(write.size_bytes or write.truncate_from for write in self.inflight), (
            "no entry may be written during a snapshot installation"
        )
        self.inflight = deque(write._replace(last_index=index) for write in self.inflight)
        self.durable_index = index

    def ack(self, seq: int, now: int) -> list[PeerMessage]:
        """All writes up to `seq` are durable. Returns the messages that were held for them."""
        assert self.durable_seq < seq <= self.seq, "each issued write must be acknowledged once, in order"
        inflight = self.inflight
        self.last_write = now, now - inflight[0].issued_at

        last_index = self.durable_index
        while inflight and inflight[0].seq <= seq:
            write = inflight.popleft()
            self.unacked_bytes -= write.size_bytes
            last_index = write.last_index
        self.durable_seq = seq

        # The ack does not cover the entries that a later write replaces.
        if self._truncate_from:
            last_index = min(last_index, self._truncate_from - 1)
        for write in inflight:
            if write.truncate_from:
                last_index = min(last_index, write.truncate_from - 1)
        assert last_index >= self.durable_index, "an ack never lowers the durable index"
        self.durable_index = last_index

        released_messages: list[PeerMessage] = []
        while self.held_messages and self.held_messages[0].seq <= seq:
            message = self.held_messages.popleft().peer_message
            # After a stall, thousands of acks would overflow the link.
            if released_messages and _supersedes(message, released_messages[-1]):
                released_messages.pop()
            released_messages.append(message)
        return released_messages


def _supersedes(newer: PeerMessage, older: PeerMessage) -> bool:
    """Whether `newer` makes `older`, which leaves at the same time, redundant."""
    if isinstance(newer.message, AppendReply) and isinstance(older.message, AppendReply):
        return newer.receiver == older.receiver and newer.message.match_index >= older.message.match_index
    return newer == older
