"""Read-only access to the data directory of a stopped node.

The directory stays locked during the inspection, so that no node can start on it. RocksDB opens the log read-only,
through symbolic links in a temporary directory. The links are needed because rocksdict rewrites a small file of its own
on every open, and a failing disk may reject all writes.

`InspectedLog` runs the same checks as a starting node: RocksDB replays its write-ahead log, then the CRC and chain of
every entry are verified. `entries_after` reads the intact part of a corrupt log.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import rocksdict
from rocksdict import AccessType, DBRecoveryMode, Rdict, WriteBatch

from danube_raft.errors import ConfigInvalid, Corrupt, DiskFailed, Fatal
from danube_raft.storage import entry_format
from danube_raft.storage.data_dir import DataDir
from danube_raft.storage.files import convert_os_errors, exists
from danube_raft.storage.log_store import LogStore
from danube_raft.storage.recovery import LogPosition, check_next_entry
from danube_raft.storage.rocks_database import RocksDatabase
from danube_raft.wire.entry import Entry

_ROCKSDICT_CONFIG = "rocksdict-config.json"
"""The file that rocksdict rewrites on every open. It is not linked, so a new file is written next to the links."""
_REQUIRED_TEMP_BYTES = 64 << 10
"""Disk space that opening the database needs in addition to the links, rounded up."""
_SHARED_MEMORY_DIR = "/dev/shm"  # noqa: S108 -- the directory that is created there has a random name, and is private


class InspectedDir(DataDir):
    """A data directory that is opened read-only."""

    def acquire_read_only(self) -> None:
        """Lock the directory.

        Raises ConfigInvalid if no node was ever started on it, DataDirInUse, Corrupt or DiskFailed.
        """
        with self._convert_errors("open it"):
            names = {file.name for file in self.path.iterdir()}
            if not names & {"format.json", "identity.json", "log"}:
                self._reject_etcd_data()
                raise ConfigInvalid(f"no node has ever run on {self.path}: there is nothing to verify")
            if "lock" not in names:
                raise Corrupt(
                    f"{self.path / 'lock'} is missing: make sure that no node runs on this directory, create the file "
                    "(`touch`) and try again"
                )
            descriptor = os.open(self.path / "lock", os.O_RDONLY | os.O_CLOEXEC)
        with self._locked(descriptor):
            pass

    def check_format(self) -> None:
        """Check the format of the directory. Raises Corrupt or NewerFormat."""
        if not exists(self.path / "format.json"):
            raise self._corrupt_error("format.json", "is missing")
        self._check_format()

    def _write_json(self, name: str, fields: dict[str, Any]) -> None:
        raise AssertionError(f"an inspection never writes: {name}, {fields}")


class _InspectedDatabase(RocksDatabase):
    """The database in `path`, opened read-only."""

    def __init__(self, path: str | Path, report_progress: Callable[[str], None]) -> None:
        super().__init__(path, report_progress)
        self._symlink_dir: tempfile.TemporaryDirectory[str] | None = None
        self._truncation_offsets: dict[str, int] = {}

    def close(self) -> None:
        """Close the database and delete the links to its files."""
        super().close()
        symlink_dir = self._symlink_dir
        self._symlink_dir = None
        if symlink_dir is not None:
            symlink_dir.cleanup()

    def _truncate_file(self, name: str, offset: int) -> None:
        """Record where to truncate a torn file.

        `_open_rocksdb` uses a truncated copy and leaves the original unchanged.
        """
        self._truncation_offsets[name] = offset

    def _open_rocksdb(self, options: rocksdict.Options, column_families: dict[str, rocksdict.Options]) -> Rdict:
        with convert_os_errors(self.path, "read"):
            files = [file for file in self.path.iterdir() if file.name != _ROCKSDICT_CONFIG]
            truncated_files = {
                name: (self.path / name).read_bytes()[:offset] for name, offset in self._truncation_offsets.items()
            }
        self._symlink_dir = _create_symlink_dir(files, truncated_files)
        return Rdict(self._symlink_dir.name, options, column_families, AccessType.read_only(False))

    def convert_error(self, error: Exception, operation: str) -> Fatal | None:
        """Convert an error, replacing the paths of the links with the real paths."""
        converted_error = super().convert_error(error, operation)
        if converted_error is not None and self._symlink_dir is not None:
            converted_error = type(converted_error)(
                converted_error.message.replace(self._symlink_dir.name, str(self.path)), converted_error.details
            )
        return converted_error

    def write(self, batch: WriteBatch, *, synced: bool) -> None:
        """Do nothing. `LogStore.open` writes the format number to an empty log, but an inspection must not."""


def _create_symlink_dir(files: list[Path], truncated_files: dict[str, bytes]) -> tempfile.TemporaryDirectory[str]:
    """Create a temporary directory with links to `files`, or with the content in `truncated_files`. Raises DiskFailed.

    Falls back to shared memory, because the usual temporary directories are often read-only in a container.
    """
    for parent_dir in (None, _SHARED_MEMORY_DIR):
        symlink_dir = None
        try:
            symlink_dir = tempfile.TemporaryDirectory(prefix="danube-raft-", dir=parent_dir)
            # A full file system still accepts links, but not the small files that RocksDB writes next to them.
            filler_file = Path(symlink_dir.name, _ROCKSDICT_CONFIG)
            filler_file.write_bytes(bytes(_REQUIRED_TEMP_BYTES))
            filler_file.unlink()

            for file in files:
                target = Path(symlink_dir.name, file.name)
                if file.name in truncated_files:
                    target.write_bytes(truncated_files[file.name])
                else:
                    target.symlink_to(file)
        except OSError as error:
            reason = error.strerror or error
            if symlink_dir is not None:
                symlink_dir.cleanup()
        else:
            return symlink_dir
    raise DiskFailed(
        f"cannot create temporary files to open the log read-only: {reason}. Set TMPDIR to a writable directory"
    )


class InspectedLog(LogStore):
    """The log in `path`, opened read-only. Call only methods that read."""

    def __init__(self, path: str | Path, report_progress: Callable[[], None] = lambda: None) -> None:
        super().__init__(_InspectedDatabase(path, lambda _: report_progress()))

    def _cached_chain(self, index: int, data: bytes) -> None:
        """An inspection computes every hash."""


class _CorruptDatabase(_InspectedDatabase):
    """The database in `path`, opened read-only up to the first corrupt record of its write-ahead log."""

    def _open_rocksdb(self, options: rocksdict.Options, column_families: dict[str, rocksdict.Options]) -> Rdict:
        options.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
        return super()._open_rocksdb(options, column_families)


def entries_after(path: Path, position: LogPosition) -> Iterator[tuple[Entry, LogPosition]]:
    """Yield the entries after `position` from the log in `path`, each with its own `LogPosition`.

    `position` may be the last entry of a snapshot, which the log need not contain. Raises Corrupt at the first missing
    or corrupt entry, NewerFormat or DiskFailed.
    """
    database = _CorruptDatabase(path, lambda _: None)
    try:
        database.open()
        with closing(database.scan((position.index + 1).to_bytes(8, "big"))) as records:
            for key, data in records:
                index = int.from_bytes(key)
                check_next_entry(position, index, data)
                entry, _ = entry_format.decode(index, data)
                position = LogPosition(index, entry.term, entry_format.chain_hash(data))
                yield entry, position
    except Exception as error:
        converted_error = database.convert_error(error, "read the log")
        if converted_error is None:
            raise
        raise converted_error from None
    finally:
        database.close()
