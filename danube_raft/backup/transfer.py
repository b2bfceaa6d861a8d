"""Stores a snapshot file as a backup, in a directory or in S3.

The snapshot is read once. It is hashed, optionally encrypted, and written. The hash must match the snapshot's SHA-256
before the write completes, and the stored file, read back, must match the bytes that were written.

- In a directory, the file is written under a temporary name, and renamed after it has been verified.
- S3 has no rename, but an upload is atomic, so it goes to the final name. If it fails or does not verify, it is undone.
- The content of an existing object is never lost. A verified copy of it exists until its replacement is verified.

An encrypted backup is therefore verified without a private key, and its plaintext is never written to the location.
"""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple, cast

from danube_raft.backup.encryption import AgeKey, encrypt
from danube_raft.backup.location import CHUNK_BYTES, BackupDirectory, Location, ProgressCallback
from danube_raft.backup.s3 import S3AccessDenied, S3Prefix
from danube_raft.config.values import is_url
from danube_raft.errors import Corrupt, DanubeRaftError
from danube_raft.storage.files import convert_os_errors
from danube_raft.storage.snapshot_file import SHA_BYTES

_ABORT_ERRORS = (DanubeRaftError, KeyboardInterrupt, SystemExit)
"""An unfinished backup is undone after a failure, after Ctrl-C, and when the process exits."""


class FileChecksum(NamedTuple):
    """The size of a stored file, and its SHA-256 as `sha256sum` prints it."""

    size_bytes: int
    sha256: str


def open_location(address: str, on_progress: ProgressCallback = lambda: None) -> BackupDirectory | S3Prefix:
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


def store_verified(
    location: BackupDirectory | S3Prefix,
    chunks: Iterable[bytes],
    name: str,
    temporary_name: str,
    snapshot_bytes: int = 0,
) -> FileChecksum:
    """Store and verify the file `name`. Raises Corrupt, and the errors of `location` and `chunks`.

    Only a directory uses `temporary_name`, and only S3 uses `snapshot_bytes`, the size before encryption.
    """
    if isinstance(location, S3Prefix):
        location.enlarge_parts(snapshot_bytes)
        if _has_object(location, name):
            return _replace_object(location, chunks, name)
        return _create_object(location, chunks, name)

    try:
        checksum = _write_verified(location, chunks, temporary_name)
        location.rename(temporary_name, name)
    except _ABORT_ERRORS:
        _try_delete(location, temporary_name)
        raise
    return checksum


def _has_object(location: S3Prefix, name: str) -> bool:
    """Whether HEAD or the listing shows the object. Either response alone may wrongly deny that it exists."""
    # S3 may respond with 403 for a missing object if the permission to list is limited to a prefix.
    with suppress(S3AccessDenied):
        if location.has_file(name):
            return True
    return name in location.list_names()


def _create_object(location: S3Prefix, chunks: Iterable[bytes], name: str) -> FileChecksum:
    try:
        return _write_verified(location, chunks, name)
    except _ABORT_ERRORS as error:
        if not _undo_create(location, name) and isinstance(error, DanubeRaftError):
            raise type(error)(f"{error.message}; an unverified {location.address(name)} may remain") from None
        raise


def _undo_create(location: S3Prefix, name: str) -> bool:
    """Delete the object of a failed upload, but not an object of another writer. Returns whether it is gone."""
    with suppress(DanubeRaftError):
        if location.is_from_latest_write(name):
            location.delete(name)
        return name not in location.list_names()
    return False


def _replace_object(location: S3Prefix, chunks: Iterable[bytes], name: str) -> FileChecksum:
    # Retention ignores this name, and `snapshot list` mentions it.
    copy_name = f"{name}.previous-{secrets.token_hex(4)}"
    previous = _read_checksum(location, name)
    location.enlarge_parts(previous.size_bytes)

    try:
        location.copy(name, copy_name)
        _verify(location, copy_name, previous)
    except _ABORT_ERRORS:
        _try_delete(location, copy_name)
        raise

    try:
        checksum = _write_verified(location, chunks, name)
    except _ABORT_ERRORS as error:
        if _undo_replace(location, name, copy_name, previous):
            _try_delete(location, copy_name)
        elif isinstance(error, DanubeRaftError):
            raise type(error)(
                f"{error.message}; the previous object is kept as {location.address(copy_name)}"
            ) from None
        raise
    _try_delete(location, copy_name)
    return checksum


def _undo_replace(location: S3Prefix, name: str, copy_name: str, previous: FileChecksum) -> bool:
    """Restore the object if a failed upload has replaced it. Returns whether it has its previous content."""
    with suppress(DanubeRaftError):
        if location.is_from_latest_write(name):
            location.copy(copy_name, name)
        return _read_checksum(location, name) == previous
    return False


def _write_verified(location: BackupDirectory | S3Prefix, chunks: Iterable[bytes], name: str) -> FileChecksum:
    hasher = _ChunkHasher()
    location.write(name, hasher.pass_through(chunks))
    _verify(location, name, hasher.checksum())
    return hasher.checksum()


def _verify(location: Location, name: str, expected: FileChecksum) -> None:
    if (stored := _read_checksum(location, name)) != expected:
        raise Corrupt(
            f"checksum mismatch: {location.address(name)} differs from its source "
            f"({stored.size_bytes} bytes read back, {expected.size_bytes} written); check the backup storage"
        )


def _read_checksum(location: Location, name: str) -> FileChecksum:
    hasher = _ChunkHasher()
    for _ in hasher.pass_through(location.read(name)):
        pass
    return hasher.checksum()


def _try_delete(location: Location, name: str) -> None:
    with suppress(DanubeRaftError):
        location.delete(name)
