"""Detects records in RocksDB's write-ahead log and MANIFEST that would send RocksDB into an infinite loop.

    CRC32C 4 | length 2 | type 1 | payload      little-endian, in blocks of 32 KiB; a block's last 6 bytes may be unused

RocksDB (observed in 9.8.4) loops forever on a record type that only recycled log files use (`_RECYCLED_RECORD_TYPES`)
if any other record precedes it, instead of reporting corruption or a torn tail. Log recycling is never enabled here, so
such a type is either a flipped bit or garbage that a power failure left after the fsynced part of the file. This module
finds it before RocksDB opens the file.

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
_LENGTH_OFFSET = 4
_TYPE_OFFSET = 6
_ZERO_RECORD_TYPE = 0
_RECYCLED_RECORD_TYPES = frozenset((5, 6, 7, 8, 11))
_CRC32C_POLYNOMIAL = 0x82F63B78
_CRC_MASK_DELTA = 0xA282EAD8
_UINT32_MASK = 0xFFFFFFFF


def find_torn_tails(directory: Path) -> list[tuple[str, int]]:
    """Return (name, truncation offset) for each file with a torn tail that RocksDB must not read.

    Raises Corrupt if a record of a recycled type is complete or follows a corrupt record. Also raises OSError.
    """
    paths = sorted((*directory.glob("*.log"), *directory.glob("MANIFEST-*")))
    return [(path.name, offset) for path in paths if (offset := _torn_tail_offset(path)) is not None]


def _torn_tail_offset(path: Path) -> int | None:
    # Do not use mmap, because a bad sector would then kill the process with SIGBUS.
    data = path.read_bytes()
    for record_type, offset, record_end in _iter_records(data):
        if record_type not in _RECYCLED_RECORD_TYPES:
            continue
        _verify_checksums(path, data, offset)
        if record_end > len(data):
            return offset
        raise Corrupt(f"{path} is corrupt: the record at byte {offset} has unexpected type {record_type}")
    return None


def _iter_records(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield (type, begin, end) of each record."""
    offset = 0
    size = len(data)
    while offset + HEADER_BYTES <= size:
        block_remainder = BLOCK_BYTES - offset % BLOCK_BYTES
        record_type = data[offset + _TYPE_OFFSET] if block_remainder >= HEADER_BYTES else _ZERO_RECORD_TYPE
        if record_type == _ZERO_RECORD_TYPE:
            # The rest of this block is unused or zeroed. The next block may hold more records.
            offset += block_remainder
            continue
        payload_bytes = int.from_bytes(data[offset + _LENGTH_OFFSET : offset + _TYPE_OFFSET], "little")
        record_end = offset + HEADER_BYTES + payload_bytes
        yield record_type, offset, record_end
        offset = record_end


def _verify_checksums(path: Path, data: bytes, end_offset: int) -> None:
    """Raise Corrupt if a record before `end_offset` does not match its CRC."""
    for _, offset, record_end in _iter_records(data[:end_offset]):
        stored_crc = int.from_bytes(data[offset : offset + _LENGTH_OFFSET], "little")
        if stored_crc != masked_crc(data[offset + _TYPE_OFFSET : record_end]):
            raise Corrupt(f"{path} has a corrupt record at byte {offset}")


def masked_crc(data: bytes) -> int:
    """CRC32C as RocksDB stores it: rotated by 15 bits, plus a constant."""
    crc = _UINT32_MASK
    for byte in data:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= _UINT32_MASK
    return ((crc >> 15 | crc << 17) + _CRC_MASK_DELTA) & _UINT32_MASK


def _crc_table_entry(value: int) -> int:
    for _ in range(8):
        value = value >> 1 ^ (_CRC32C_POLYNOMIAL if value & 1 else 0)
    return value


_CRC_TABLE = tuple(map(_crc_table_entry, range(256)))
