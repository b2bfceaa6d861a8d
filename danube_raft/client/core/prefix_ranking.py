"""Finds the largest prefixes in the rows of `key_sizes`, without holding all keys or all prefixes.

Each key counts under one prefix, as in the load statistics. The rows arrive in key order, so a prefix is complete at
the first key that does not start with it. The incomplete prefixes are prefixes of each other, and form a stack.

Groups account for every byte. Where too many prefixes share a parent, the small ones are merged into it, so that
`/jobs/ID/state` adds up to `/jobs/`, and `session:ID` to `session:`. A parent is a common prefix without a final digit.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter, itemgetter
from string import digits

from danube_raft.wire.byte_key import leading_segments
from danube_raft.wire.status import PrefixSize

MAX_UNRANKED_PREFIXES = 1_000
MAX_GROUPS = 10
MIN_SHARE = 0.02
"""The share of its parent's remaining bytes that keeps a prefix apart."""
MIN_PARTIAL_WORD_SHARE = 0.25
"""The share for a prefix that adds only one letter to its parent, because that letter may be the start of an ID."""

_PREFIX = attrgetter("prefix")
_TOTAL_BYTES = attrgetter("total_bytes")
_LIVE_BYTES = attrgetter("live_bytes")


@dataclass(slots=True)
class _Size:
    prefix: str
    total_bytes: int
    live_bytes: int
    largest_key: str
    largest_key_bytes: int

    def to_dict(self) -> PrefixSize:
        return {
            "prefix": self.prefix,
            "live_bytes": self.live_bytes,
            "history_bytes": self.total_bytes - self.live_bytes,
            "largest_key": self.largest_key,
            "largest_key_bytes": self.largest_key_bytes,
        }


class PrefixRanking:
    """The `limit` largest prefixes of the rows so far, and their groups."""

    def __init__(self, limit: int) -> None:
        self._limit = max(limit, 0)
        self._incomplete: list[_Size] = []
        self._unranked: list[_Size] = []
        self._largest: list[_Size] = []
        self._groups: list[_Size] = []
        self._last_key = ""
        self._last_key_bytes = 0
        """The versions of one key can span several rows."""

    def add(self, rows: Iterable[tuple[str | bytes, int, int]]) -> None:
        """Count the next page."""
        stack = self._incomplete
        for raw_key, live_bytes, history_bytes in rows:
            key = raw_key if isinstance(raw_key, str) else raw_key.decode(errors="backslashreplace")
            row_bytes = live_bytes + history_bytes
            key_bytes = self._last_key_bytes + row_bytes if key == self._last_key else row_bytes
            self._last_key = key
            self._last_key_bytes = key_bytes

            while stack and not key.startswith(stack[-1].prefix):
                self._unranked.append(stack.pop())

            prefix = leading_segments(key, include_second_segment=True)
            if stack and stack[-1].prefix == prefix:
                size = stack[-1]
                size.total_bytes += row_bytes
                size.live_bytes += live_bytes
                if key_bytes > size.largest_key_bytes:
                    size.largest_key = key
                    size.largest_key_bytes = key_bytes
            else:
                stack.append(_Size(prefix, row_bytes, live_bytes, key, key_bytes))

        if len(self._unranked) > self._limit + MAX_UNRANKED_PREFIXES:
            self._rank_complete_prefixes()

    def _rank_complete_prefixes(self) -> None:
        """Reduce the unranked prefixes to the largest ones and to groups, which bounds the memory."""
        min_bytes = self._largest[-1].total_bytes if self._largest else 0
        self._largest += [size for size in self._unranked if size.total_bytes >= min_bytes]
        self._largest = _rank(self._largest)[: self._limit]

        # The last prefixes keep their parent crowded, however few of its prefixes follow.
        self._groups = _group(self._groups + self._unranked[:-MAX_GROUPS], self._last_key)
        self._groups += self._unranked[-MAX_GROUPS:]
        self._unranked = []

    def result(self) -> list[PrefixSize]:
        """Return the prefixes, largest first."""
        return [size.to_dict() for size in _rank(self._largest + self._unranked + self._incomplete)[: self._limit]]

    def list_groups(self) -> list[PrefixSize]:
        """Return up to `MAX_GROUPS` groups, largest first. The prefix of a group can be empty."""
        sizes = _group(self._groups + self._unranked + self._incomplete)
        # A prefix appears twice if it became a parent while it was incomplete.
        groups = [_sum(name, [size for size in sizes if size.prefix == name]) for name in set(map(_PREFIX, sizes))]
        return [size.to_dict() for size in _rank(groups)]


