"""The RocksDB database that stores the log: creates, repairs and opens its files, and converts its errors.

There are two column families: `log` for the entries and `meta` for a few small values. `tests/simulator/memory_log.py`
implements the same methods in memory, with a simulated disk that can lose and reject writes.

Each restart can add one small file, which RocksDB keeps open. RocksDB never merges these files, because their keys do
not overlap, so `merge_small_files` does.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Generator
from itertools import groupby
from pathlib import Path

import rocksdict
from rocksdict import Rdict, WriteBatch

from danube_raft.errors import Corrupt, DataDirInUse, DiskFailed, DiskFull, Fatal
from danube_raft.storage import rocksdb_records
from danube_raft.storage.files import (
    DISK,
    DISK_ERROR_REMEDY,
    convert_os_errors,
    describe_os_error,
    disk_error,
    permission_remedy,
)
from danube_raft.storage.log_options import log_options
from danube_raft.storage.set_aside import set_aside
from danube_raft.storage.store_files import LogFiles

SCAN_PROGRESS_INTERVAL_BYTES = 32 << 20
SCAN_ENTRY_COST_BYTES = 1_024
"""A scan reports progress every `SCAN_PROGRESS_INTERVAL_BYTES`, which is about every 0.1 s.

Each entry adds `SCAN_ENTRY_COST_BYTES` to the count, to account for its fixed processing cost.
"""
SCAN_READAHEAD_BYTES = 2 << 20
SMALL_FILE_BYTES = 1 << 20
MIN_MERGED_FILES = 8
_ENTRY_KEY_LIMIT = b"A"
"""Every log index sorts before this key, and every name in the family `meta` after it."""

_replaced_databases: list[Rdict | None] = []
"""These stay open, because RocksDB would flush into the database that now has their path, and delete its files."""


class RocksDatabase:
    """The database in the directory `path`, which is created if it does not exist.

    The methods raise Fatal errors, and library errors that `convert_error` converts to Fatal errors.
    """

    def __init__(self, path: str | Path, report_progress: Callable[[str], None]) -> None:
        self.path = Path(path)
        self.log_family: rocksdict.ColumnFamily | None = None
        self.meta_family: rocksdict.ColumnFamily | None = None
        """Column family handles for the methods of a batch. Valid until `close`."""
        self._report_progress = report_progress
        """Called with the position about every 0.1 s during a long scan, so that the supervisor sees progress."""
        self._db: Rdict | None = None
        self._log_db: Rdict | None = None
        self._meta_db: Rdict | None = None
        self._files: LogFiles | None = None
        self._lost_wal_name = ""

    def open(self) -> None:
        """Open or create the database. Raises Corrupt if data files exist but CURRENT is missing."""
        assert self._db is None, "a database is closed before it is opened again"
        try:
            # RocksDB fsyncs the contents of this directory, but not its name. If a crash prevents this fsync, the next
            # start persists the name when it writes its boot epoch to the same parent directory.
            DISK.make_directory(self.path)
            names = {file.name for file in self.path.iterdir()}
            for name, offset in rocksdb_records.find_torn_tails(self.path):
                self._truncate_file(name, offset)
        except OSError as error:
            raise disk_error(error, f"cannot use {self.path} for the log: {describe_os_error(error)}") from None

        # Without the file CURRENT, RocksDB would create an empty database over the files of the old one.
        if "CURRENT" not in names and any(name.endswith((".sst", ".log")) for name in names):
            raise Corrupt(f"the log database in {self.path} is corrupt: its CURRENT file is missing")

        column_families = {name: log_options() for name in ("default", "log", "meta")}
        self._db = self._open_rocksdb(log_options(), column_families)
        self._log_db = self._db.get_column_family("log")
        self._meta_db = self._db.get_column_family("meta")
        self.log_family = self._db.get_column_family_handle("log")
        self.meta_family = self._db.get_column_family_handle("meta")

        with convert_os_errors(self.path, "read"):
            self._files = LogFiles(self.path)

    def _truncate_file(self, name: str, offset: int) -> None:
        os.truncate(self.path / name, offset)

    def _open_rocksdb(self, options: rocksdict.Options, column_families: dict[str, rocksdict.Options]) -> Rdict:
        return Rdict(str(self.path), options, column_families=column_families)

    def batch(self) -> WriteBatch:
        """Create an empty batch."""
        return WriteBatch(raw_mode=True)

    def write(self, batch: WriteBatch, *, synced: bool) -> None:
        """Apply the batch atomically. If `synced`, this batch and all earlier batches are durable on return.

        If a crash loses a batch, it also loses all later batches. Raises DiskFailed if the WAL has lost its path.
        """
        assert self._db is not None, "the database is not open"
        self._db.write(batch)
        if synced:
            # `write` with sync would hold the GIL during the fsync; `flush_wal` releases it.
            self._db.flush_wal(True)
            assert self._files is not None
            if name := self._files.find_lost_wal():
                self._lost_wal_name = name
                raise DiskFailed(f"cannot write the log: {self.path / name} was removed or replaced")

    def find_lost_file(self) -> str:
        """Return the name of a file that was removed or replaced since `open`, or an empty string."""
        if self._files is None:
            return ""
        return self._lost_wal_name or self._files.find_lost_file(self._list_table_names)

    def _list_table_names(self) -> list[str]:
        assert self._db is not None, "the database is not open"
        return [file["name"].removeprefix("/") for file in self._db.live_files()]

    # No variable may hold a column family where an error can be raised: the traceback would keep the database open
    # after `close`.

    def get(self, key: bytes) -> bytes | None:
        """Read an entry of the log; None if there is none."""
        assert self._log_db is not None, "the database is not open"
        value: bytes | None = self._log_db.get(key)
        return value

    def get_meta(self, key: bytes) -> bytes | None:
        """Read a value of the family `meta`; None if there is none."""
        assert self._meta_db is not None, "the database is not open"
        value: bytes | None = self._meta_db.get(key)
        return value

    def scan(self, first_key: bytes) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield the keys of the log from `first_key` on, in order, with their values. Close it before the database.

        Never scan below the purge point: RocksDB's range tombstones make that slow.
        """
        assert self._log_db is not None, "the database is not open"
        # rocksdict's iterator bounds are unusable: it sets the lower bound as the upper, and frees the upper too early.
        options = rocksdict.ReadOptions()
        options.set_readahead_size(SCAN_READAHEAD_BYTES)
        cursor = self._log_db.iter(options)
        try:
            cursor.seek(first_key)
            scanned_bytes = 0
            while cursor.valid():
                key = cursor.key()
                value = cursor.value()
                yield key, value
                cursor.next()
                scanned_bytes += len(value) + SCAN_ENTRY_COST_BYTES
                if scanned_bytes >= SCAN_PROGRESS_INTERVAL_BYTES:
                    scanned_bytes = 0
                    self._report_progress(f"checking the log: entry {int.from_bytes(key)}")
            # An iterator stops silently at a corrupt block. `status` raises the error.
            cursor.status()
        finally:
            # An iterator that is still alive keeps the database open after `close`.
            del cursor

    def compact_log(self, end_key: bytes) -> None:
        """Free the disk space of the deleted entries below `end_key`, in the WAL too."""
        assert self._log_db is not None, "the database is not open"
        assert self._meta_db is not None
        self._meta_db.flush()
        self._log_db.flush()
        self._log_db.compact_range(None, end_key)

    def merge_small_files(self) -> None:
        """Merge each run of at least `MIN_MERGED_FILES` adjacent small files of the log."""
        assert self._db is not None, "the database is not open"
        assert self._log_db is not None
        options = rocksdict.CompactOptions()
        options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force())

        files = [file for file in self._db.live_files() if file["start_key"] < _ENTRY_KEY_LIMIT]
        files.sort(key=lambda file: file["start_key"])
        for is_small, group in groupby(files, key=lambda file: file["size"] < SMALL_FILE_BYTES):
            run = list(group)
            if is_small and len(run) >= MIN_MERGED_FILES:
                self._report_progress("merging the files of the log")
                self._log_db.compact_range(run[0]["start_key"], run[-1]["end_key"], options)

    def convert_error(self, error: Exception, operation: str) -> Fatal | None:
        """Convert a database error to a Fatal error. Returns None for any other exception, which indicates a bug."""
        # rocksdict raises a plain Exception with RocksDB's text.
        if type(error) not in (Exception, rocksdict.DbClosedError):
            return None
        text = str(error)
        message = f"cannot {operation} in {self.path}: {' '.join(text.split())}"
        if "No space" in text or "quota exceeded" in text:
            return DiskFull(f"{message}; free up space on that disk")
        if "/LOCK:" in text and "Permission denied" not in text:
            return DataDirInUse(f"{message}; another process has the log open: stop it")
        # A missing file counts as corruption, because a restart would not bring it back.
        if text.startswith("Corruption:") or "No such file" in text:
            return Corrupt(f"{message}")

        remedy = DISK_ERROR_REMEDY
        if "Permission denied" in text:
            file_match = re.search(r"/([^/]+): Permission denied", text)
            if file_match and file_match[1] != self.path.name:
                remedy = permission_remedy(self.path / file_match[1])
            else:
                remedy = permission_remedy(self.path)
        return DiskFailed(f"{message}; {remedy}")

    def set_aside(self) -> None:
        """Move the files of a closed database away, so that `open` creates an empty one. Raises DiskFailed."""
        assert self._db is None, "a database is closed before its files are moved"
        set_aside(self.path.parent, [self.path.name])

    def close(self) -> None:
        """Close the database, so that it can be reopened. Idempotent."""
        database = self._db
        if self._files is not None and self._files.is_replaced():
            _replaced_databases.extend((database, self._log_db, self._meta_db))
            database = None
        self._files = None
        self._lost_wal_name = ""

        # The column families keep the database open, so drop them first.
        self._log_db = None
        self._meta_db = None
        self.log_family = None
        self.meta_family = None
        self._db = None
        if database is not None:
            database.close()
