"""Sequences of millions of small tuples that take a few bytes per tuple, instead of a Python object per field.

Rows are tuples of equal length whose fields MessagePack can encode. They are kept in compressed blocks, column by
column, because the values of one column resemble each other. Nothing is written to disk.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Final

from danube_raft.wire import codec
from danube_raft.wire.codec import WireArray

MAX_BLOCK_ROWS: Final = 256
"""A merge holds one unpacked block of each run."""
MAX_RUN_ROWS: Final = 16_384
"""The number of rows that are sorted as Python objects."""


class PackedRows:
    """A list of rows that can only be extended and iterated."""

    def __init__(self, rows: Iterable[WireArray] = ()) -> None:
        self._blocks: deque[bytes] = deque()
        self.extend(rows)

    def extend(self, rows: Iterable[WireArray]) -> None:
        remaining_rows = iter(rows)
        while columns := list(zip(*islice(remaining_rows, MAX_BLOCK_ROWS), strict=True)):
            self._blocks.append(zlib.compress(codec.pack(columns), 1))

    def __iter__(self) -> Iterator[WireArray]:
        return chain.from_iterable(map(_unpack_block, self._blocks))

    def drain(self) -> Iterator[WireArray]:
        """Yield the rows, and free each block that has been read."""
        while self._blocks:
            yield from _unpack_block(self._blocks.popleft())


def _unpack_block(block: bytes) -> Iterator[WireArray]:
    return zip(*codec.unpack(zlib.decompress(block)), strict=True)


class RowSorter:
    """A merge sort whose runs are packed."""

    def __init__(self) -> None:
        self._runs: list[PackedRows] = []
        self._unsorted_rows: list[WireArray] = []

    def extend(self, rows: Iterable[WireArray]) -> None:
        self._unsorted_rows += rows
        if len(self._unsorted_rows) >= MAX_RUN_ROWS:
            self._finish_run()

    def drain(self) -> Iterator[WireArray]:
        """Yield the rows in ascending order, and free them."""
        last_run = sorted(self._unsorted_rows)
        self._unsorted_rows.clear()
        return merge(*(run.drain() for run in self._runs), last_run)

    def _finish_run(self) -> None:
        self._unsorted_rows.sort()
        self._runs.append(PackedRows(self._unsorted_rows))
        self._unsorted_rows.clear()
