"""A place that holds backups: a directory, or a prefix in an S3 bucket.

A location stores files by name. It does not interpret them: `catalog.py` decides which files are backups, and
`transfer.py` writes them. A file in a directory is readable only by its owner, because a backup contains all values.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple, Protocol

from danube_raft.errors import DiskFailed
from danube_raft.storage.files import DISK, convert_os_errors, is_directory
from danube_raft.storage.snapshot_file import FSYNC_INTERVAL_BYTES

CHUNK_BYTES = 1 << 20
NAME_PREFIX = "danube-raft-"
"""A listing omits files whose names start differently, because other programs may share the location."""

ProgressCallback = Callable[[], None]
"""Called after each chunk that a location has read or written."""


class StoredFile(NamedTuple):
    """A file in a location. `modified_at` is a Unix time."""

    name: str
    size_bytes: int
    modified_at: float


class Location(Protocol):
    """The files in one location. A method that fails raises a DanubeRaftError that names the file and the cause."""

    def address(self, name: str = "") -> str:
        """The path or URL of a file, or of the location itself."""

    def list_files(self) -> list[StoredFile]:
        """The files whose names start with `NAME_PREFIX`, in any order."""

    def list_names(self) -> list[str]:
        """The names of all entries, in any order. The name of a directory or prefix ends in a slash."""

    def read(self, name: str) -> Iterator[bytes]:
        """The content of a file, from the storage and not from a cache."""

    def delete(self, name: str) -> None:
        """Delete a file if it exists."""


class BackupDirectory:
    """A location in the file system. It is never created, because its volume may not be mounted."""

    def __init__(self, path: Path, on_progress: ProgressCallback = lambda: None) -> None:
        self._path = path
        self._on_progress = on_progress

    def address(self, name: str = "") -> str:
        return str(self._path / name)

    def list_files(self) -> list[StoredFile]:
        files = []
        with convert_os_errors(self._path, "use backup_dir"):
            if not is_directory(self._path):
                raise DiskFailed(
                    f"cannot use backup_dir {self._path}: no such directory; create it or mount its volume"
                )

            for path in self._path.iterdir():
                if not path.name.startswith(NAME_PREFIX):
                    continue
                try:
                    attributes = path.stat()
                    if stat.S_ISREG(attributes.st_mode):
                        files.append(StoredFile(path.name, attributes.st_size, attributes.st_mtime))
                except OSError as error:
                    # Another node may have deleted the file, and a link may lead anywhere.
                    if not isinstance(error, FileNotFoundError) and not path.is_symlink():
                        raise
        return files

    def list_names(self) -> list[str]:
        with convert_os_errors(self._path, "list"), os.scandir(self._path) as entries:
            return [f"{entry.name}/" if entry.is_dir(follow_symlinks=False) else entry.name for entry in entries]

    def read(self, name: str) -> Iterator[bytes]:
        for chunk in read_chunks(self._path / name):
            self._on_progress()
            yield chunk

    def write(self, name: str, chunks: Iterable[bytes]) -> None:
        """Create or replace a file durably. After an error, the file may be incomplete."""
        path = self._path / name
        synced_bytes = 0
        with convert_os_errors(path, "write"):
            # Always create a new file, because an existing file may have other permissions or be a link.
            path.unlink(missing_ok=True)
            with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
                for chunk in chunks:
                    file.write(chunk)
                    # Fsync regularly, so that log writes on the same disk are not stalled for long.
                    if file.tell() - synced_bytes >= FSYNC_INTERVAL_BYTES:
                        os.fsync(file.fileno())
                        synced_bytes = file.tell()
                    self._on_progress()
                sync_and_evict(file)

    def rename(self, name: str, new_name: str) -> None:
        """Rename a file durably. The file `new_name` appears or is replaced atomically."""
        with convert_os_errors(self._path / new_name, "write"):
            DISK.rename(self._path / name, self._path / new_name)

    def delete(self, name: str) -> None:
        with convert_os_errors(self._path / name, "delete"):
            (self._path / name).unlink(missing_ok=True)


def sync_and_evict(file: IO[bytes]) -> None:
    """Fsync a file and evict it from the page cache, so that its verification reads the disk. Raises OSError."""
    file.flush()
    os.fsync(file.fileno())
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_chunks(path: Path) -> Iterator[bytes]:
    """Yield the content of a local file. Raises DiskFailed."""
    with convert_os_errors(path, "read"), path.open("rb") as file:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")
