"""The file system interface that the durable mark and snapshots use.

`tests/simulator/memory_files.py` implements the same methods in memory, with injected failures and loss of data that
was not fsynced. All methods raise OSError.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Literal, Protocol

from danube_raft.errors import DiskFailed, DiskFull, Timeout
from danube_raft.storage.ownership import describe_wrong_owner

_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
NOT_FOUND_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)
PERMISSION_ERRNOS = (errno.EACCES, errno.EPERM)
DISK_ERROR_REMEDY = "check the disk and its free space"
OWNER_REMEDY = "run this as the owner of the files, or change their owner to this user (chown)"
"""An operator who has run a command as root may have left files that the node cannot open."""


def disk_error(error: OSError, message: str) -> DiskFailed:
    """Return DiskFull or DiskFailed for `error`. `message` is the message, with the failure and the remedy."""
    return DiskFull(message) if error.errno in _DISK_FULL_ERRNOS else DiskFailed(message)


def permission_remedy(path: str | Path | None) -> str:
    """The remedy for a permission error at `path`, preceded by the wrong owner if that is the cause."""
    cause = describe_wrong_owner(Path(path)) if isinstance(path, str | Path) else ""
    return f"{cause}; {OWNER_REMEDY}" if cause else OWNER_REMEDY


def describe_os_error(error: OSError) -> str:
    """The last part of an error message: the operating system's reason and the remedy."""
    remedy = permission_remedy(error.filename) if error.errno in PERMISSION_ERRNOS else DISK_ERROR_REMEDY
    return f"{error.strerror or error}; {remedy}"


def file_type(path: Path, *, follow_symlinks: bool = True) -> int | None:
    """Return the type of a file, such as `stat.S_IFDIR`, or None if it does not exist. Raises OSError.

    Use this instead of `Path.exists` and `Path.is_dir`. Since Python 3.14, they return False for every error, so a file
    on a failing disk or in an inaccessible directory would appear to be missing.
    """
    try:
        return stat.S_IFMT(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except OSError as error:
        if error.errno in NOT_FOUND_ERRNOS:
            return None
        raise


def exists(path: Path) -> bool:
    """Whether `path` exists. Raises OSError if that cannot be determined."""
    return file_type(path) is not None


def is_directory(path: Path) -> bool:
    """Whether `path` is a directory. Raises OSError if that cannot be determined."""
    return file_type(path) == stat.S_IFDIR


class ReadableFile(Protocol):
    """A file to read: a Path, or one in memory."""

    @property
    def name(self) -> str:
        """As `Path.name`."""

    def open(self, mode: Literal["rb"], /) -> IO[bytes]:
        """As `Path.open`. Raises OSError."""


@contextlib.contextmanager
def convert_os_errors(path: Path | ReadableFile, operation: str) -> Iterator[None]:
    """Convert OSError to DiskFailed, with the operation and the path in the message."""
    try:
        yield
    except Timeout:
        # A request in the block has timed out, which says nothing about the disk.
        raise
    except OSError as error:
        raise disk_error(error, f"cannot {operation} {path}: {describe_os_error(error)}") from None


def open_own_file(path: Path) -> int:
    """Open a file for reading and writing, and create it if necessary. Raises OSError.

    After `chmod -R 777`, any user may have put a link or a file at a name that the node is going to use. An existing
    file is therefore reused only if it is a private file of this user with no other name, and is otherwise replaced.
    """
    with contextlib.suppress(FileNotFoundError):
        if _is_own_file(path.lstat()):
            descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
            if _is_own_file(os.fstat(descriptor)):
                return descriptor
            os.close(descriptor)
        path.unlink()
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)


def _is_own_file(status: os.stat_result) -> bool:
    is_private_regular_file = status.st_mode & ~0o700 == stat.S_IFREG
    return is_private_regular_file and status.st_uid == os.geteuid() and status.st_nlink == 1


class WritableFile:
    """A file that is open for writing."""

    def __init__(self, path: Path, *, create: bool) -> None:
        self._descriptor = open_own_file(path) if create else os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self.size = os.lseek(self._descriptor, 0, os.SEEK_END)

    def write(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`, in as many calls as needed."""
        unwritten_data = memoryview(data)
        while unwritten_data:
            written_bytes = os.pwrite(self._descriptor, unwritten_data, offset)
            offset += written_bytes
            unwritten_data = unwritten_data[written_bytes:]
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


class FileSystem:
    """The file system of this machine."""

    def open(self, path: Path, *, create: bool = False) -> WritableFile:
        """Open a file for writing. With `create`, it need not exist, and is opened like `open_own_file`."""
        return WritableFile(path, create=create)

    def source(self, path: Path) -> ReadableFile:
        """Return a readable handle for `path`."""
        return path

    def list_names(self, directory: Path) -> list[str]:
        return sorted(path.name for path in directory.iterdir())

    def make_directory(self, path: Path) -> None:
        """Create a directory durably if it does not exist."""
        if not is_directory(path):
            path.mkdir(mode=0o700, parents=True)
            sync_directory(path.parent)

    def rename(self, old: Path, new: Path) -> None:
        """Rename a file durably. It replaces any file with the new name in the same directory."""
        old.replace(new)
        sync_directory(new.parent)

    def write_atomically(self, path: Path, *parts: tuple[int, bytes]) -> None:
        """Atomically replace a file's content with `parts`, given as (offset, data). Durable on return."""
        temp_path = path.with_name(f"{path.name}.tmp")
        with contextlib.closing(self.open(temp_path, create=True)) as file:
            file.clear()
            for offset, data in parts:
                file.write(data, offset)
            file.sync()
        self.rename(temp_path, path)

    def unlink(self, path: Path) -> None:
        """Delete a file. Durable only after `sync_directory`."""
        path.unlink()

    def sync_directory(self, path: Path) -> None:
        """Make the names in a directory durable."""
        sync_directory(path)


DISK = FileSystem()


def move(old: Path, new: Path) -> None:
    """Move a file or directory. Durable on return, so that no later step can survive a power failure without it."""
    DISK.rename(old, new)
    sync_directory(old.parent)


def move_aside(path: Path, stem: str = "") -> None:
    """If `path` exists, rename it durably to the first free name `STEM.N`. `stem` is its own name by default."""
    if os.path.lexists(path):
        paths = (path.with_name(f"{stem or path.name}.{number}") for number in itertools.count(1))
        DISK.rename(path, next(new_path for new_path in paths if not os.path.lexists(new_path)))


def remove_link(path: Path) -> None:
    """Delete `path` if it is a symbolic link, so that a temporary directory of that name does not lead elsewhere."""
    if file_type(path, follow_symlinks=False) == stat.S_IFLNK:
        path.unlink()


def remove_tree(path: Path) -> None:
    """Delete a directory durably, if it exists. Of a link, only the link is deleted."""
    remove_link(path)
    if file_type(path, follow_symlinks=False) == stat.S_IFDIR:
        shutil.rmtree(path)
        sync_directory(path.parent)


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
    sync_path(path, os.O_DIRECTORY)


def sync_path(path: Path, open_flags: int = 0) -> None:
    """Fsync a file or a directory."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | open_flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
