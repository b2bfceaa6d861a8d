"""The persistent Raft log: entries, hard state, purge point and snapshot pointer in one key-value database.

There are two column families: `log` (8-byte big-endian index → entry, see `entry_format`) and `meta` (a few small
values, each with a CRC32, and the `chain_cache`). Each call of `write` is one batch and one fsync, and is durable on
return. A crash preserves all of a batch or none of it, and never preserves a batch without the earlier batches.

Invariants: purged ≤ last; the log is purged+1 … last without gaps; terms never decrease; the hard state's term is at
least the last entry's term. `open` reads the whole log, checks these invariants, every CRC and the hash chain, and
rejects the log on any violation. `repair` keeps the prefix before the corruption, for a node that rejoins under a new
ID.

The term starts (`wire/term_starts.py`) of purged entries are stored with the purge point to which they belong. They are
ignored if that index does not match, as in a log stored by a release up to 0.3.0.

After any failure, the store rejects all operations until it is closed and reopened. Until then it is unknown what a
failed write left on disk, and a retried fsync may succeed even though the kernel has dropped the data.

The database is RocksDB (`rocks_database.py`), or an in-memory substitute in the simulator. `recovery.py` checks a log.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple, TypeVar
from zlib import crc32

from rocksdict import WriteBatch

from danube_raft.errors import Corrupt, Fatal, HistoryConflict
from danube_raft.storage import chain_cache, entry_format
from danube_raft.storage.entry_format import CHAIN_BYTES, newer_format_error
from danube_raft.storage.recovery import LogBase, LogPosition, LogSummary, is_hard_state_older, scan_log
from danube_raft.storage.rocks_database import RocksDatabase
from danube_raft.wire import local
from danube_raft.wire.entry import KIND_CONFIGURATION, Entry, HardState, entry_bytes
from danube_raft.wire.term_starts import MAX_TERM_STARTS, TermStart, pack_term_starts, unpack_term_starts

FORMAT = 2
"""Format version of the database as a whole. Each entry also has its own format byte.

