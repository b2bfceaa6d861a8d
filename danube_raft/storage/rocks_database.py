"""The ordered key-value database under the log. It creates, repairs and opens RocksDB's files, and explains its errors.

There are two families of keys: `log` for the entries, `meta` for a few small values. `tests/simulator/memory_log.py` has the same
methods in memory, where the disk can lose and refuse writes.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Generator
from pathlib import Path

import rocksdict
from rocksdict import Rdict, WriteBatch

from danube_raft.errors import Corrupt, DataDirInUse, DiskFailed, DiskFull, Fatal
from danube_raft.storage import rocksdb_records
from danube_raft.storage.files import CHECK_DISK, DISK, check_owner, disk_failed, trouble
from danube_raft.storage.log_options import log_options
from danube_raft.storage.set_aside import set_aside

SCAN_REPORT_BYTES = 32 << 20
SCAN_ENTRY_COST_BYTES = 1_024
"""A scan reports progress after `SCAN_REPORT_BYTES`, about every 0.1 s.

Each entry counts as this many bytes more, for the time that it takes regardless of its size.
"""
SCAN_READAHEAD_BYTES = 2 << 20


class RocksDatabase:
    """The database in the directory `path`, which is created if there is none.

    The methods may raise Fatal errors, and others that `explain` turns into these.
    """

    def __init__(self, path: str | Path, report: Callable[[str], None]) -> None:
        self.path = Path(path)
        self.log_family: rocksdict.ColumnFamily | None = None
        self.meta_family: rocksdict.ColumnFamily | None = None
        """To be passed on to the methods of a batch. Valid until `close`."""
        self._report = report
        """Called about every 0.1 s during a long scan, with how far it is, so that the supervisor sees progress."""
        self._db: Rdict | None = None
        self._log: Rdict | None = None
        self._meta: Rdict | None = None

    def open(self) -> None:
        """Open the database, or create it. Raises Corrupt if the file that names the others is missing."""
        assert self._db is None, "a database is closed before it is opened again"
        try:
            # RocksDB syncs only what is below this directory, not its name. If a crash prevents this sync, the next start
            # makes the name durable when it writes its boot epoch into the same parent directory.
            DISK.make_directory(self.path)
            names = {file.name for file in self.path.iterdir()}
            for name, at in rocksdb_records.torn_ends(self.path):
                self._cut(name, at)
        except OSError as error:
            raise disk_failed(error, f"cannot use {self.path} for the log: {trouble(error)}") from None
        # Without the file CURRENT, RocksDB would create an empty database over the files of the old one.
        if "CURRENT" not in names and any(name.endswith((".sst", ".log")) for name in names):
            raise Corrupt(f"the log database in {self.path} is damaged: its file CURRENT is missing")
        families = {name: log_options() for name in ("default", "log", "meta")}
        self._db = self._connect(log_options(), families)
        self._log = self._db.get_column_family("log")
        self._meta = self._db.get_column_family("meta")
        self.log_family = self._db.get_column_family_handle("log")
        self.meta_family = self._db.get_column_family_handle("meta")

    def _cut(self, name: str, at: int) -> None:
        os.truncate(self.path / name, at)

    def _connect(self, options: rocksdict.Options, families: dict[str, rocksdict.Options]) -> Rdict:
        return Rdict(str(self.path), options, column_families=families)

    def batch(self) -> WriteBatch:
        """Begin an empty batch."""
        return WriteBatch(raw_mode=True)

    def write(self, batch: WriteBatch, *, synced: bool) -> None:
        """Make all changes of the batch or none. If `synced`, this and all earlier batches are durable on return.

        A crash never loses a batch without the later ones.
        """
        assert self._db is not None, "the database is not open"
        self._db.write(batch)
        if synced:
            # `write` with sync would hold the GIL during the fsync; `flush_wal` releases it.
            self._db.flush_wal(True)

    # No variable may hold a column family where an error can be raised: the traceback would keep the database open
    # after `close`.

    def get(self, key: bytes) -> bytes | None:
        """Read an entry of the log; None if there is none."""
        assert self._log is not None, "the database is not open"
        value: bytes | None = self._log.get(key)
        return value

    def get_meta(self, key: bytes) -> bytes | None:
        """Read a value of the family `meta`; None if there is none."""
        assert self._meta is not None, "the database is not open"
        value: bytes | None = self._meta.get(key)
        return value

    def scan(self, first: bytes) -> Generator[tuple[bytes, bytes], None, None]:
        """Yield the keys of the log from `first` on, in order, with their values. Close it before the database.

        Never scan below the purge point: RocksDB's range tombstones make that slow.
        """
        assert self._log is not None, "the database is not open"
        # rocksdict's bounds for iterators are of no use: it takes the lower one for the upper, and frees the upper one too early.
        options = rocksdict.ReadOptions()
        options.set_readahead_size(SCAN_READAHEAD_BYTES)
        cursor = self._log.iter(options)
        try:
            cursor.seek(first)
            scanned_bytes = 0
            while cursor.valid():
                key, value = cursor.key(), cursor.value()
                yield key, value
                cursor.next()
                scanned_bytes += len(value) + SCAN_ENTRY_COST_BYTES
                if scanned_bytes >= SCAN_REPORT_BYTES:
                    scanned_bytes = 0
                    self._report(f"checking the log: entry {int.from_bytes(key)}")
            # An iterator also ends at a damaged block, without an error. `status` raises it.
            cursor.status()
        finally:
            # An iterator that is still alive keeps the database open after `close`.
            del cursor

    def explain(self, error: Exception, doing: str) -> Fatal | None:
        """Turn an error of the database into ours; None if it is a bug."""
        # rocksdict raises a plain Exception with RocksDB's text.
        if type(error) not in (Exception, rocksdict.DbClosedError):
            return None
        text = str(error)
        said = f"cannot {doing} in {self.path}: {' '.join(text.split())}"
        if "No space" in text or "quota exceeded" in text:
            return DiskFull(f"{said}; make room on that disk")
        if "/LOCK:" in text and "Permission denied" not in text:
            return DataDirInUse(f"{said}; another process has the log open: stop it")
        # A missing file stays missing: another start would not help. So this is damage.
        if text.startswith("Corruption:") or "No such file" in text:
            return Corrupt(f"{said}")
        way_out = CHECK_DISK
        if "Permission denied" in text:
            file = re.search(r"/([^/]+): Permission denied", text)
            way_out = check_owner(self.path / file[1] if file and file[1] != self.path.name else self.path)
        return DiskFailed(f"{said}; {way_out}")

    def set_aside(self) -> None:
        """Move the files of a closed database away, so that `open` creates an empty one. Raises DiskFailed."""
        assert self._db is None, "a database is closed before its files are moved"
        set_aside(self.path.parent, [self.path.name])

    def close(self) -> None:
        """Close the database, so that it can be opened again. May be called again."""
        database = self._db
        # The column families keep the database open, so drop them first.
        self._log = self._meta = self.log_family = self.meta_family = self._db = None
        if database is not None:
            database.close()
