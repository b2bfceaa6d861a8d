"""The core's view of the log: the term of every entry, and the payloads of the most recent entries.

- `term(i)` is known for every index from `purged_index` to `last_index`. Terms are stored as runs (first index, term),
  of which there are few regardless of the log's length.
- Entries from `first_cached_index` to `last_index` are in memory: the most recent `log_cache_bytes`, and all entries
  that are not yet durable. Older entries are read from disk with ReadLog, with at most one request in flight per first
  index. They are all durable, so the log-writer always finds them.
- Terms never decrease along the log, and (index, term) identifies an entry uniquely (the Log Matching Property). A
  delayed chunk is therefore compared with the runs and used up to the first mismatch.

This module does not track what is committed or durable, and does no I/O.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import NamedTuple

from danube_raft.wire import local
from danube_raft.wire.entry import ENTRY_OVERHEAD_BYTES, LARGE_ENTRY_BYTES, Entry

MAX_READ_ENTRIES = 16_384
"""Bounds the CPU time of a read of small entries."""
CACHED_ENTRY_OVERHEAD_BYTES = 600
"""The memory of a cached entry besides its payload: two tuples, their integers, a bytes header and a dict slot."""


class EntrySize(NamedTuple):
    """What one entry, or a run of entries, that ends at `last_index` counts in a flow-control window."""

    last_index: int
    size_bytes: int


class Log:
    """Terms of all entries that are not purged, and payloads of the newest."""

    __slots__ = (
        "_cache",
        "_cache_bytes",
        "_cache_max_bytes",
        "_term_first_indexes",
        "_terms",
        "first_cached_index",
        "inflight_reads",
        "last_index",
        "last_term",
        "purged_index",
        "read_requests",
        "truncation_count",
    )  # fmt: skip

    def __init__(self, recovered: local.Recovered, cache_max_bytes: int) -> None:
        self.purged_index = recovered.purged_index
        self.last_index = recovered.last_index
        # The purged entry opens the runs, so that every known index lies in one of them.
        self._term_first_indexes = [recovered.purged_index, *[first_index for first_index, _ in recovered.runs]]
        self._terms = [recovered.purged_term, *[term for _, term in recovered.runs]]
        self.last_term = self._terms[-1]

        self._cache: dict[int, Entry] = {}
        self._cache_bytes = 0
        self._cache_max_bytes = cache_max_bytes
        self.first_cached_index = self.last_index + 1
        self.inflight_reads: set[int] = set()
        """The first index of each disk read in flight."""
        self.read_requests: list[local.ReadLog] = []
        self.truncation_count = 0
        assert self.purged_index <= self.last_index
        assert self._terms == sorted(self._terms), "terms never decrease along the log"

    def term(self, index: int) -> int:
        """Term of the entry at `index`, which lies between `purged_index` and `last_index`."""
        if index >= self._term_first_indexes[-1]:
            assert index <= self.last_index
            return self._terms[-1]
        assert index >= self.purged_index
        return self._terms[bisect_right(self._term_first_indexes, index) - 1]

    def matches(self, index: int, term: int) -> bool:
        """Whether this log has the entry (index, term), or is purged exactly up to it."""
        return self.purged_index <= index <= self.last_index and self.term(index) == term

    def find_conflict_by_term(self, index: int, term: int) -> int:
        """The last index ≤ `index` whose term is ≤ `term`, or the purged index if there is none.

        A leader uses this to find the last entry that its log shares with a follower's (probing). Each rejection skips
        all entries of a term, so probing takes one round trip per differing term instead of one per entry:

            index       1  2  3  4  5  6  7  8
            leader      1  1  2  2  2  5  5  5     terms
            follower    1  1  2  3  3  3  4

            1. The leader probes index 8, term 5. The follower has no such entry.
               It rejects, hinting at its last entry up to there whose term is ≤ 5: index 7, term 4.
            2. The leader's last entry up to 7 whose term is ≤ 4 is index 5, term 2, so it probes that.
               The follower has term 3 there. It rejects, hinting at index 3, term 2.
            3. The leader has the same entry at index 3 and probes it. The follower acknowledges.
               The leader then sends its later entries, which replace the follower's.

        No shared entry is skipped, because terms never decrease along a log: a log that has term t at index i has no
        greater term before i.
        """
        index = min(index, self.last_index)
        term_list_index = bisect_right(self._term_first_indexes, index) - 1
        while term_list_index > 0 and self._terms[term_list_index] > term:
            index = self._term_first_indexes[term_list_index] - 1
            term_list_index -= 1
        is_found = term_list_index > 0 or self._terms[0] <= term
        return index if is_found else self.purged_index

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log with this end is at least as up to date as this one (§5.4.1 of the Raft paper)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def append(self, entry: Entry) -> None:
        """Add `entry` at the end."""
        index = entry.index
        term = entry.term
        assert index == self.last_index + 1, "entries are appended in order"
        assert term >= self.last_term, "terms never decrease along the log"
        if term != self.last_term:
            self._term_first_indexes.append(index)
            self._terms.append(term)
            self.last_term = term
        self.last_index = index
        self._cache[index] = entry
        self._cache_bytes += len(entry.payload) + CACHED_ENTRY_OVERHEAD_BYTES

    def truncate(self, first_index: int) -> None:
        """Drop the entries from `first_index` on."""
        assert self.purged_index < first_index <= self.last_index
        while len(self._term_first_indexes) > 1 and self._term_first_indexes[-1] >= first_index:
            self._term_first_indexes.pop()
            self._terms.pop()
        for index in range(max(first_index, self.first_cached_index), self.last_index + 1):
            self._cache_bytes -= len(self._cache.pop(index).payload) + CACHED_ENTRY_OVERHEAD_BYTES
        self.first_cached_index = min(self.first_cached_index, first_index)
        self.last_index = first_index - 1
        self.last_term = self._terms[-1]
        self.truncation_count += 1

    def purge(self, index: int) -> None:
        """Drop the entries up to `index`. Only the term of the last one stays known."""
        assert self.purged_index <= index <= self.last_index
        term_list_index = bisect_right(self._term_first_indexes, index)
        self._term_first_indexes[:term_list_index] = [index]
        self._terms[:term_list_index] = [self._terms[term_list_index - 1]]
        for purged_entry_index in range(self.first_cached_index, index + 1):
            self._cache_bytes -= len(self._cache.pop(purged_entry_index).payload) + CACHED_ENTRY_OVERHEAD_BYTES
        self.first_cached_index = max(self.first_cached_index, index + 1)
        self.purged_index = index

    def reset(self, index: int, term: int) -> None:
        """Drop all entries and restart the log after (index, term), the last entry of an installed snapshot."""
        self.purged_index = index
        self.last_index = index
        self._term_first_indexes = [index]
        self._terms = [term]
        self.last_term = term
        self._cache.clear()
        self._cache_bytes = 0
        self.first_cached_index = index + 1
        self.truncation_count += 1

    def evict(self, durable_index: int, delivered_index: int = 0) -> None:
        """Evict the oldest payloads from a full cache, but only durable ones: they can be read back.

        One large entry may exceed the limit until it is delivered, because reading it back takes several copies.
        """
        while self._cache_bytes > self._cache_max_bytes and self.first_cached_index <= durable_index:
            payload_bytes = len(self._cache[self.first_cached_index].payload)
            size = payload_bytes + CACHED_ENTRY_OVERHEAD_BYTES
            is_large = payload_bytes + ENTRY_OVERHEAD_BYTES > LARGE_ENTRY_BYTES
            is_awaited = is_large and self.first_cached_index > delivered_index
            if is_awaited and self._cache_bytes - size <= self._cache_max_bytes:
                return
            del self._cache[self.first_cached_index]
            self._cache_bytes -= size
            self.first_cached_index += 1

    def get(self, index: int) -> Entry | None:
        """The entry at `index` if it is in memory."""
        return self._cache.get(index)

    def slice(self, first_index: int, max_bytes: int) -> tuple[Entry, ...]:
        """Entries from `first_index` on, up to `max_bytes` or one larger entry.

        Empty: `first_index` is not in memory.
        """
        entries: list[Entry] = []
        size = 0
        for index in range(first_index, self.last_index + 1):
            entry = self._cache.get(index)
            if entry is None:
                break
            size += len(entry.payload) + ENTRY_OVERHEAD_BYTES
            if entries and size > max_bytes:
                break
            entries.append(entry)
        return tuple(entries)

    def request_read(self, first_index: int, max_bytes: int) -> None:
        """Request a disk read of the entries from `first_index` on, unless the same request is in flight."""
        if first_index not in self.inflight_reads:
            self.inflight_reads.add(first_index)
            last_index = min(self.first_cached_index, first_index + MAX_READ_ENTRIES) - 1
            self.read_requests.append(local.ReadLog(first_index, last_index, max_bytes))

    def complete_read(self, first_index: int, entries: tuple[Entry, ...]) -> tuple[Entry, ...]:
        """The entries read for `request_read(first_index)`, up to the first one that this log no longer has."""
        self.inflight_reads.discard(first_index)
        for position, entry in enumerate(entries):
            if entry.index != first_index + position or not self.matches(entry.index, entry.term):
                return entries[:position]
        return entries