Format 1 did not store the `LogBase` of a purged log.
"""

KEY_UPPER_BOUND = b"\xff" * 9
"""Sorts after the key of every entry."""

_FORMAT_KEY = b"format"
_HARD_STATE_KEY = b"hard_state"
_PURGED_KEY = b"purged"
_SNAPSHOT_KEY = b"snapshot"
_LOG_BASE_KEY = b"beginning"
_TERM_STARTS_KEY = b"term_starts"
_POSITION_STRUCT = struct.Struct(f">QQ{CHAIN_BYTES}s")
_META_LAYOUTS = {
    _FORMAT_KEY: struct.Struct(">I"),
    _HARD_STATE_KEY: struct.Struct(">QQ"),
    _LOG_BASE_KEY: struct.Struct(">Q"),
    _TERM_STARTS_KEY: struct.Struct(">Q"),
    _PURGED_KEY: _POSITION_STRUCT,
    _SNAPSHOT_KEY: _POSITION_STRUCT,
}
"""The fixed fields of each metadata value. In `base` and `term_starts`, variable data follows them."""


_MetaT = TypeVar("_MetaT")


class _StoredFormat(NamedTuple):
    version: int
    trailer: bytes = b""
    """Data that a newer format may add."""


class _StoredTermStarts(NamedTuple):
    purged_index: int
    packed_rows: bytes


def _entry_key(index: int) -> bytes:
    return index.to_bytes(8, "big")


class LogStore:
    """A durable log in `database`.

    After the first Fatal error, every method raises it again, until the store is closed and opened again.
    """

    def __init__(self, database: RocksDatabase) -> None:
        self.database = database
        self.failure: Fatal | None = None
        """The first failure."""
        self._purged_position = LogPosition()
        self._last_position = LogPosition()
        self._hard_state = HardState()
        self._term_starts = [TermStart(0, 0)]

    def open(self) -> LogSummary:
        """Open and check the whole log, and return a summary of it. Call this first, and again after `close`."""
        summary, corruption = self.open_intact_prefix()
        if corruption is not None:
            self.failure = corruption
            self.close()
            raise corruption
        return summary

    def open_intact_prefix(self) -> tuple[LogSummary, Corrupt | None]:
        """Open the log and return a summary of its intact prefix, and the first corruption if there is any.

        Raises Corrupt if no part of the log is readable.
        """
        self.failure = None
        try:
            summary, corruption = self._load()
        except Exception:
            self.close()
            raise
        self._purged_position = summary.purged
        self._last_position = summary.last
        self._hard_state = summary.hard_state
        return summary, corruption

    def peek_configuration(self) -> bytes:
        """Open the log and return the payload of its newest configuration; empty if there is none. Then call `close`.

        This is several times as fast as `open`, because it checks no other entry.
        """
        kind = bytes((KIND_CONFIGURATION,))
        with self._convert_errors("read the log"):
            self.database.open()
            purged = self._read_meta(_PURGED_KEY, LogPosition) or LogPosition()
            payload = (self._read_meta(_LOG_BASE_KEY, LogBase) or LogBase()).configuration
            with closing(self.database.scan(_entry_key(purged.index + 1))) as records:
                for key, data in records:
                    if data[entry_format.KIND_SLICE] == kind:
                        with suppress(Corrupt):
                            entry, _ = entry_format.decode(int.from_bytes(key), data)
                            payload = entry.payload
            return payload

    def repair(self, durable_mark_hard_state: HardState) -> LogSummary:
        """Open the log, truncate it at the first corruption, and save its hard state or the mark's if that is newer.

        A completely unreadable log is set aside and replaced with an empty log. Durable on return. This is safe only if
        the node has not voted or acknowledged entries under its current ID.
        """
        try:
            summary, corruption = self.open_intact_prefix()
        except Corrupt:
            self.database.set_aside()
            summary, corruption = self.open_intact_prefix()

        hard_state = summary.hard_state
        if is_hard_state_older(hard_state, durable_mark_hard_state):
            hard_state = durable_mark_hard_state
        if hard_state.term < summary.last.term:
            hard_state = HardState(summary.last.term)

        first_corrupt_index = summary.last.index + 1 if corruption else 0
        self._discard_suffix(first_corrupt_index, hard_state)
        return summary._replace(hard_state=hard_state)

    def _discard_suffix(self, first_index: int, hard_state: HardState) -> None:
        """Delete every key from `first_index` on (0: none), and save `hard_state`."""
        with self._convert_errors("repair the log"):
            batch = self.database.batch()
            if first_index:
                # Deleting millions of entries individually takes seconds, as does every later scan across them.
                batch.delete_range(_entry_key(first_index), KEY_UPPER_BOUND, self.database.log_family)
            self._put_meta(batch, _HARD_STATE_KEY, hard_state)
            self.database.write(batch, synced=True)
            self._hard_state = hard_state

    def write(self, writes: Sequence[local.Write]) -> None:
        """Apply `writes` atomically and in order. Durable on return."""
        with self._convert_errors("write the log"):
            batch = self.database.batch()
            last_position = self._last_position
            hard_state = self._hard_state
            positions: dict[int, LogPosition] = {}
            for write in writes:
                if write.truncate_from:
                    last_position = self._truncate(batch, write.truncate_from, last_position, positions)
                last_position = self._append(batch, write.entries, last_position, positions)
                if write.hard_state is not None:
                    assert write.hard_state.term >= hard_state.term, "the term never decreases"
                    hard_state = write.hard_state
                    self._put_meta(batch, _HARD_STATE_KEY, hard_state)
                assert not write.entries or last_position.term <= hard_state.term

            if len(batch):
                self.database.write(batch, synced=True)
            self._last_position = last_position
            self._hard_state = hard_state

    @property
    def last(self) -> LogPosition:
        """The position of the last entry, or the purge point if the log is empty."""
        return self._last_position

    def position_at(self, index: int) -> LogPosition:
        """The position at `index`, which must lie between the purge point and the last entry, inclusive."""
        with self._convert_errors("read the log"):
            return self._position_at(index)

    def chain_at(self, index: int) -> bytes:
        """Return the hash chain at `index`, or nothing if that lies before the purge point or after the last entry."""
        if not self._purged_position.index <= index <= self._last_position.index:
            return b""
        return self.position_at(index).chain

    @property
    def term_starts(self) -> Sequence[TermStart]:
        """The first entry of each recent term, including purged entries. There is at least one row."""
        return self._term_starts

    def check_snapshot(self, index: int, term: int, chain: bytes) -> bool:
        """Whether the log has the last entry of the leader's snapshot.

        Raises HistoryConflict if it has an entry with that index and term, but with a different chain.
        """
        if not self._purged_position.index <= index <= self._last_position.index:
            return False
        local_position = self.position_at(index)
        if local_position.term == term and local_position.chain != chain:
            raise HistoryConflict.at(index)
        return local_position.term == term

    def read(self, first_index: int, last_index: int, max_bytes: int) -> tuple[Entry, ...]:
        """Read entries from `first_index` to at most `last_index`; at most `max_bytes`, but at least one entry.

        Returns nothing if the log does not hold `first_index`.
        """
        with self._convert_errors("read the log"):
            if first_index <= self._purged_position.index:
                return ()
            entries: list[Entry] = []
            size = 0
            for index in range(first_index, min(last_index, self._last_position.index) + 1):
                entry, _ = entry_format.decode(index, self._read_encoded(index))
                size += entry_bytes(entry)
                if entries and size > max_bytes:
                    break
                entries.append(entry)
            return tuple(entries)

    def purge(self, index: int, base: LogBase) -> None:
        """Delete the log up to and including `index`, and save the `base` of the remaining log.

        Does nothing if `index` is already purged. There is no fsync, so the entries may reappear after a crash.
        """
        with self._convert_errors("purge the log"):
            assert index <= self._last_position.index
            if index > self._purged_position.index:
                position = self._position_at(index)
                batch = self.database.batch()
                self._delete_prefix(batch, index)
                self._put_meta(batch, _PURGED_KEY, position)
                self._put_meta(batch, _LOG_BASE_KEY, (base.stamp_ms,), base.configuration)
                purged_term_starts = self._put_term_starts(batch, position, self._term_starts)
                self.database.write(batch, synced=False)
                self._term_starts = purged_term_starts + [start for start in self._term_starts if start.index > index]
                self._purged_position = position

    def install_snapshot(
        self, index: int, term: int, chain: bytes, base: LogBase, term_starts: Sequence[TermStart] = ()
    ) -> None:
        """Make the log start after a snapshot, and save `base`. Durable on return.

        Entries after the snapshot are kept only if the log contains the snapshot's last entry with the same term.
        Otherwise the leader's `term_starts` replace those of this log. Raises the error of `check_snapshot`.
        """
        with self._convert_errors("install a snapshot into the log"):
            assert index >= self._purged_position.index
            assert len(chain) == CHAIN_BYTES
            position = LogPosition(index, term, chain)
            keeps_suffix = self.check_snapshot(index, term, chain)

            batch = self.database.batch()
            self._delete_prefix(batch, index if keeps_suffix else self._last_position.index)
            for key in (_PURGED_KEY, _SNAPSHOT_KEY):
                self._put_meta(batch, key, position)
            self._put_meta(batch, _LOG_BASE_KEY, (base.stamp_ms,), base.configuration)
            new_term_starts = self._term_starts if keeps_suffix else term_starts
            purged_term_starts = self._put_term_starts(batch, position, new_term_starts)
            self.database.write(batch, synced=True)

            suffix_term_starts = [start for start in new_term_starts if keeps_suffix and start.index > index]
            self._term_starts = purged_term_starts + suffix_term_starts
            self._purged_position = position
            if not keeps_suffix:
                self._last_position = position

    def resume_reads(self) -> None:
        """Serve the entries that were durable before a failure. The caller must never write again."""
        self.failure = None

    def close(self) -> None:
        """Close the log. Idempotent, and safe to call at any time."""
        with self._convert_errors("close the log") if self.failure is None else suppress(Exception):
            self.database.close()

    @contextmanager
    def _convert_errors(self, operation: str) -> Iterator[None]:
        """Convert database errors to `Fatal` errors, and reject all operations after the first failure."""
        if self.failure is not None:
            raise type(self.failure)(f"cannot {operation} after an earlier failure ({self.failure.message})")
        try:
            yield
        except Fatal as error:
            self.failure = error
            raise
        except Exception as error:
            self.failure = self.database.convert_error(error, operation)
            if self.failure is None:
                raise
            raise self.failure from None

    def _load(self) -> tuple[LogSummary, Corrupt | None]:
        with self._convert_errors("open the log"):
            self.database.open()
            stored_format = self._read_meta(_FORMAT_KEY, _StoredFormat)
            if stored_format and stored_format.version > FORMAT:
                raise newer_format_error(f"the log in {self.database.path}", stored_format.version, FORMAT)

            hard_state = self._read_meta(_HARD_STATE_KEY, HardState) or HardState()
            purged = self._read_meta(_PURGED_KEY, LogPosition) or LogPosition()
            snapshot = self._read_meta(_SNAPSHOT_KEY, LogPosition) or LogPosition()
            log_base = self._read_meta(_LOG_BASE_KEY, LogBase) or LogBase()
            with closing(self.database.scan(_entry_key(purged.index + 1))) as records:
                stored_entries = ((int.from_bytes(key, "big"), data) for key, data in records)
                summary, corruption = scan_log(
                    hard_state, purged, snapshot, log_base, stored_entries, self._cached_chain
                )
            self._term_starts = [*self._purged_term_starts(purged), *summary.term_starts]

            if not stored_format and (summary.last.index or hard_state != HardState()):
                raise Corrupt(f"the log in {self.database.path} is corrupt: it has entries but no format number")
            if stored_format != _StoredFormat(FORMAT):
                batch = self.database.batch()
                self._put_meta(batch, _FORMAT_KEY, (FORMAT,))
                self.database.write(batch, synced=True)
            return summary, corruption

    def _purged_term_starts(self, purged: LogPosition) -> list[TermStart]:
        stored_starts = self._read_meta(_TERM_STARTS_KEY, _StoredTermStarts)
        if stored_starts and stored_starts.purged_index == purged.index:
            return unpack_term_starts(stored_starts.packed_rows)
        return [TermStart(purged.index, purged.term)]

    def _put_term_starts(
        self, batch: WriteBatch, purged: LogPosition, term_starts: Sequence[TermStart]
    ) -> list[TermStart]:
        """Store and return the rows of `term_starts` up to the new purge point."""
        retained_starts = [start for start in term_starts if start.index <= purged.index][-MAX_TERM_STARTS:]
        if not retained_starts or retained_starts[-1].term != purged.term:
            retained_starts = [TermStart(purged.index, purged.term)]
        self._put_meta(batch, _TERM_STARTS_KEY, (purged.index,), pack_term_starts(retained_starts))
        return retained_starts

    def _cached_chain(self, index: int, data: bytes) -> bytes | None:
        if len(data) < chain_cache.MIN_CACHED_ENTRY_BYTES:
            return None
        return chain_cache.decode(data, self.database.get_meta(chain_cache.key(index)))

    def _truncate(
        self, batch: WriteBatch, first_index: int, last_position: LogPosition, positions: dict[int, LogPosition]
    ) -> LogPosition:
        """Delete the entries from `first_index` on, and return the position before them.

        It uses single deletes instead of a range tombstone, because the appends that follow overwrite most of these
        keys.
        """
        assert self._purged_position.index < first_index <= last_position.index + 1
        for index in range(first_index, last_position.index + 1):
            batch.delete(_entry_key(index), self.database.log_family)
        while self._term_starts[-1].index >= first_index:
            self._term_starts.pop()
        if first_index == last_position.index + 1:
            return last_position
        return positions.get(first_index - 1) or self._position_at(first_index - 1)

    def _append(
        self, batch: WriteBatch, entries: Sequence[Entry], last_position: LogPosition, positions: dict[int, LogPosition]
    ) -> LogPosition:
        for entry in entries:
            assert entry.index == last_position.index + 1, "the log has no gaps"
            assert entry.term >= last_position.term, "terms never decrease"
            data = entry_format.encode(entry, last_position.chain)
            last_position = LogPosition(entry.index, entry.term, entry_format.chain_hash(data))
            positions[entry.index] = last_position
            if entry.term != self._term_starts[-1].term:
                self._term_starts.append(TermStart(*last_position))

            if len(data) >= chain_cache.MIN_CACHED_ENTRY_BYTES:
                chain_cache_value = chain_cache.encode(data, last_position.chain)
                batch.put(chain_cache.key(entry.index), chain_cache_value, self.database.meta_family)
            # The entry comes last, because a batch that grows after a large entry copies it.
            batch.put(_entry_key(entry.index), data, self.database.log_family)
        return last_position

    def _delete_prefix(self, batch: WriteBatch, index: int) -> None:
        if index > self._purged_position.index:
            batch.delete_range(
                _entry_key(self._purged_position.index + 1), _entry_key(index + 1), self.database.log_family
            )
            # From 0, because a truncation or an older version may have left values behind.
            batch.delete_range(chain_cache.key(0), chain_cache.key(index + 1), self.database.meta_family)

    def _put_meta(self, batch: WriteBatch, key: bytes, fields: Iterable[Any], trailer: bytes = b"") -> None:
        data = _META_LAYOUTS[key].pack(*fields) + trailer
        batch.put(key, data + crc32(data).to_bytes(4), self.database.meta_family)

    def _read_meta(self, key: bytes, value_type: Callable[..., _MetaT]) -> _MetaT | None:
        """Build a `value_type` from the fields and any trailing bytes of a metadata value. None if it is absent."""
        value = self.database.get_meta(key)
        if value is None:
            return None
        data = value[:-4]
        size = _META_LAYOUTS[key].size
        if crc32(data).to_bytes(4) != value[-4:] or len(data) < size:
            raise Corrupt(f"the {key.decode()} record in the log database is corrupt")
        fields = _META_LAYOUTS[key].unpack_from(data)
        return value_type(*fields, data[size:]) if len(data) > size else value_type(*fields)

    def _position_at(self, index: int) -> LogPosition:
        if index == self._purged_position.index:
            return self._purged_position
        if index == self._last_position.index:
            return self._last_position
        data = self._read_encoded(index)
        return LogPosition(index, entry_format.verify(index, data).term, entry_format.chain_hash(data))

    def _read_encoded(self, index: int) -> bytes:
        data = self.database.get(_entry_key(index))
        if data is None:
            raise Corrupt(f"log entry {index} is missing")
        return data


class RocksLogStore(LogStore):
    """The log in RocksDB, in the directory `path` (`<data_dir>/log`). See `RocksDatabase` for `report_progress`.

    `is_disk_full` skips the maintenance that needs disk space.
    """

    def __init__(
        self, path: str | Path, report_progress: Callable[[str], None] = lambda _: None, *, is_disk_full: bool = False
    ) -> None:
        super().__init__(RocksDatabase(path, report_progress))
        self._is_disk_full = is_disk_full
        self._compacted_index = 0

    def _load(self) -> tuple[LogSummary, Corrupt | None]:
        summary, corruption = super()._load()
        if corruption is None and not self._is_disk_full:
            with self._convert_errors("merge the files of the log"):
                self.database.merge_small_files()
        return summary, corruption

    def compact(self) -> None:
        """Free the disk space of the purged entries now. Otherwise RocksDB frees it only after further writes."""
        if self._purged_position.index > self._compacted_index:
            self._compacted_index = self._purged_position.index
            with self._convert_errors("compact the log"):
                self.database.compact_log(_entry_key(self._compacted_index))
