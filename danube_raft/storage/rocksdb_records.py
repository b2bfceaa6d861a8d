"""Detects records in RocksDB's write-ahead log and MANIFEST that would send RocksDB into an infinite loop.

    CRC32C 4 | length 2 | type 1 | payload      little-endian, in blocks of 32 KiB; a block's last 6 bytes may be unused

RocksDB (observed in 9.8.4) loops forever on a record type that only recycled log files use (`_RECYCLED_TYPES`) if any
other record precedes it, instead of reporting corruption or a torn tail. Log recycling is never enabled here, so such a
type is either a flipped bit or garbage that a power failure left after the fsynced part of the file. This module finds
it before RocksDB opens the file.

- If the record extends past the end of the file, the tail is torn, and the file is truncated at the start of the
  record.
- If the record is complete, the file is corrupt.

The scan finds the correct offset only if all earlier lengths are correct, so it then verifies the CRCs of all earlier
records, at about 0.1 s per MiB. If no such type is found, no CRC is verified.

RocksDB checks everything else: it stops at the first record that does not match its CRC.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from danube_raft.errors import Corrupt

BLOCK_BYTES = 32 << 10
HEADER_BYTES = 7
_LENGTH_AT, _TYPE_AT = 4, 6
_ZERO = 0
_RECYCLED_TYPES = frozenset((5, 6, 7, 8, 11))
_POLYNOMIAL = 0x82F63B78
_MASK_DELTA = 0xA282EAD8
_ALL = 0xFFFFFFFF


def torn_ends(directory: Path) -> list[tuple[str, int]]:
    """Return (name, truncation offset) for each file with a torn tail that RocksDB must not read.

    Raises Corrupt if a record of a recycled type is complete or follows a corrupt record. Also raises OSError.
    """
    found = []
    for path in sorted((*directory.glob("*.log"), *directory.glob("MANIFEST-*"))):
        at = _torn_at(path)
        if at is not None:
            found.append((path.name, at))
    return found


def _torn_at(path: Path) -> int | None:
    # Do not use mmap, because a bad sector would then kill the process with SIGBUS.
    data = path.read_bytes()
    for kind, at, end in _records(data):
        if kind not in _RECYCLED_TYPES:
            continue
        _prove(path, data, at)
        if end > len(data):
            return at
        raise Corrupt(f"{path} is corrupt: the record at byte {at} has unexpected type {kind}")
    return None


def _records(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield (type, begin, end) of each record."""
    at, size = 0, len(data)
    while at + HEADER_BYTES <= size:
        rest = BLOCK_BYTES - at % BLOCK_BYTES
        kind = data[at + _TYPE_AT] if rest >= HEADER_BYTES else _ZERO
        if kind == _ZERO:
            # The rest of this block is unused or zeroed. The next block may hold more records.
            at += rest
            continue
        end = at + HEADER_BYTES + int.from_bytes(data[at + _LENGTH_AT : at + _TYPE_AT], "little")
        yield kind, at, end
        at = end


def _prove(path: Path, data: bytes, upto: int) -> None:
    """Raise Corrupt if a record before `upto` does not match its CRC."""
    for _, at, end in _records(data[:upto]):
        if int.from_bytes(data[at : at + _LENGTH_AT], "little") != masked_crc(data[at + _TYPE_AT : end]):
            raise Corrupt(f"{path} has a corrupt record at byte {at}")


def masked_crc(data: bytes) -> int:
    """CRC32C as RocksDB stores it: rotated by 15 bits, plus a constant."""
    crc = _ALL
    for byte in data:
        crc = _TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= _ALL
    return ((crc >> 15 | crc << 17) + _MASK_DELTA) & _ALL


def _table_entry(value: int) -> int:
    for _ in range(8):
        value = value >> 1 ^ (_POLYNOMIAL if value & 1 else 0)
    return value


_TABLE = tuple(map(_table_entry, range(256)))
