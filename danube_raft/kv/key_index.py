"""A sorted index of keys that adds and removes neighbouring keys in bulk.

`SortedList` stores its values in sorted blocks. It changes them one value at a time, or sorts all values again. A
prefix delete and its compaction move long runs of neighbouring keys, so `KeyIndex` edits each affected block once. The
work depends on the number of changed keys, not on the size of the index.

This needs private fields of `SortedList`. `tests/kv/test_key_index.py` checks the library's own invariants after every
change.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence

from sortedcontainers import SortedList

from danube_raft.wire.byte_key import AnyKey

FEW = 32
"""Up to this many keys are changed one at a time, which keeps the library's positional index valid."""


class KeyIndex(SortedList):  # type: ignore[misc]  # the library has no type annotations
    """A `SortedList` of distinct keys."""

    def add_sorted(self, keys: Sequence[AnyKey]) -> None:
        """Add `keys`, which must be sorted and absent from the index."""
        if len(keys) <= FEW:
            for key in keys:
                self.add(key)
        elif self:
            self._edit_blocks(keys, _insert)
        else:
            self.update(keys)

    def remove_sorted(self, keys: Sequence[AnyKey]) -> None:
        """Remove `keys`, which must be sorted and present in the index."""
        if len(keys) <= FEW:
            for key in keys:
                self.remove(key)
        else:
            self._edit_blocks(keys, _delete)

    def _edit_blocks(self, keys: Sequence[AnyKey], edit: Callable[[list[AnyKey], Sequence[AnyKey]], None]) -> None:
        """Call `edit` with each affected block and the keys that belong in it."""
        blocks, maxes, start = self._lists, self._maxes, 0
        while start < len(keys):
            last = len(blocks) - 1
            place = bisect_left(maxes, keys[start], 0, last)
            end = len(keys) if place == last else bisect_right(keys, maxes[place], start)
            self._len -= len(blocks[place])
            edit(blocks[place], keys[start:end])
            self._len += len(blocks[place])
            self._rebalance(place)
            start = end
        self._index.clear()

    def _rebalance(self, place: int) -> None:
        """Merge or split a block, so that all blocks but the last have between half and twice the library's load factor."""
        blocks, load, end = self._lists, self._load, place + 1
        block = blocks[place]
        if 0 < len(block) < load // 2 and end < len(blocks):
            block += blocks[end]
            end += 1
        parts = [block] if block else []
        if len(block) > 2 * load:
            count = len(block) // load
            parts = [block[len(block) * n // count : len(block) * (n + 1) // count] for n in range(count)]
        blocks[place:end] = parts
        self._maxes[place:end] = [part[-1] for part in parts]


def _insert(block: list[AnyKey], keys: Sequence[AnyKey]) -> None:
    place = bisect_left(block, keys[0])
    if place == len(block) or keys[-1] < block[place]:
        block[place:place] = keys
        return
    for key in keys:
        place = bisect_left(block, key, place)
        block.insert(place, key)


def _delete(block: list[AnyKey], keys: Sequence[AnyKey]) -> None:
    place = bisect_left(block, keys[0])
    if block[place + len(keys) - 1] == keys[-1]:
        del block[place : place + len(keys)]
        return
    for key in keys:
        place = bisect_left(block, key, place)
        assert block[place] == key, "only keys that are in the index are removed"
        del block[place]
