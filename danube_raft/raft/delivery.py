"""Delivers committed entries to the state machine.

- Each entry after the purged index is delivered once per boot, in order: `applied ≤ delivered ≤ commit`.
- A state machine that has loaded a snapshot receives only the entries after it (`skip_to`).
- At most `unapplied_max_bytes`, or one larger entry, may be delivered but not yet applied. `advance_applied_index`
  returns the credit.
- Entries that are not in memory are read from disk in chunks. Replay after a restart takes the same path.

A committed entry is durable on a quorum, so it is delivered even if it is not durable here. After a crash, the node may
then lack entries that it had applied, like any follower that lags. Three rules make that safe:

1. Only durable entries count: in acks, in the leader's own share of a quorum, and in commit offers.
2. Nothing from which the node restarts is ahead of its log. A snapshot waits until its last entry is durable, a purge
   follows a snapshot, and a commit index is stored after the entries that it covers.
3. An entry stays in memory until it is durable (`log.py`). Flow control limits how many there are (`progress.py`).

A node's memory can thus be ahead of its disk. `node recover` reads one disk, which may lack writes that its node has
acknowledged. A node that still runs, even on a full disk or without its files, includes them in a snapshot from memory.
"""

from __future__ import annotations

from collections import deque

from danube_raft.raft.log import EntrySize, Log
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, Entry


class Delivery:
    """Tracks the delivered and applied indexes, and the flow-control credit between them."""

    __slots__ = (
        "_max_read_bytes",
        "_max_unapplied_bytes",
        "_prefetched_entries",
        "_unapplied_bytes",
        "_unapplied_sizes",
        "applied_index",
        "delivered_index",
    )  # fmt: skip

    def __init__(self, start_index: int, max_unapplied_bytes: int, max_read_bytes: int) -> None:
        self.delivered_index = start_index
        self.applied_index = start_index
        self._max_unapplied_bytes = max_unapplied_bytes
        self._max_read_bytes = max_read_bytes
        self._unapplied_sizes: deque[EntrySize] = deque()
        self._unapplied_bytes = 0
        self._prefetched_entries: deque[Entry] = deque()

    def advance_applied_index(self, index: int) -> None:
        """The state machine has applied everything up to `index`. A duplicate report has no effect."""
        assert index <= self.delivered_index, "only delivered entries can be applied"
        unapplied_sizes = self._unapplied_sizes
        while unapplied_sizes and unapplied_sizes[0].last_index <= index:
            self._unapplied_bytes -= unapplied_sizes.popleft().size_bytes
        self.applied_index = max(self.applied_index, index)

    def skip_to(self, index: int) -> None:
        """The state machine has loaded a snapshot up to `index`: deliver only the entries after it."""
        if index <= self.delivered_index:
            # The state machine skips these entries and never reports them as applied. Return their credit.
            self.advance_applied_index(index)
            return
        self.delivered_index = index
        self.applied_index = index
        self._unapplied_sizes.clear()
        self._unapplied_bytes = 0
        self._prefetched_entries.clear()

    def add_prefetched(self, entries: tuple[Entry, ...], max_index: int) -> None:
        """Buffer entries that were read from disk, up to index `max_index`, if they continue the stream."""
        if entries and not self._prefetched_entries and entries[0].index == self.delivered_index + 1:
            self._prefetched_entries.extend(entry for entry in entries if entry.index <= max_index)

    def next_entries(self, max_index: int, log: Log) -> tuple[Entry, ...]:
        """The entries to deliver now, up to index `max_index`. Requests from `log` what is not in memory."""
        entries: list[Entry] = []
        prefetched = self._prefetched_entries
        index = self.delivered_index
        while index < max_index:
            if self._unapplied_sizes and self._unapplied_bytes >= self._max_unapplied_bytes:
                break
            entry = prefetched[0] if prefetched else log.get(index + 1)
            if entry is None:
                log.request_read(index + 1, self._max_read_bytes)
                break
            size = len(entry.payload) + ENTRY_OVERHEAD_BYTES
            if self._unapplied_sizes and self._unapplied_bytes + size > self._max_unapplied_bytes:
                break

            if prefetched:
                prefetched.popleft()
            index += 1
            assert entry.index == index
            self._unapplied_sizes.append(EntrySize(index, size))
            self._unapplied_bytes += size
            entries.append(entry)

        self.delivered_index = index
        return tuple(entries)
