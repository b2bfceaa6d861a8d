"""Reads the records of etcd's write-ahead log (WAL).

    segment   a file `SEQUENCE-INDEX.wal`, both hexadecimal. INDEX follows the last entry of the previous segment
    frame     length 7 | 0x80 + padding, or 0 without padding 1 | record | zeros up to a multiple of 8 bytes
    record    protobuf: type, CRC, data

The CRC is the CRC-32C of the data of all records so far. A segment starts with a record that repeats the CRC of the
previous segment, and ends with preallocated zeros. Files with other names, such as `0.tmp` and `….broken`, are unused.

An interrupted write leaves a *torn tail*: the start of a frame in the last segment, followed by nothing but zeros. That
frame was never fsynced, so nothing depends on it. Every other invalid frame raises Corrupt. This is stricter than etcd,
which also discards the valid records after a zeroed sector, although they may hold acknowledged writes.

Memory use is bounded by the largest record. The meaning of the records belongs in `raft_log`.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from danube_raft.errors import ConfigInvalid, Corrupt, DataDirInUse
from danube_raft.etcd.files import protobuf

METADATA_RECORD: Final = 1
ENTRY_RECORD: Final = 2
HARD_STATE_RECORD: Final = 3
CRC_RECORD: Final = 4
SNAPSHOT_RECORD: Final = 5

LENGTH_FIELD_BYTES: Final = 8
SECTOR_BYTES: Final = 512
MAX_RECORD_HEADER_BYTES: Final = 16
"""The type, the CRC and the length of the data, each with its tag."""
READ_CHUNK_BYTES: Final = 1 << 20
_SEGMENT_NAME: Final = re.compile(r"([0-9a-f]{16})-([0-9a-f]{16})\.wal")


class WalSegment(NamedTuple):
    """One file of the WAL."""

    sequence: int
    first_index: int
    path: Path


def load_crc32c() -> Callable[[int, bytes], int]:
    """The function that extends a CRC-32C by more data. Raises ConfigInvalid if the extra is missing."""
    try:
        from google_crc32c import extend  # noqa: PLC0415 -- an optional extra
    except ImportError:
        raise ConfigInvalid("reading etcd's WAL requires the etcd extra: pip install 'danube-raft[etcd]'") from None
    extend_crc: Callable[[int, bytes], int] = extend
    return extend_crc


def list_segments(wal_dir: Path) -> list[WalSegment]:
    """The segments in order; none if the directory is missing. Raises OSError."""
    try:
        matches = [_SEGMENT_NAME.fullmatch(path.name) for path in wal_dir.iterdir() if not path.is_dir()]
    except FileNotFoundError:
        return []
    return sorted(WalSegment(int(match[1], 16), int(match[2], 16), wal_dir / match[0]) for match in matches if match)


def lock_segment(file: BinaryIO) -> None:
    """Lock an open segment against etcd until it is closed. Raises DataDirInUse."""
    try:
        fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        raise DataDirInUse(f"a running etcd has locked {file.name}; stop etcd first") from None


def read_records(segments: list[WalSegment], snapshot_index: int, is_live: bool = False) -> Iterator[tuple[int, bytes]]:
    """The type and data of each record except CRC records, from the segment that covers `snapshot_index` on.

    With `is_live`, etcd may be appending. No lock is taken, and the records end where the reader has caught up.

    Raises Corrupt, DataDirInUse, ConfigInvalid or OSError.
    """
    start = max((number for number, one in enumerate(segments) if one.first_index <= snapshot_index), default=None)
    if start is None:
        raise Corrupt(f"the WAL segment with entry {snapshot_index + 1} is missing")
    for previous, segment in pairwise(segments[start:]):
        if segment.sequence != previous.sequence + 1:
            raise Corrupt(f"the WAL segment between {previous.path.name} and {segment.path.name} is missing")

    reader = _SegmentReader()
    for segment in segments[start:]:
        with segment.path.open("rb") as file:
            if not is_live:
                lock_segment(file)
            try:
                yield from reader.read(file, is_last=segment is segments[-1])
            except Corrupt as error:
                if is_live and segment is segments[-1] and reader.has_valid_frame_by_now(file):
                    return
                raise Corrupt(f"WAL segment {segment.path.name} at offset {reader.offset}: {error}") from None


class _SegmentReader:
    """Reads consecutive segments, and verifies the CRC chain across them."""

    def __init__(self) -> None:
        self._extend_crc = load_crc32c()
        self._crc: int | None = None
        self.offset = 0
        """The start of the current frame."""

    def read(self, file: BinaryIO, is_last: bool) -> Iterator[tuple[int, bytes]]:
        self.offset = 0
        file_bytes = os.fstat(file.fileno()).st_size
        while length_field := int.from_bytes(file.read(LENGTH_FIELD_BYTES), "little"):
            record_bytes = length_field & (1 << 56) - 1
            padding_bytes = -record_bytes % 8
            padding_marker = 0x80 | padding_bytes if padding_bytes else 0
            if length_field >> 56 != padding_marker:
                raise Corrupt("the length of a record is invalid")
            end_offset = self.offset + LENGTH_FIELD_BYTES + record_bytes + padding_bytes

            try:
                if end_offset > file_bytes:
                    raise Corrupt("a record exceeds the file")  # noqa: TRY301 -- one of the forms of a torn tail
                record_type, data = self._verify_record(file.read(record_bytes + padding_bytes)[:record_bytes])
            except Corrupt:
                if is_last and self.offset and self._is_torn_tail(file, record_bytes, end_offset):
                    return
                raise
            if record_type != CRC_RECORD:
                yield record_type, data
            self.offset = end_offset

        if not self.offset:
            raise Corrupt("the segment has no records")
        if not _has_only_zeros_from(file, self.offset):
            raise Corrupt("zeros are followed by more data")

    def has_valid_frame_by_now(self, file: BinaryIO) -> bool:
        """Whether a writer has completed the frame at which `read` has failed."""
        record_bytes = int.from_bytes(os.pread(file.fileno(), LENGTH_FIELD_BYTES - 1, self.offset), "little")
        if record_bytes > os.fstat(file.fileno()).st_size:
            return False
        try:
            self._verify_record(os.pread(file.fileno(), record_bytes, self.offset + LENGTH_FIELD_BYTES))
        except Corrupt:
            return False
        return True

    def _verify_record(self, record: bytes) -> tuple[int, bytes]:
        record_type, crc, data = protobuf.decode(record, 0, 0, b"")
        is_type_known = METADATA_RECORD <= record_type <= SNAPSHOT_RECORD
        is_first_record = self.offset == 0
        # A segment starts with a CRC record, and has no other.
        if not is_type_known or (record_type == CRC_RECORD) != is_first_record:
            raise Corrupt(f"a record has the unexpected type {record_type}")
        if crc >> 32 or (self._crc is not None and crc != self._extend_crc(self._crc, data)):
            raise Corrupt("checksum mismatch")
        self._crc = crc
        return record_type, data

    def _is_torn_tail(self, file: BinaryIO, record_bytes: int, end_offset: int) -> bool:
        record_offset = self.offset + LENGTH_FIELD_BYTES
        last_sector_offset = (end_offset - 1) // SECTOR_BYTES * SECTOR_BYTES
        is_truncated = end_offset > os.fstat(file.fileno()).st_size
        if not is_truncated and not _has_only_zeros_from(file, max(record_offset, last_sector_offset)):
            return False

        # A corrupt length can reach over valid records into the zeros. The record's own header reveals that.
        if _has_only_zeros_from(file, record_offset + MAX_RECORD_HEADER_BYTES):
            return True
        header = os.pread(file.fileno(), MAX_RECORD_HEADER_BYTES, record_offset)
        offset = 0
        for _ in ("tag", "type", "tag", "CRC", "tag", "length of the data"):
            varint, offset = protobuf.decode_varint(header, offset)
        return offset + varint == record_bytes


def _has_only_zeros_from(file: BinaryIO, offset: int) -> bool:
    while chunk := os.pread(file.fileno(), READ_CHUNK_BYTES, offset):
        if chunk != bytes(len(chunk)):
            return False
        offset += len(chunk)
    return True
