"""Delivers committed entries to the state machine.

- Each entry after the purged index is delivered once per boot, in order, when it is both committed and locally durable:
  `applied ≤ handed ≤ min(commit, durable)`.
- A state machine that has loaded a snapshot receives only the entries after it (`jump`).
- At most `unapplied_max_bytes`, or one larger entry, may be delivered but not yet applied. `applied` returns the
  credit.
- Entries that are not in memory are read from disk in chunks. Replay after a restart takes the same path.
"""

from __future__ import annotations

from collections import deque

from danube_raft.raft.log import Log
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, Entry


class Delivery:
    """Tracks the delivered and applied indexes, and the flow-control credit between them."""

    __slots__ = (
        "_max_bytes", "_owed", "_owed_bytes", "_read_bytes", "_staged", "applied_index", "handed_index",
    )  # fmt: skip

    def __init__(self, index: int, max_bytes: int, read_bytes: int) -> None:
        self.handed_index = index
        self.applied_index = index
        self._max_bytes = max_bytes
        self._read_bytes = read_bytes
        self._owed: deque[tuple[int, int]] = deque()
        self._owed_bytes = 0
        self._staged: deque[Entry] = deque()

    def applied(self, index: int) -> None:
        """The state machine has applied everything up to `index`. A duplicate report has no effect."""
        assert index <= self.handed_index, "only what was handed over can be applied"
        owed = self._owed
        while owed and owed[0][0] <= index:
            self._owed_bytes -= owed.popleft()[1]
        self.applied_index = max(self.applied_index, index)

    def jump(self, index: int) -> None:
        """The state machine has loaded a snapshot up to `index`: deliver only the entries after it."""
        if index <= self.handed_index:
            # The state machine skips these entries and never reports them as applied. Return their credit.
            self.applied(index)
            return
        self.handed_index = self.applied_index = index
        self._owed.clear()
        self._owed_bytes = 0
        self._staged.clear()

    def offer(self, entries: tuple[Entry, ...], limit: int) -> None:
        """Take entries that were read from disk, up to index `limit`, if they continue the stream."""
        if entries and not self._staged and entries[0].index == self.handed_index + 1:
            self._staged.extend(entry for entry in entries if entry.index <= limit)

    def take(self, limit: int, log: Log) -> tuple[Entry, ...]:
        """The entries to deliver now, up to index `limit`. Requests from `log` what is not in memory."""
        handed: list[Entry] = []
        staged = self._staged
        index = self.handed_index
        while index < limit:
            if self._owed and self._owed_bytes >= self._max_bytes:
                break
            entry = staged[0] if staged else log.get(index + 1)
            if entry is None:
                log.request(index + 1, self._read_bytes)
                break
            size = len(entry.payload) + ENTRY_OVERHEAD_BYTES
            if self._owed and self._owed_bytes + size > self._max_bytes:
                break
            if staged:
                staged.popleft()
            index += 1
            assert entry.index == index
            self._owed.append((index, size))
            self._owed_bytes += size
            handed.append(entry)
        self.handed_index = index
        return tuple(handed)
