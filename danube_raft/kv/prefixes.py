"""A table of items by key prefix, which finds the items for a key without visiting the others.

A lookup costs one dictionary access for each distinct prefix length up to the length of the key. Adding and removing an
item take constant time, unless they change the set of lengths.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterable
from typing import Generic, TypeVar

from danube_raft.wire.byte_key import AnyKey, key_bytes

T = TypeVar("T", bound=Hashable)


def normalize_key(key: AnyKey) -> str:
    """Return a string with one character per byte of the key, so that text and binary keys compare and slice alike.

    ASCII keys are returned unchanged.
    """
    return key if isinstance(key, str) and key.isascii() else key_bytes(key).decode("latin-1")


class PrefixTable(Generic[T]):
    """Items, each under one or more prefixes."""

    def __init__(self) -> None:
        self._items_by_prefix: dict[str, OrderedDict[T, None]] = {}
        """An ordered set of items for each prefix, normalized with `normalize_key`.

        With a plain dict, `find` would also scan the slots of all removed items."""
        self._prefix_count_by_length: Counter[int] = Counter()
        self._sorted_prefix_lengths: list[int] = []
        """The distinct lengths of the prefixes, sorted."""

    def add(self, item: T, prefixes: Iterable[AnyKey]) -> None:
        """Add an item under distinct prefixes."""
        for prefix in map(normalize_key, prefixes):
            self._items_by_prefix.setdefault(prefix, OrderedDict())[item] = None
            self._update_prefix_length_count(len(prefix), 1)

    def remove(self, item: T, prefixes: Iterable[AnyKey]) -> None:
        """Remove an item from the prefixes that it was added under."""
        for prefix in map(normalize_key, prefixes):
            items = self._items_by_prefix[prefix]
            del items[item]
            if not items:
                del self._items_by_prefix[prefix]
            self._update_prefix_length_count(len(prefix), -1)

    def _update_prefix_length_count(self, length: int, delta: int) -> None:
        counts = self._prefix_count_by_length
        counts[length] += delta
        if not counts[length]:
            counts.pop(length)
        if len(counts) != len(self._sorted_prefix_lengths):
            self._sorted_prefix_lengths = sorted(counts)

    def find(self, key: AnyKey) -> list[T]:
        """The items under the prefixes of `key`, once for each such prefix."""
        normalized_key = normalize_key(key)
        items = self._items_by_prefix
        key_length = len(normalized_key)
        matches: list[T] = []
        for length in self._sorted_prefix_lengths:
            if length > key_length:
                break
            matches += items.get(normalized_key[:length], ())
        return matches
