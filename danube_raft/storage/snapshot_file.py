"""The snapshot file format, used both on disk and for transfer to a peer. It is written and read in a single pass.

    header    magic 8 | format 1 | index 8 | term 8 | cluster id 8 | chain 16 | CRC32 4
    frame     length 4 (1 to 1 MiB) | CRC32 4 | payload           any number of them, all full but the last
    footer    zero 4 | CRC32 4 | length of the whole file 8 | number of frames 8 | SHA-256 32 of all before it

All integers are big-endian. A frame's CRC is seeded with the header's CRC and covers the frame's number and length, so
a misplaced frame or a frame from another snapshot is rejected before its payload is used. The footer's CRC covers its
two numbers in the same way. The SHA-256 identifies the snapshot. The file contains no local time or node ID, so all
nodes write identical files for the same entry.

The file name consists of term and index, so sorting by name sorts by age. An incomplete file has a different suffix and
is renamed after its fsync. A file that has its final name was therefore once complete.

`kv/snapshot.py` defines the payload. `snapshot_store.py` manages the files.
"""

from __future__ import annotations

import hashlib
import os
import re
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, NamedTuple
from zlib import crc32

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage.entry_format import CHAIN_BYTES, ZERO_CHAIN_HASH, newer_format_error
from danube_raft.storage.files import DISK, FileSystem, ReadableFile, WritableFile, convert_os_errors

MAGIC = b"\x89DRSNAP\n"
"""Not valid as text, and altered by any line-ending conversion."""
FORMAT = 1
SUFFIX = ".snap"
TEMP_SUFFIX = ".tmp"
NAME_PATTERN = re.compile(r"\d{20}-\d{20}" + re.escape(SUFFIX))
MAX_FRAME_BYTES = 1 << 20
FSYNC_INTERVAL_BYTES = 8 << 20
"""The file is fsynced after each interval of this size, so that no single fsync delays the log for long."""

_HEADER_STRUCT = struct.Struct(f">8sBQQQ{CHAIN_BYTES}s")
_CRC_STRUCT = struct.Struct(">I")
_FRAME_HEADER_STRUCT = struct.Struct(">II")
_FRAME_NUMBER_AND_LENGTH_STRUCT = struct.Struct(">QI")
_FOOTER_STRUCT = struct.Struct(">QQ")
SHA_BYTES = 32
HEADER_BYTES = _HEADER_STRUCT.size + _CRC_STRUCT.size
FOOTER_BYTES = _FRAME_HEADER_STRUCT.size + _FOOTER_STRUCT.size + SHA_BYTES
MIN_FILE_BYTES = HEADER_BYTES + FOOTER_BYTES


class SnapshotMeta(NamedTuple):
    """Identifies a snapshot by its last entry and the chain up to and including that entry.

    `size` (in bytes) and `sha256` describe the finished file. Until it is finished, they are 0 and empty.
    """

    index: int  # type: ignore[assignment]  # a field, not tuple.index
    term: int
    cluster_id: int
    chain: bytes = ZERO_CHAIN_HASH
    size: int = 0
    sha256: bytes = b""

    @property
    def name(self) -> str:
        return f"{self.term:020d}-{self.index:020d}{SUFFIX}"


def _frame_crc(payload: bytes | memoryview, frame_number: int, length: int, crc_seed: int) -> int:
    """CRC of a frame, or of the footer's numbers (length 0)."""
    return crc32(payload, crc32(_FRAME_NUMBER_AND_LENGTH_STRUCT.pack(frame_number, length), crc_seed))


