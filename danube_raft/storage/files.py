"""The file system interface that the durable mark and snapshots use.

`tests/simulator/memory_files.py` implements the same methods in memory, with injected failures and loss of data that
was not fsynced. All methods raise OSError.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Literal, Protocol

from danube_raft.errors import DiskFailed, DiskFull
from danube_raft.storage.ownership import wrong_owner

_FULL = (errno.ENOSPC, errno.EDQUOT)
_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
FORBIDDEN = (errno.EACCES, errno.EPERM)
CHECK_DISK = "check the disk and its free space"
CHECK_OWNER = "run this as the owner of the files, or change their owner to this user (chown)"
"""An operator who has run a command as root may have left files that the node cannot open."""


def disk_failed(error: OSError, said: str) -> DiskFailed:
    """Return DiskFull or DiskFailed for `error`. `said` is the message, with the failure and the remedy."""
    return DiskFull(said) if error.errno in _FULL else DiskFailed(said)


def check_owner(path: str | Path | None) -> str:
    """The remedy for a permission error at `path`, preceded by the wrong owner if that is the cause."""
    cause = wrong_owner(Path(path)) if isinstance(path, str | Path) else ""
    return f"{cause}; {CHECK_OWNER}" if cause else CHECK_OWNER


def trouble(error: OSError) -> str:
    """The last part of an error message: the operating system's reason and the remedy."""
    way_out = check_owner(error.filename) if error.errno in FORBIDDEN else CHECK_DISK
    return f"{error.strerror or error}; {way_out}"


def file_type(path: Path, *, follow_symlinks: bool = True) -> int | None:
    """Return the type of a file, such as `stat.S_IFDIR`, or None if it does not exist. Raises OSError.

    Use this instead of `Path.exists` and `Path.is_dir`. Since Python 3.14, they return False for every error, so a file
    on a failing disk or in an inaccessible directory would appear to be missing.
    """
    try:
        return stat.S_IFMT(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except OSError as error:
        if error.errno in _ABSENT:
            return None
        raise


def exists(path: Path) -> bool:
    """Whether `path` exists. Raises OSError if that cannot be determined."""
    return file_type(path) is not None


def is_directory(path: Path) -> bool:
    """Whether `path` is a directory. Raises OSError if that cannot be determined."""
    return file_type(path) == stat.S_IFDIR


class Source(Protocol):
    """A file to read: a Path, or one in memory."""

    @property
    def name(self) -> str:
        """As `Path.name`."""

    def open(self, mode: Literal["rb"], /) -> IO[bytes]:
        """As `Path.open`. Raises OSError."""


@contextlib.contextmanager
def guarded(path: Path | Source, doing: str) -> Iterator[None]:
    """Convert OSError to DiskFailed, with the operation and the path in the message."""
    try:
        yield
    except OSError as error:
        raise disk_failed(error, f"cannot {doing} {path}: {trouble(error)}") from None


class File:
    """A file that is open for writing."""

    def __init__(self, path: Path, *, create: bool) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0), 0o600)
        self.size = os.lseek(self._descriptor, 0, os.SEEK_END)

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, in as many calls as needed."""
        rest = memoryview(data)
        while rest:
            written = os.pwrite(self._descriptor, rest, offset)
            offset += written
            rest = rest[written:]
            self.size = max(self.size, offset)

    def clear(self) -> None:
        os.ftruncate(self._descriptor, 0)
        self.size = 0

    def sync(self) -> None:
        # fdatasync covers the file size and skips the timestamps, which are not needed.
        os.fdatasync(self._descriptor)

    def close(self) -> None:
        """Close the file. Call it once."""
        os.close(self._descriptor)


class Files:
    """The file system of this machine."""

    def open(self, path: Path, *, create: bool = False) -> File:
        """Open a file for writing. With `create`, it need not exist."""
        return File(path, create=create)

    def source(self, path: Path) -> Source:
        """Return a readable handle for `path`."""
        return path

    def names(self, directory: Path) -> list[str]:
        return [path.name for path in directory.iterdir()]

    def make_directory(self, path: Path) -> None:
        """Create a directory durably if it does not exist."""
        if not is_directory(path):
            path.mkdir(mode=0o700, parents=True)
            sync_directory(path.parent)

    def rename(self, old: Path, new: Path) -> None:
        """Rename a file durably. It replaces any file with the new name in the same directory."""
        old.replace(new)
        sync_directory(new.parent)

    def write_whole(self, path: Path, *parts: tuple[int, bytes]) -> None:
        """Atomically replace a file's content with `parts`, given as (offset, data). Durable on return."""
        unfinished = path.with_name(f"{path.name}.tmp")
        with contextlib.closing(self.open(unfinished, create=True)) as file:
            file.clear()
            for offset, data in parts:
                file.write(data, offset)
            file.sync()
        self.rename(unfinished, path)

    def unlink(self, path: Path) -> None:
        """Delete a file. Durable only after `sync_directory`."""
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        """Make the names in a directory durable."""
        sync_directory(path)


DISK = Files()


def make_private(directory: Path) -> None:
    """Restrict a directory to its owner, even if it already existed."""
    mode = directory.stat().st_mode
    # A sticky directory such as /tmp is shared by all users. The node's umask keeps its own files there private.
    if mode & 0o077 and not mode & stat.S_ISVTX:
        # The owner of a mounted volume may be another user. Then only the umask protects the files.
        with contextlib.suppress(PermissionError):
            directory.chmod(0o700)


def sync_directory(path: Path) -> None:
    """Fsync a directory after a create, rename or unlink. An fsync of the file does not persist its name."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
