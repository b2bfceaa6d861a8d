"""Reads the items of a snapshot without restoring the state, so that only one block is in memory at a time.

`scan` reads the whole snapshot once, from verified chunks, and reports the location of each item. Afterwards the items
can be read again in any order. A location includes a CRC32, so those reads are verified too.

`snapshot.py` describes the format. Items are returned as they are encoded: a key that is not UTF-8 is plain bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, chain, starmap
from typing import Any, Final, TypeAlias
from zlib import crc32

from danube_raft.errors import Corrupt
from danube_raft.kv.limits import check_feature_level
from danube_raft.kv.restorer import decode_objects
from danube_raft.kv.snapshot import EVENTS_SECTION, SECTION_NAMES, SnapshotHeader
from danube_raft.wire import codec
from danube_raft.wire.codec import WireArray

Location: TypeAlias = tuple[int, int, int]
"""(offset, length, CRC32) of encoded items."""
BATCH_BYTES: Final = 32 << 10
"""Small items are decoded together, which is faster."""


class SnapshotReader:
    """One snapshot. Every method raises Corrupt and the errors of its source."""

    def __init__(self, chunks: Iterable[bytes], read_range: Callable[[int, int], bytes]) -> None:
        """`read_range(offset, length)` returns a part of the bytes that `chunks` yields. Raises NewerFormat too."""
        self._read_range = read_range
        self._objects = decode_objects(chunks)
        header_fields, _ = next(self._objects)
        self.header = SnapshotHeader(*header_fields)
        check_feature_level(self.header.feature_level)
        self._blocks: list[list[tuple[int, Location]]] = [[] for _ in SECTION_NAMES]
        """By section: the item count and the location of each block."""

    def scan(self) -> Iterator[tuple[int, WireArray, list[Location]]]:
        """Yield the section, the items and their locations for each block. Call this once, before `read_section`."""
        pack = codec.packer()
        item_counts = [0] * len(SECTION_NAMES)
        for (section, items), end_offset in self._objects:
            # The encoding is canonical, so packing an item again yields its bytes in the snapshot.
            packed_items = list(map(pack, items))
            lengths = list(map(len, packed_items))
            offset = end_offset - sum(lengths)
            item_counts[section] += len(items)

            if section > EVENTS_SECTION:
                block_location = offset, end_offset - offset, crc32(b"".join(packed_items))
                self._blocks[section].append((len(items), block_location))
            offsets = accumulate(lengths[:-1], initial=offset)
            yield section, items, list(zip(offsets, lengths, map(crc32, packed_items), strict=True))

        for name, item_count, expected_count in zip(SECTION_NAMES, item_counts, self.header.counts, strict=False):
            if item_count != expected_count:
                raise Corrupt(f"section '{name}' of the snapshot has {item_count} items, not {expected_count}")

    def read_items(self, locations: Iterable[Location]) -> Iterator[Any]:
        """The items at locations that `scan` has reported."""
        return chain.from_iterable(map(_unpack_items, self._read_batches(locations)))

    def read_section(self, section: int) -> Iterator[Any]:
        """The items of a section that follows the events."""
        assert section > EVENTS_SECTION
        return chain.from_iterable(starmap(self._read_block, self._blocks[section]))

    def _read_block(self, item_count: int, location: Location) -> Any:
        ((data,),) = self._read_batches([location])
        return codec.unpack(codec.array_header(item_count) + data)

    def _read_batches(self, locations: Iterable[Location]) -> Iterator[list[bytes]]:
        """Yield the verified bytes at the locations, in lists of about `BATCH_BYTES`."""
        read_range = self._read_range
        batch = []
        batch_bytes = 0
        for offset, length, crc in locations:
            data = read_range(offset, length)
            if crc32(data) != crc:
                raise Corrupt(
                    f"the snapshot changed while it was read: checksum mismatch at byte {offset} of its payload"
                )
            batch.append(data)
            batch_bytes += length
            if batch_bytes >= BATCH_BYTES:
                yield batch
                batch = []
                batch_bytes = 0
        if batch:
            yield batch


def _unpack_items(packed_items: list[bytes]) -> Any:
    return codec.unpack(b"".join([codec.array_header(len(packed_items)), *packed_items]))
