"""Finds the largest prefixes in the rows of `key_sizes`, without holding all keys or all prefixes.

Each key counts under one prefix, as in the load statistics. The rows arrive in key order, so a prefix is complete at
the first key that does not start with it. The incomplete prefixes are prefixes of each other, and form a stack.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable

from danube_raft.wire.byte_key import leading_segments
from danube_raft.wire.status import PrefixSize

MAX_UNRANKED_PREFIXES = 1_000


class PrefixRanking:
    """The `limit` largest prefixes of the rows so far."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._complete: list[PrefixSize] = []
        self._incomplete: list[PrefixSize] = []
        self._last_key = ""
        self._last_key_bytes = 0
        """The versions of one key can span several rows."""

    def add(self, rows: Iterable[tuple[str | bytes, int, int]]) -> None:
        """Count the next page."""
        stack = self._incomplete
        for raw_key, live_bytes, history_bytes in rows:
            key = raw_key if isinstance(raw_key, str) else raw_key.decode(errors="backslashreplace")
            prefix = leading_segments(key, include_second_segment=True)
            while stack and not key.startswith(stack[-1]["prefix"]):
                self._complete.append(stack.pop())
            if not stack or stack[-1]["prefix"] != prefix:
                stack.append(
                    PrefixSize(prefix=prefix, live_bytes=0, history_bytes=0, largest_key=key, largest_key_bytes=0)
                )
            if key != self._last_key:
                self._last_key, self._last_key_bytes = key, 0
            self._last_key_bytes += live_bytes + history_bytes
            size = stack[-1]
            size["live_bytes"] += live_bytes
            size["history_bytes"] += history_bytes
            if self._last_key_bytes > size["largest_key_bytes"]:
                size["largest_key"], size["largest_key_bytes"] = key, self._last_key_bytes
        if len(self._complete) > self._limit + MAX_UNRANKED_PREFIXES:
            self._complete = self._rank(self._complete)

    def result(self) -> list[PrefixSize]:
        """Return the prefixes, largest first."""
        return self._rank(self._complete + self._incomplete)

    def _rank(self, sizes: list[PrefixSize]) -> list[PrefixSize]:
        return heapq.nsmallest(
            self._limit, sizes, key=lambda size: (-size["live_bytes"] - size["history_bytes"], size["prefix"])
        )