class TempSnapshotFile:
    """A temporary file that becomes the snapshot `path` when it is complete. It is deleted on error."""

    def __init__(self, path: Path, temp_path: Path, file_system: FileSystem, max_resume_bytes: int) -> None:
        """Create the file `temp_path`, or resume it if it holds at most `max_resume_bytes`. Raises DiskFailed."""
        self.path = path
        self._temp_path = temp_path
        self._file_system = file_system
        self._file: WritableFile | None = None
        self._is_finalized = False
        with self._abort_on_error("create"):
            self._file = file_system.open(temp_path, create=True)
            if self._file.size > max_resume_bytes:
                self._file.clear()
            self._synced_bytes = self._file.size

    @property
    def _size(self) -> int:
        return self._open_file().size

    def _append(self, data: bytes) -> None:
        file = self._open_file()
        file.write(data, file.size)
        if file.size - self._synced_bytes >= FSYNC_INTERVAL_BYTES:
            file.sync()
            self._synced_bytes = file.size

    def _publish(self) -> None:
        """Fsync the file and rename it to its final name."""
        self._open_file().sync()
        self.release()
        self._file_system.rename(self._temp_path, self.path)
        self._is_finalized = True

    def release(self) -> None:
        """Close the file and keep what was written. Raises OSError."""
        file = self._file
        self._file = None
        if file is not None:
            file.close()

    def abort(self) -> None:
        """Delete the temporary file. Safe to call at any time; does nothing once the snapshot is published."""
        # Ignore errors here. The next start deletes the file and reports any disk failure.
        if not self._is_finalized:
            self._is_finalized = True
            with suppress(OSError):
                self.release()
            with suppress(OSError):
                self._file_system.unlink(self._temp_path)

    def _open_file(self) -> WritableFile:
        assert self._file is not None, "the snapshot is finished or aborted"
        return self._file

    @contextmanager
    def _abort_on_error(self, operation: str) -> Iterator[None]:
        try:
            with convert_os_errors(self.path, operation):
                yield
        except (Corrupt, NewerFormat, DiskFailed):
            self.abort()
            raise


class SnapshotWriter(TempSnapshotFile):
    """Writes one snapshot. Finish with `commit` or `abort`. An error aborts it automatically."""

    def __init__(self, directory: Path, meta: SnapshotMeta, file_system: FileSystem = DISK) -> None:
        """Create the unfinished file in `directory`, which exists. Raises DiskFailed."""
        assert len(meta.chain) == CHAIN_BYTES
        self.meta = meta
        header = _HEADER_STRUCT.pack(MAGIC, FORMAT, meta.index, meta.term, meta.cluster_id, meta.chain)
        header += _CRC_STRUCT.pack(crc32(header))
        self._crc_seed = crc32(header)
        self._hasher = hashlib.sha256()
        self._buffer = bytearray()
        self._frame_count = 0

        super().__init__(directory / meta.name, directory / (meta.name + TEMP_SUFFIX), file_system, 0)
        with self._abort_on_error("create"):
            self._append_hashed(header)

    def write(self, chunk: bytes) -> None:
        """Append to the payload. Raises DiskFailed."""
        with self._abort_on_error("write"):
            self._buffer += chunk
            frame_offset = 0
            while len(self._buffer) - frame_offset >= MAX_FRAME_BYTES:
                self._add_frame(bytes(self._buffer[frame_offset : frame_offset + MAX_FRAME_BYTES]))
                frame_offset += MAX_FRAME_BYTES
            del self._buffer[:frame_offset]

    def commit(self) -> SnapshotMeta:
        """Complete the file, fsync it and rename it to its final name. Raises DiskFailed.

        After an error, the complete file may or may not have been renamed. An incomplete file is never renamed.
        """
        with self._abort_on_error("finish"):
            if self._buffer:
                self._add_frame(bytes(self._buffer))
            size = self._size + FOOTER_BYTES
            footer_fields = _FOOTER_STRUCT.pack(size, self._frame_count)
            crc = _frame_crc(footer_fields, self._frame_count, 0, self._crc_seed)
            self._append_hashed(_FRAME_HEADER_STRUCT.pack(0, crc) + footer_fields)
            sha256 = self._hasher.digest()
            self._append(sha256)
            self._publish()
        return self.meta._replace(size=size, sha256=sha256)

    def _add_frame(self, payload: bytes) -> None:
        crc = _frame_crc(payload, self._frame_count, len(payload), self._crc_seed)
        self._append_hashed(_FRAME_HEADER_STRUCT.pack(len(payload), crc))
        self._frame_count += 1
        self._append_hashed(payload)

    def _append_hashed(self, data: bytes) -> None:
        self._hasher.update(data)
        self._append(data)


