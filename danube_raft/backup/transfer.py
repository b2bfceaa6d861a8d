"""Stores a snapshot file as a backup, in a directory or in S3.

1. The snapshot is read once. It is hashed, optionally encrypted, and written under a name that is not a backup's.
2. The hash must match the snapshot's SHA-256, and the stored file, read back, must match the bytes that were written.
3. Only then does the file get its final name.

An encrypted backup is therefore verified without a private key, and its plaintext is never written to the location.
"""

from __future__ import annotations

import hashlib
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple, cast

from danube_raft.backup.encryption import AgeKey, encrypt
from danube_raft.backup.location import CHUNK_BYTES, BackupDirectory, Location, ProgressCallback
from danube_raft.backup.s3 import S3Prefix
from danube_raft.config.values import is_url
from danube_raft.errors import Corrupt, DanubeRaftError
from danube_raft.storage.files import convert_os_errors
from danube_raft.storage.snapshot_file import SHA_BYTES


class FileChecksum(NamedTuple):
    """The size of a stored file, and its SHA-256 as `sha256sum` prints it."""

    size_bytes: int
    sha256: str


def open_location(address: str, on_progress: ProgressCallback = lambda: None) -> Location:
    """Return the location at a path or URL, without accessing it. Raises InvalidArgument."""
    return S3Prefix(address, on_progress) if is_url(address) else BackupDirectory(Path(address), on_progress)


class _SnapshotReader:
    """Reads a snapshot file, and hashes everything but the SHA-256 at its end."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._hasher = hashlib.sha256()
        self._last_bytes = b""

    def read(self, max_bytes: int) -> bytes:
        chunk = self._file.read(max_bytes)
        unhashed_bytes = self._last_bytes + chunk
        self._hasher.update(memoryview(unhashed_bytes)[:-SHA_BYTES])
        self._last_bytes = unhashed_bytes[-SHA_BYTES:]
        return chunk

    def has_read(self, sha256: bytes) -> bool:
        """Whether the bytes read so far are the complete, intact snapshot with this SHA-256."""
        return self._hasher.digest() == self._last_bytes == sha256


def read_snapshot_chunks(path: Path, sha256: bytes, recipients: Sequence[AgeKey]) -> Generator[bytes, None, None]:
    """Yield a snapshot file, encrypted if there are recipients. Raises DiskFailed, and Corrupt after the last chunk."""
    with convert_os_errors(path, "read"), path.open("rb") as file:
        reader = _SnapshotReader(file)
        if recipients:
            yield from encrypt(cast("IO[bytes]", reader), recipients)
        else:
            yield from iter(partial(reader.read, CHUNK_BYTES), b"")
    if not reader.has_read(sha256):
        raise Corrupt(f"snapshot {path} does not match its SHA-256")


class _ChunkHasher:
    """Computes the checksum of the chunks that pass through it."""

    def __init__(self) -> None:
        self._hasher = hashlib.sha256()
        self._size_bytes = 0

    def pass_through(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self._hasher.update(chunk)
            self._size_bytes += len(chunk)
            yield chunk

    def checksum(self) -> FileChecksum:
        return FileChecksum(self._size_bytes, self._hasher.hexdigest())


def store_verified(location: Location, chunks: Iterable[bytes], name: str, temporary_name: str) -> FileChecksum:
    """Write, verify and publish the file `name`. Raises Corrupt, and the errors of `location` and `chunks`."""
    source_hasher, stored_hasher, is_published = _ChunkHasher(), _ChunkHasher(), False
    try:
        location.write(temporary_name, source_hasher.pass_through(chunks))
        for _ in stored_hasher.pass_through(location.read(temporary_name)):
            pass
        expected, stored = source_hasher.checksum(), stored_hasher.checksum()
        if stored != expected:
            raise Corrupt(
                f"checksum mismatch: {location.address(temporary_name)} differs from the source snapshot "
                f"({stored.size_bytes} bytes read back, {expected.size_bytes} written); check the backup storage"
            )
        location.rename(temporary_name, name)
        is_published = True
        return stored
    finally:
        if not is_published:
            with suppress(DanubeRaftError):
                location.delete(temporary_name)
