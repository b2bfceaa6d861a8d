"""Tracks the size of the entries that are not known to be committed, for the leader's limit on proposals.

- The size is tracked in every role, so a new leader inherits the uncommitted entries of its predecessors. Otherwise
  each leader change without a commit would allow another full quota.
- Only entries appended since startup count. Entries that were already on disk have an unknown size and occupy no
  memory. They are committed together with the first entry of a new term.
- `size_bytes` is 0 if every appended entry is committed.

The leader decides what happens above the limit.
"""

from __future__ import annotations

from collections import deque

from danube_raft.raft.log import EntrySize


class UncommittedSize:
    """The sizes of the entries after the commit index."""

    __slots__ = ("_entries", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self._entries: deque[EntrySize] = deque()

    def add(self, index: int, size_bytes: int) -> None:
        """Count the entry at `index`, which was appended."""
        self._entries.append(EntrySize(index, size_bytes))
        self.size_bytes += size_bytes

    def truncate(self, first_index: int) -> None:
        """Stop counting the entries from `first_index` on, which were truncated."""
        entries = self._entries
        while entries and entries[-1].last_index >= first_index:
            self.size_bytes -= entries.pop().size_bytes

    def reset(self) -> None:
        """Stop counting all entries, because a snapshot has reset the log."""
        self._entries.clear()
        self.size_bytes = 0

    def commit_to(self, index: int) -> None:
        """Stop counting the entries up to `index`, which are committed."""
        entries = self._entries
        while entries and entries[0].last_index <= index:
            self.size_bytes -= entries.popleft().size_bytes
