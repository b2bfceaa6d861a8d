"""Finds the largest prefixes in the rows of `key_sizes`, without holding all keys or all prefixes.

Each key starts under its two leading segments, as in the load statistics. Where too many prefixes share a parent, the
small ones are merged into it, so that `/jobs/ID/state` adds up to `/jobs/`, and `session:ID` to `session:`. A parent is
any common prefix that does not end with a digit. Every byte counts exactly once.

The rows arrive in key order, so the incomplete prefixes are prefixes of each other, and form a stack.
"""

from __future__ import annotations

from collections.abc import Iterable
from os.path import commonprefix
from string import digits

from danube_raft.wire.byte_key import leading_segments
from danube_raft.wire.status import PrefixSize

MAX_UNRANKED_PREFIXES = 1_000
MIN_RANKED_PREFIXES = 10
"""A lower limit only shortens the result, or else the single largest prefix would be the whole store."""
MIN_SHARE, MIN_PARTIAL_WORD_SHARE = 0.02, 0.25
"""The share of its parent's remaining bytes that keeps a prefix apart. One more letter may be the start of an ID."""


class PrefixRanking:
    """The `limit` largest prefixes of the rows so far."""

    def __init__(self, limit: int) -> None:
        self._limit, self._capacity = max(limit, 0), max(limit, MIN_RANKED_PREFIXES)
        self._stack: list[tuple[str, dict[str, PrefixSize]]] = [("", {})]
        """Each incomplete prefix, with the sizes at and below it."""
        self._last_key = ""
        self._last_key_bytes = 0
        """The versions of one key can span several rows."""

    def add(self, rows: Iterable[tuple[str | bytes, int, int]]) -> None:
        """Count the next page."""
        for raw_key, live_bytes, history_bytes in rows:
            key = raw_key if isinstance(raw_key, str) else raw_key.decode(errors="backslashreplace")
            prefix = leading_segments(key, include_second_segment=True)
            if key != self._last_key:
                self._last_key, self._last_key_bytes = key, 0
            self._last_key_bytes += live_bytes + history_bytes
            size: PrefixSize = {
                "prefix": prefix,
                "live_bytes": live_bytes,
                "history_bytes": history_bytes,
                "largest_key": key,
                "largest_key_bytes": self._last_key_bytes,
            }
            _add_size(self._move_to(prefix), prefix, size)

    def result(self) -> list[PrefixSize]:
        """Return the prefixes, largest first."""
        sizes = self._move_to("")
        self._merge_small_prefixes("", sizes)
        return _rank(sizes)[: self._limit]

    def _move_to(self, prefix: str) -> dict[str, PrefixSize]:
        """Complete the prefixes that are not parents of `prefix`, and return its sizes."""
        stack = self._stack
        while prefix != (top := stack[-1][0]) and not (prefix.startswith(top) and top == top.rstrip(digits)):
            child, sizes = stack.pop()
            self._merge_small_prefixes(child, sizes)
            parent = commonprefix((child, prefix)).rstrip(digits)  # noqa: RUF071 -- keys are not paths
            if len(parent) > len(stack[-1][0]):
                stack.append((parent, {}))
            for name, size in sizes.items():
                _add_size(stack[-1][1], name, size)
            if len(stack[-1][1]) > self._capacity + MAX_UNRANKED_PREFIXES:
                self._merge_small_prefixes(*stack[-1])
        if prefix != stack[-1][0]:
            stack.append((prefix, {}))
        return stack[-1][1]

    def _merge_small_prefixes(self, parent: str, sizes: dict[str, PrefixSize]) -> None:
        if len(sizes) <= self._capacity:
            return
        remaining_bytes, free_rows = sum(map(_total_bytes, sizes.values())), self._capacity - 1
        for size in _rank(sizes):
            prefix, suffix = size["prefix"], size["prefix"].removeprefix(parent).lstrip(digits)
            is_partial_word = len(suffix) == 1 and suffix.isalpha() and prefix != size["largest_key"]
            min_bytes = remaining_bytes * (MIN_PARTIAL_WORD_SHARE if is_partial_word else MIN_SHARE)
            if free_rows and prefix != parent and _total_bytes(size) >= min_bytes:
                remaining_bytes -= _total_bytes(size)
                free_rows -= 1
            else:
                _add_size(sizes, parent, sizes.pop(prefix))


def _add_size(sizes: dict[str, PrefixSize], prefix: str, size: PrefixSize) -> None:
    size["prefix"] = prefix
    if (total := sizes.setdefault(prefix, size)) is not size:
        total["live_bytes"] += size["live_bytes"]
        total["history_bytes"] += size["history_bytes"]
        if size["largest_key_bytes"] > total["largest_key_bytes"]:
            total["largest_key"], total["largest_key_bytes"] = size["largest_key"], size["largest_key_bytes"]


def _total_bytes(size: PrefixSize) -> int:
    return size["live_bytes"] + size["history_bytes"]


def _rank(sizes: dict[str, PrefixSize]) -> list[PrefixSize]:
    return sorted(sizes.values(), key=lambda size: (-_total_bytes(size), size["prefix"]))
