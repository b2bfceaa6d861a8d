"""A sorted index of keys that adds and removes neighboring keys in bulk.

`SortedList` stores its values in sorted blocks. It changes them one value at a time, or sorts all values again. A
prefix delete and its compaction move long runs of neighboring keys, so `KeyIndex` edits each affected block once. The
work depends on the number of changed keys, not on the size of the index.

This needs private fields of `SortedList`. `tests/kv/test_key_index.py` checks the library's own invariants after every
change.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence

from sortedcontainers import SortedList

from danube_raft.wire.byte_key import AnyKey

BULK_THRESHOLD_KEYS = 32
"""Up to this many keys are changed one at a time, which keeps the library's positional index valid."""


class KeyIndex(SortedList):  # type: ignore[misc]  # the library has no type annotations
    """A `SortedList` of distinct keys."""

    def add_sorted(self, keys: Sequence[AnyKey]) -> None:
        """Add `keys`, which must be sorted and absent from the index."""
        if len(keys) <= BULK_THRESHOLD_KEYS:
            for key in keys:
                self.add(key)
        elif self:
            self._edit_blocks(keys, _insert_keys)
        else:
            self.update(keys)

    def remove_sorted(self, keys: Sequence[AnyKey]) -> None:
        """Remove `keys`, which must be sorted and present in the index."""
        if len(keys) <= BULK_THRESHOLD_KEYS:
            for key in keys:
                self.remove(key)
        else:
            self._edit_blocks(keys, _delete_keys)

    def _edit_blocks(
        self, keys: Sequence[AnyKey], edit_block: Callable[[list[AnyKey], Sequence[AnyKey]], None]
    ) -> None:
        """Call `edit_block` with each affected block and the keys that belong in it."""
        blocks = self._lists
        block_max_keys = self._maxes
        start = 0
        while start < len(keys):
            last_block_index = len(blocks) - 1
            block_index = bisect_left(block_max_keys, keys[start], 0, last_block_index)
            if block_index == last_block_index:
                end = len(keys)
            else:
                end = bisect_right(keys, block_max_keys[block_index], start)

            self._len -= len(blocks[block_index])
            edit_block(blocks[block_index], keys[start:end])
            self._len += len(blocks[block_index])
            self._rebalance(block_index)
            start = end
        self._index.clear()

    def _rebalance(self, block_index: int) -> None:
        """Merge or split a block, so that all but the last hold between half and twice the load factor."""
        blocks = self._lists
        load_factor = self._load
        end_block_index = block_index + 1
        block = blocks[block_index]
        if 0 < len(block) < load_factor // 2 and end_block_index < len(blocks):
            block += blocks[end_block_index]
            end_block_index += 1

        parts = [block] if block else []
        if len(block) > 2 * load_factor:
            part_count = len(block) // load_factor
            parts = [
                block[len(block) * part_index // part_count : len(block) * (part_index + 1) // part_count]
                for part_index in range(part_count)
            ]

        blocks[block_index:end_block_index] = parts
        self._maxes[block_index:end_block_index] = [part[-1] for part in parts]


def _insert_keys(block: list[AnyKey], keys: Sequence[AnyKey]) -> None:
    position = bisect_left(block, keys[0])
    if position == len(block) or keys[-1] < block[position]:
        block[position:position] = keys
        return
    for key in keys:
        position = bisect_left(block, key, position)
        block.insert(position, key)


def _delete_keys(block: list[AnyKey], keys: Sequence[AnyKey]) -> None:
    position = bisect_left(block, keys[0])
    if block[position + len(keys) - 1] == keys[-1]:
        del block[position : position + len(keys)]
        return
    for key in keys:
        position = bisect_left(block, key, position)
        assert block[position] == key, "a removed key is missing from the index"
        del block[position]