def read_meta(path: ReadableFile, cluster_id: int | None = None) -> SnapshotMeta:
    """Identify a snapshot from its header and footer, without reading the frames.

    Checks the header, the file length and, if `cluster_id` is given, the cluster. The file name is checked only if it
    follows the nodes' naming pattern, because an operator's copy may have any name. Raises Corrupt, NewerFormat or
    DiskFailed.
    """
    with convert_os_errors(path, "read"), path.open("rb") as file:
        header = file.read(HEADER_BYTES)
        size = file.seek(0, os.SEEK_END)
        file.seek(max(0, size - FOOTER_BYTES))
        footer = file.read(FOOTER_BYTES)

    meta = _parse_header(path, header, cluster_id)
    if NAME_PATTERN.fullmatch(path.name) and path.name != meta.name:
        raise _corrupt_error(
            path, f"has the wrong name: it contains the snapshot at index {meta.index}, term {meta.term}"
        )
    if size < MIN_FILE_BYTES:
        raise _corrupt_error(path, f"is truncated: it has {size} bytes")
    sha256 = _check_footer(path, footer, size, None, crc32(header))
    return meta._replace(size=size, sha256=sha256)


def read(path: ReadableFile, cluster_id: int | None = None) -> Iterator[bytes]:
    """Yield the payload frame by frame, verifying each frame first.

    The file as a whole is verified only at the end of the iteration, so do not rely on the payload until then. Raises
    Corrupt, NewerFormat or DiskFailed at any frame.
    """
    meta = read_meta(path, cluster_id)
    with convert_os_errors(path, "read"), path.open("rb") as file:
        header = file.read(HEADER_BYTES)
        crc_seed = crc32(header)
        hasher = hashlib.sha256(header)
        offset = HEADER_BYTES
        frame_number = 0
        while True:
            frame_header = file.read(_FRAME_HEADER_STRUCT.size)
            if len(frame_header) < _FRAME_HEADER_STRUCT.size:
                raise _corrupt_error(path, f"is truncated at byte {offset + len(frame_header)}")
            length, crc = _FRAME_HEADER_STRUCT.unpack(frame_header)
            if length == 0:
                break

            payload = file.read(length) if length <= MAX_FRAME_BYTES else b""
            if len(payload) != length or crc != _frame_crc(payload, frame_number, length, crc_seed):
                raise _corrupt_error(path, f"has a checksum mismatch in frame {frame_number}, at byte {offset}")
            hasher.update(frame_header)
            hasher.update(payload)
            offset += len(frame_header) + length
            frame_number += 1
            yield payload
        footer = frame_header + file.read(FOOTER_BYTES - len(frame_header))

    if len(footer) != FOOTER_BYTES:
        raise _corrupt_error(path, f"is truncated at byte {offset + len(footer)}")
    hasher.update(footer[:-SHA_BYTES])
    sha256 = _check_footer(path, footer, offset + FOOTER_BYTES, frame_number, crc_seed)
    if sha256 != hasher.digest() or sha256 != meta.sha256:
        raise _corrupt_error(path, "does not match its SHA-256")


def read_until_footer(stream: IO[bytes], name: str) -> Iterator[bytes]:
    """Yield the bytes of the snapshot `name`, up to the end that its frames declare. Only the header is verified.

    Raises Corrupt, NewerFormat, and the errors of `stream`.
    """
    header = stream.read(HEADER_BYTES)
    _parse_header(name, header, None)
    yield header
    length = MAX_FRAME_BYTES
    while length == MAX_FRAME_BYTES:
        frame_header = stream.read(_FRAME_HEADER_STRUCT.size)
        length, _ = _FRAME_HEADER_STRUCT.unpack(frame_header.ljust(_FRAME_HEADER_STRUCT.size, b"\0"))
        yield frame_header + stream.read(min(length, MAX_FRAME_BYTES))
    yield stream.read(FOOTER_BYTES)


def verify(
    path: ReadableFile, cluster_id: int | None = None, report_progress: Callable[[], None] = lambda: None
) -> SnapshotMeta:
    """Read and verify the whole file, and return its metadata. Calls `report_progress` after each frame.

    Raises Corrupt, NewerFormat or DiskFailed.
    """
    meta = read_meta(path, cluster_id)
    for _ in read(path, cluster_id):
        report_progress()
    return meta


