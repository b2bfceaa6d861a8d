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
from danube_raft.storage.files import exists, guarded
from danube_raft.storage.log_store import LogStore
from danube_raft.storage.recovery import Point, check_next
from danube_raft.storage.rocks_database import RocksDatabase
from danube_raft.wire.entry import Entry

_REWRITTEN = "rocksdict-config.json"
"""The file that rocksdict rewrites on every open. It is not linked, so a new file is written next to the links."""
_WRITTEN_BYTES = 64 << 10
"""Disk space that opening the database needs in addition to the links, rounded up."""
_MEMORY = "/dev/shm"  # noqa: S108 -- the directory that is created there has a random name, and is private


class InspectedDir(DataDir):
    """A data directory that is opened read-only."""

    def acquire_to_read(self) -> None:
        """Lock the directory.

        Raises ConfigInvalid if no node was ever started on it, DataDirInUse, Corrupt or DiskFailed.
        """
        with self._disk("open it"):
            names = {file.name for file in self.path.iterdir()}
            if not names & {"format.json", "identity.json", "log"}:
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
            raise self._damaged("format.json", "is missing")
        self._check_format()

    def _write(self, name: str, fields: dict[str, Any]) -> None:
        raise AssertionError(f"an inspection never writes: {name}, {fields}")


class _InspectedDatabase(RocksDatabase):
    """The database in `path`, opened read-only."""

    def __init__(self, path: str | Path, report: Callable[[str], None]) -> None:
        super().__init__(path, report)
        self._links: tempfile.TemporaryDirectory[str] | None = None
        self._cuts: dict[str, int] = {}

    def close(self) -> None:
        """Close the database and delete the links to its files."""
        super().close()
        links, self._links = self._links, None
        if links is not None:
            links.cleanup()

    def _cut(self, name: str, at: int) -> None:
        """Record where to truncate a torn file. `_connect` uses a truncated copy and leaves the original unchanged."""
        self._cuts[name] = at

    def _connect(self, options: rocksdict.Options, families: dict[str, rocksdict.Options]) -> Rdict:
        with guarded(self.path, "read"):
            files = [file for file in self.path.iterdir() if file.name != _REWRITTEN]
            cut = {name: (self.path / name).read_bytes()[:at] for name, at in self._cuts.items()}
        self._links = _link(files, cut)
        return Rdict(self._links.name, options, families, AccessType.read_only(False))

    def explain(self, error: Exception, doing: str) -> Fatal | None:
        """Convert an error, replacing the paths of the links with the real paths."""
        found = super().explain(error, doing)
        if found is not None and self._links is not None:
            found = type(found)(found.message.replace(self._links.name, str(self.path)), found.details)
        return found

    def write(self, batch: WriteBatch, *, synced: bool) -> None:
        """Do nothing. `LogStore.open` writes the format number to an empty log, but an inspection must not."""


def _link(files: list[Path], cut: dict[str, bytes]) -> tempfile.TemporaryDirectory[str]:
    """Create a temporary directory with links to `files`, or with the content in `cut`. Raises DiskFailed.

    Falls back to shared memory, because the usual temporary directories are often read-only in a container.
    """
    for place in (None, _MEMORY):
        links = None
        try:
            links = tempfile.TemporaryDirectory(prefix="danube-raft-", dir=place)
            # A full file system still accepts links, but not the small files that RocksDB writes next to them.
            probe = Path(links.name, _REWRITTEN)
            probe.write_bytes(bytes(_WRITTEN_BYTES))
            probe.unlink()
            for file in files:
                target = Path(links.name, file.name)
                if file.name in cut:
                    target.write_bytes(cut[file.name])
                else:
                    target.symlink_to(file)
        except OSError as error:
            reason = error.strerror or error
            if links is not None:
                links.cleanup()
        else:
            return links
    raise DiskFailed(
        f"cannot create temporary files to open the log read-only: {reason}. Set TMPDIR to a writable directory"
    )


class InspectedLog(LogStore):
    """The log in `path`, opened read-only. Call only methods that read."""

    def __init__(self, path: str | Path, report: Callable[[], None] = lambda: None) -> None:
        super().__init__(_InspectedDatabase(path, lambda _: report()))

    def _cached_chain(self, index: int, data: bytes) -> None:
        """An inspection computes every hash."""


class _DamagedDatabase(_InspectedDatabase):
    """The database in `path`, opened read-only up to the first corrupt record of its write-ahead log."""

    def _connect(self, options: rocksdict.Options, families: dict[str, rocksdict.Options]) -> Rdict:
        options.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
        return super()._connect(options, families)


def entries_after(path: Path, point: Point) -> Iterator[tuple[Entry, Point]]:
    """Yield the entries after `point` from the log in `path`, each with its own `Point`.

    `point` may be the last entry of a snapshot, which the log need not contain. Raises Corrupt at the first missing or
    corrupt entry, NewerFormat or DiskFailed.
    """
    database = _DamagedDatabase(path, lambda _: None)
    try:
        database.open()
        with closing(database.scan((point.index + 1).to_bytes(8, "big"))) as found:
            for key, data in found:
                index = int.from_bytes(key)
                check_next(point, index, data)
                entry, _ = entry_format.decode(index, data)
                point = Point(index, entry.term, entry_format.chain_of(data))
                yield entry, point
    except Exception as error:
        explained = database.explain(error, "read the log")
        if explained is None:
            raise
        raise explained from None
    finally:
        database.close()
