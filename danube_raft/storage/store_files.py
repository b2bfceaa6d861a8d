"""Detects that files of an open store were removed, renamed or replaced.

An open file accepts writes and fsyncs after it has lost its name, but no restart finds them. A file is *lost* if its
path no longer leads to it.

Invariant: a write to the log succeeds only if the path of its WAL led to that WAL after the fsync. This costs one
`stat`, which also covers every directory above the WAL. The other files are checked periodically.

Only the absence of a file is evidence, and no other error. Inode numbers are compared only for files that are open,
because some file systems renumber the others.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from danube_raft.storage import durable_mark
from danube_raft.storage.data_dir import SNAPSHOTS_DIR

_WAL_NAME = re.compile(r"[0-9]+\.log")
_SMALL_FILES = ("format.json", "identity.json", "boot_epoch.json", "node.key", "founding.json", durable_mark.FILE_NAME)
_ABSENCE_ERRORS = (FileNotFoundError, NotADirectoryError)


def _stat(path: str | Path) -> os.stat_result | None:
    try:
        return os.stat(path)  # noqa: PTH116 -- it runs after every fsync
    except _ABSENCE_ERRORS:
        return None


def _list_names(directory: Path) -> list[str]:
    try:
        return [path.name for path in directory.iterdir()]
    except _ABSENCE_ERRORS:
        return []


class LogFiles:
    """The files of the RocksDB database that was just opened in `path`. The constructor raises OSError."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock_status = _stat(path / "LOCK")
        self._wal_number = -1
        self._wal_path = ""
        self._wal_status: os.stat_result | None = None
        self._follow_wal_switch()

    def is_replaced(self) -> bool:
        """Whether the path now leads to another database."""
        with suppress(OSError):
            status = _stat(self._path / "LOCK")
            return bool(status and self._lock_status and not os.path.samestat(status, self._lock_status))
        return False

    def find_lost_wal(self) -> str:
        """Return the name of the current WAL if it is lost or was truncated, else an empty string."""
        try:
            before = self._wal_status
            after = _stat(self._wal_path)
            if before and after and os.path.samestat(before, after) and after.st_size >= before.st_size:
                self._wal_status = after
                # RocksDB may have switched to a new WAL, and has yet to delete this one.
                if after.st_size == before.st_size:
                    self._follow_wal_switch()
            elif not self._follow_wal_switch():
                return Path(self._wal_path).name
        except OSError:
            pass
        return ""

    def _follow_wal_switch(self) -> bool:
        """Track the newest WAL of this database. Returns False if none is newer than the tracked WAL."""
        names = filter(_WAL_NAME.fullmatch, _list_names(self._path))
        number, name = max(((int(name.partition(".")[0]), name) for name in names), default=(-1, ""))
        if number <= self._wal_number or self.is_replaced():
            return False
        status = _stat(self._path / name)
        if status is None:
            return False

        self._wal_number = number
        self._wal_path = str(self._path / name)
        self._wal_status = status
        return True

    def find_lost_file(self, list_table_names: Callable[[], Iterable[str]]) -> str:
        """Return the name of any lost file, or an empty string."""

        def list_missing_names() -> set[str]:
            required_names = {"CURRENT", "MANIFEST", *list_table_names()}
            return required_names - {name.partition("-")[0] for name in _list_names(self._path)}

        with suppress(OSError):
            # A compaction replaces files concurrently, so a name must be missing twice.
            missing_names = list_missing_names()
            if missing_names:
                missing_names &= list_missing_names()
            if missing_names:
                return min(missing_names)
        return self.find_lost_wal()


class StoreFiles:
    """The files in `path` that the next start needs and that the running node cannot write again.

    The newest snapshot is one of them only if the node `is_read_only`. The constructor raises OSError.
    """

    def __init__(self, path: Path, find_lost_log_file: Callable[[], str], *, is_read_only: bool = False) -> None:
        self._path = path
        self._find_lost_log_file = find_lost_log_file
        self._names = [name for name in _SMALL_FILES if _stat(path / name)]
        if is_read_only:
            snapshot_names = sorted(name for name in _list_names(path / SNAPSHOTS_DIR) if name.endswith(".snap"))
            self._names += [f"{SNAPSHOTS_DIR}/{name}" for name in snapshot_names[-1:]]

    def find_lost_file(self) -> str:
        """Return the path of any lost file relative to the store, or an empty string."""
        if name := self._find_lost_log_file():
            return f"log/{name}"
        with suppress(OSError):
            return next((name for name in self._names if _stat(self._path / name) is None), "")
        return ""
