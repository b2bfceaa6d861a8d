"""A file in memory, which needs no file system. It holds a snapshot that is saved while the disk is full."""

from __future__ import annotations

import ctypes
import errno
import os
from pathlib import Path

from danube_raft.storage.files import FileSystem, WritableFile

_MFD_CLOEXEC = 1


def create_memory_file() -> int:
    """Return the descriptor of an empty file in memory. Raises OSError."""
    # Python has `os.memfd_create` only if it was built against a recent C library, which conda-forge's is not.
    memfd_create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    descriptor: int = -1 if memfd_create is None else memfd_create(b"danube-raft-snapshot", _MFD_CLOEXEC)
    if descriptor < 0:
        error_number = ctypes.get_errno() or errno.ENOSYS
        raise OSError(error_number, os.strerror(error_number))
    return descriptor


class _BoundedFile(WritableFile):
    def __init__(self, path: Path, max_bytes: int) -> None:
        super().__init__(path, create=False)
        self._max_bytes = max_bytes

    def write(self, data: bytes, offset: int) -> None:
        if offset + len(data) > self._max_bytes:
            raise OSError(errno.ENOMEM, f"it needs more than the {self._max_bytes >> 20} MiB of memory that are free")
        super().write(data, offset)


class MemoryFile(FileSystem):
    """A file system in which every name refers to one file in memory, of at most `max_bytes`. Raises OSError."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._descriptor = create_memory_file()
        self.path = Path(f"/proc/{os.getpid()}/fd/{self._descriptor}")
        """Where the processes of this user can open the file, until `close`."""

    def open(self, path: Path, *, create: bool = False) -> WritableFile:  # noqa: ARG002
        return _BoundedFile(self.path, self._max_bytes)

    def source(self, path: Path) -> Path:  # noqa: ARG002
        return self.path

    def rename(self, old: Path, new: Path) -> None:
        """Do nothing, because the file has no name."""

    def unlink(self, path: Path) -> None:
        """Do nothing. `close` deletes the file."""

    def close(self) -> None:
        """Free the memory as soon as no process has the file open. Call it once."""
        os.close(self._descriptor)
