"""Free disk space in the data directory, and the ballast file that reserves some of it.

When the disk is full, the node deletes the ballast and any corrupt files that it has set aside. This frees the space
that it needs to open its log and write its next boot epoch.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from danube_raft.errors import DiskFailed
from danube_raft.storage import set_aside
from danube_raft.storage.files import exists, open_own_file

LOG_HEADROOM_BYTES = 16 << 20
"""The free space that RocksDB needs to flush its write buffer and to rewrite a file."""


def free_bytes(path: Path) -> int:
    """Bytes that this user may still write to the file system of `path`. Raises DiskFailed."""
    try:
        stats = os.statvfs(path)
    except OSError as error:
        raise DiskFailed(
            f"cannot determine the free disk space at {path}: {error.strerror or error}; check the disk"
        ) from None
    return stats.f_bavail * stats.f_frsize


def reclaim_space(data_dir: Path, min_free_bytes: int, compact_log: Callable[[], None] = lambda: None) -> int:
    """Return the free bytes in `data_dir`. Raises Fatal.

    If space is short, first deletes set-aside files, and calls `compact_log` if there is enough space for that.
    """
    if free_bytes(data_dir) < min_free_bytes:
        shutil.rmtree(data_dir / set_aside.DIR_NAME, ignore_errors=True)
        if free_bytes(data_dir) >= LOG_HEADROOM_BYTES:
            compact_log()
    return free_bytes(data_dir)


class Ballast:
    """The `ballast` file in the data directory. A `size_bytes` of 0 disables it."""

    def __init__(self, data_dir: Path, size_bytes: int) -> None:
        self._path = data_dir / "ballast"
        self._size_bytes = size_bytes

    def allocate(self, keep_free_bytes: int) -> None:
        """Create the ballast if that leaves `keep_free_bytes` free. Ignores errors, because the ballast is optional."""
        with contextlib.suppress(OSError):
            if not self._size_bytes:
                self._path.unlink(missing_ok=True)
                return
            current_bytes = self._path.stat().st_size if exists(self._path) else 0
            if current_bytes < self._size_bytes and free_bytes(self._path.parent) >= self._size_bytes + keep_free_bytes:
                descriptor = open_own_file(self._path)
                try:
                    os.posix_fallocate(descriptor, 0, self._size_bytes)
                finally:
                    os.close(descriptor)

    def release(self) -> None:
        """Delete the ballast and the set-aside files to free disk space."""
        for name in (set_aside.DIR_NAME, set_aside.TEMP_DIR_NAME):
            shutil.rmtree(self._path.with_name(name), ignore_errors=True)
        with contextlib.suppress(OSError):
            self._path.unlink(missing_ok=True)