class ChunkReader:
    """An open snapshot file that is read in chunks. It stays readable after it is deleted. Raises DiskFailed."""

    def __init__(self, path: ReadableFile) -> None:
        self._path = path
        with convert_os_errors(path, "read"):
            self._file = path.open("rb")

    def read(self, offset: int, max_bytes: int) -> bytes:
        """Read at most `max_bytes` from `offset` on; nothing at or after the end. Raises DiskFailed."""
        assert offset >= 0
        assert max_bytes > 0
        with convert_os_errors(self._path, "read"):
            self._file.seek(offset)
            return self._file.read(max_bytes)

    def close(self) -> None:
        self._file.close()


class PayloadReader:
    """An open snapshot file whose payload is read at any offset, without verification. It survives its deletion."""

    def __init__(self, path: Path) -> None:
        """Open the file. Raises DiskFailed."""
        self._path = path
        with convert_os_errors(path, "read"):
            self._descriptor = os.open(path, os.O_RDONLY)

    def read(self, offset: int, length: int) -> bytes:
        """Read `length` bytes of the payload, which may span frames. Raises DiskFailed."""
        frame_number, offset_in_frame = divmod(offset, MAX_FRAME_BYTES)
        bytes_in_frame = MAX_FRAME_BYTES - offset_in_frame
        if bytes_in_frame < length:
            return self.read(offset, bytes_in_frame) + self.read(offset + bytes_in_frame, length - bytes_in_frame)
        file_offset = HEADER_BYTES + (frame_number + 1) * _FRAME_HEADER_STRUCT.size + offset
        try:
            return os.pread(self._descriptor, length, file_offset)
        except OSError:
            # The context manager would cost more than the read if every call entered it.
            with convert_os_errors(self._path, "read"):
                raise

    def close(self) -> None:
        os.close(self._descriptor)


def _parse_header(path: ReadableFile | str, header: bytes, cluster_id: int | None) -> SnapshotMeta:
    if len(header) < HEADER_BYTES:
        raise _corrupt_error(path, f"is truncated: it has {len(header)} bytes")
    (stored_crc,) = _CRC_STRUCT.unpack_from(header, _HEADER_STRUCT.size)
    if stored_crc != crc32(header[: _HEADER_STRUCT.size]):
        if header.startswith(MAGIC) and header[len(MAGIC)] > FORMAT:
            raise newer_format_error(f"snapshot {path}", header[len(MAGIC)], FORMAT)
        raise _corrupt_error(path, "has a header that does not match its checksum")

    magic, version, index, term, header_cluster_id, chain = _HEADER_STRUCT.unpack_from(header)
    if magic != MAGIC or version < 1:
        raise _corrupt_error(path, "is not a snapshot file: its header is invalid")
    if version > FORMAT:
        raise newer_format_error(f"snapshot {path}", version, FORMAT)
    if cluster_id is not None and header_cluster_id != cluster_id:
        raise _corrupt_error(
            path, f"belongs to cluster {header_cluster_id}, but this node belongs to cluster {cluster_id}"
        )
    return SnapshotMeta(index, term, header_cluster_id, chain)


def _check_footer(path: ReadableFile, footer: bytes, size: int, frame_count: int | None, crc_seed: int) -> bytes:
    """Check the footer of a file of `size` bytes and return the SHA-256 in it. `frame_count` None: not counted."""
    end_marker, crc = _FRAME_HEADER_STRUCT.unpack_from(footer)
    footer_fields = footer[_FRAME_HEADER_STRUCT.size : -SHA_BYTES]
    expected_file_bytes, expected_frame_count = _FOOTER_STRUCT.unpack(footer_fields)
    if end_marker != 0 or crc != _frame_crc(footer_fields, expected_frame_count, 0, crc_seed):
        raise _corrupt_error(path, "is truncated or has a corrupt footer")
    if expected_file_bytes != size or frame_count not in (None, expected_frame_count):
        raise _corrupt_error(
            path,
            f"has {size} bytes and {frame_count} frames, expected {expected_file_bytes} and {expected_frame_count}",
        )
    return footer[-SHA_BYTES:]


def _corrupt_error(path: ReadableFile | str, problem: str) -> Corrupt:
    return Corrupt(f"snapshot {path} {problem}")