def _group(sizes: list[_Size], last_key: str | None = None) -> list[_Size]:
    """Merge below each crowded parent, children first. The parents of `last_key` can still grow, so they merge late."""
    sizes.sort(key=_PREFIX)
    for parent in sorted(_find_crowded_parents(list(map(_PREFIX, sizes))), reverse=True):
        start = bisect_left(sizes, parent, key=_PREFIX)
        end = bisect_right(sizes, parent, start, key=lambda size: size.prefix[: len(parent)])
        max_count = MAX_GROUPS
        if last_key and last_key.startswith(parent):
            max_count += MAX_UNRANKED_PREFIXES
        if end - start > max_count:
            sizes[start:end] = _merge_small_prefixes(parent, sizes[start:end])
    return sizes


def _find_crowded_parents(prefixes: list[str]) -> set[str]:
    """Return the parents of more than `MAX_GROUPS` of the sorted prefixes, without visiting each prefix."""
    parents = set()
    # Each range of prefixes has a common start of at least the given length. The loop appends the crowded subranges.
    ranges = [(0, len(prefixes), 0)] if prefixes else []
    for start, end, length in ranges:
        first = prefixes[start]
        last = prefixes[end - 1]
        while length < len(first) and first[length] == last[length]:
            length += 1
        parents.add(first[:length].rstrip(digits))

        # A child has one more character. It is crowded if it starts at `index` and still holds MAX_GROUPS further on.
        index = start
        while index + MAX_GROUPS < end:
            child = prefixes[index + MAX_GROUPS][: length + 1]
            child_start = bisect_left(prefixes, child, index, end)
            if child_start > index:
                index = child_start
                continue
            child_end = bisect_right(prefixes, child, index, end, key=itemgetter(slice(length + 1)))
            if len(child) > length:
                ranges.append((child_start, child_end, length + 1))
            index = child_end
    return parents


def _merge_small_prefixes(parent: str, sizes: list[_Size]) -> list[_Size]:
    """Return the sum of the small prefixes under the parent's name, followed by the prefixes that stay apart."""
    remaining_bytes = sum(map(_TOTAL_BYTES, sizes))
    groups: list[_Size] = []
    small_sizes: list[_Size] = []
    largest_first = sorted(sizes, key=_TOTAL_BYTES, reverse=True)
    for index, size in enumerate(largest_first):
        if len(groups) == MAX_GROUPS - 1 or size.total_bytes < remaining_bytes * MIN_SHARE:
            small_sizes += largest_first[index:]
            break

        suffix = size.prefix.removeprefix(parent).lstrip(digits)
        is_partial_word = len(suffix) == 1 and suffix.isalpha() and size.prefix != size.largest_key
        if size.prefix == parent or (is_partial_word and size.total_bytes < remaining_bytes * MIN_PARTIAL_WORD_SHARE):
            small_sizes.append(size)
        else:
            groups.append(size)
            remaining_bytes -= size.total_bytes
    return [_sum(parent, small_sizes), *sorted(groups, key=_PREFIX)]


def _sum(prefix: str, sizes: list[_Size]) -> _Size:
    total_bytes = sum(map(_TOTAL_BYTES, sizes))
    live_bytes = sum(map(_LIVE_BYTES, sizes))
    largest = max(sizes, key=attrgetter("largest_key_bytes"))
    return _Size(prefix, total_bytes, live_bytes, largest.largest_key, largest.largest_key_bytes)


def _rank(sizes: list[_Size]) -> list[_Size]:
    return sorted(sorted(sizes, key=_PREFIX), key=_TOTAL_BYTES, reverse=True)
