"""The log on disk: entries, hard state, purge point and snapshot pointer in one key-value database.

There are two families of keys: `log` (8-byte big-endian index → entry, see `entry_format`) and `meta` (a few small
values, each with a CRC32, and the `chain_cache`). `write` returns when everything in the call is durable. It is one batch and one sync.
So a crash leaves all or nothing of a batch, and never a later batch without the earlier ones.

Invariants: purged ≤ last; the log is purged+1 … last without a gap; terms never fall; the hard state's term is at
least the last entry's. `open` reads the whole log and checks these invariants, every CRC and the chain. If one is
violated, it refuses the log. `repair` keeps the part before the damage, for a node that begins anew under another id.

After any failure the store refuses everything until it is closed and opened again. What a failed write has left on
disk is unknown until then. A repeated fsync may succeed although the system has dropped the data.

The database is RocksDB (`rocks_database.py`), or in the simulator one in memory. `recovery.py` checks a log.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from zlib import crc32

from rocksdict import WriteBatch

from danube_raft.errors import Corrupt, Fatal
from danube_raft.storage import chain_cache, entry_format
from danube_raft.storage.entry_format import CHAIN_BYTES, newer_format
from danube_raft.storage.recovery import Beginning, Point, Recovery, is_older, recover
from danube_raft.storage.rocks_database import RocksDatabase
from danube_raft.wire import local
from danube_raft.wire.entry import Entry, HardState, entry_bytes

FORMAT = 2
"""Layout of the database as a whole; each entry has its own format byte.

Format 1 did not store the beginning of a purged log.
"""

BEYOND_ALL = b"\xff" * 9
"""Above the key of any entry."""

_FORMAT_KEY, _HARD_STATE_KEY, _PURGED_KEY, _SNAPSHOT_KEY = b"format", b"hard_state", b"purged", b"snapshot"
_BEGINNING_KEY = b"beginning"
_POINT = struct.Struct(f">QQ{CHAIN_BYTES}s")
_META = {
    _FORMAT_KEY: struct.Struct(">I"),
    _HARD_STATE_KEY: struct.Struct(">QQ"),
    _BEGINNING_KEY: struct.Struct(">Q"),
}
_META |= {_PURGED_KEY: _POINT, _SNAPSHOT_KEY: _POINT}
"""The fixed fields of each small value. Those of the beginning are followed by its configuration."""


def _key(index: int) -> bytes:
    return index.to_bytes(8, "big")


class LogStore:
    """A durable log in `database`.

    After the first Fatal error, every method raises it again, until the store is closed and opened again.
    """

    def __init__(self, database: RocksDatabase) -> None:
        self.database = database
        self.failed: Fatal | None = None
        """The first failure."""
        self._purged = self._last = Point()
        self._hard_state = HardState()

    def open(self) -> Recovery:
        """Open the log, check all of it and return what it holds. Call it before anything else, and after `close`."""
        recovery, damage = self.examine()
        if damage is not None:
            self.failed = damage
            self.close()
            raise damage
        return recovery

    def examine(self) -> tuple[Recovery, Corrupt | None]:
        """Open the log as far as it is intact. Returns that part, and the first damage.

        Raises Corrupt if nothing of it can be read.
        """
        self.failed = None
        try:
            recovery, damage = self._load()
        except Exception:
            self.close()
            raise
        self._purged, self._last, self._hard_state = recovery.purged, recovery.last, recovery.hard_state
        return recovery, damage

    def repair(self, mark: HardState) -> Recovery:
        """Open the log, delete everything from the first damage on, and save the newer hard state of log and `mark`.

        A log of which nothing can be read is set aside, and an empty one takes its place. Durable on return. Only for a
        node whose id has made no promise yet.
        """
        try:
            found, damage = self.examine()
        except Corrupt:
            self.database.set_aside()
            found, damage = self.examine()
        hard_state = mark if is_older(found.hard_state, mark) else found.hard_state
        if hard_state.term < found.last.term:
            hard_state = HardState(found.last.term)
        self._cut(found.last.index + 1 if damage else 0, hard_state)
        return found._replace(hard_state=hard_state)

    def _cut(self, first: int, hard_state: HardState) -> None:
        """Delete every key from `first` on (0: none), and save `hard_state`."""
        with self._guarded("repair the log"):
            batch = self.database.batch()
            if first:
                # To delete millions of entries one by one takes seconds, and so does each later scan across them.
                batch.delete_range(_key(first), BEYOND_ALL, self.database.log_family)
            self._put_meta(batch, _HARD_STATE_KEY, hard_state)
            self.database.write(batch, synced=True)
            self._hard_state = hard_state

    def write(self, writes: Sequence[local.Write]) -> None:
        """Do `writes` in order, all or nothing; durable on return."""
        with self._guarded("write the log"):
            batch = self.database.batch()
            last, hard_state = self._last, self._hard_state
            staged: dict[int, Point] = {}
            for write in writes:
                if write.truncate_from:
                    last = self._truncate(batch, write.truncate_from, last, staged)
                last = self._append(batch, write.entries, last, staged)
                if write.hard_state is not None:
                    assert write.hard_state.term >= hard_state.term, "the term only grows"
                    hard_state = write.hard_state
                    self._put_meta(batch, _HARD_STATE_KEY, hard_state)
                assert not write.entries or last.term <= hard_state.term
            if len(batch):
                self.database.write(batch, synced=True)
            self._last, self._hard_state = last, hard_state

    @property
    def last(self) -> Point:
        """The last entry's place; the purge point if the log is empty."""
        return self._last

    def point(self, index: int) -> Point:
        """The place `index`, from the purge point to the last entry."""
        with self._guarded("read the log"):
            return self._point(index)

    def read(self, first: int, last: int, max_bytes: int) -> tuple[Entry, ...]:
        """Read entries from `first` to at most `last`; at most `max_bytes`, but at least one entry.

        Returns nothing if the log does not hold `first`.
        """
        with self._guarded("read the log"):
            if first <= self._purged.index:
                return ()
            entries: list[Entry] = []
            size = 0
            for index in range(first, min(last, self._last.index) + 1):
                entry, _ = entry_format.decode(index, self._stored(index))
                size += entry_bytes(entry)
                if entries and size > max_bytes:
                    break
                entries.append(entry)
            return tuple(entries)

    def purge(self, index: int, beginning: Beginning) -> None:
        """Delete the log up to and including `index`, and save the `beginning` of the rest.

        Does nothing if that is purged already. This is not synced: after a crash the entries may be there again.
        """
        with self._guarded("purge the log"):
            assert index <= self._last.index
            if index > self._purged.index:
                point = self._point(index)
                batch = self.database.batch()
                self._forget(batch, index)
                self._put_meta(batch, _PURGED_KEY, point)
                self._put_meta(batch, _BEGINNING_KEY, beginning[:1], beginning.configuration)
                self.database.write(batch, synced=False)
                self._purged = point

    def install_point(self, index: int, term: int, chain: bytes, beginning: Beginning) -> None:
        """Begin the log after a snapshot, with `beginning`; durable on return.

        Entries after the snapshot stay only if the log holds the snapshot's last entry, with the same term. Raises
        Corrupt if that entry has another chain.
        """
        with self._guarded("install a snapshot into the log"):
            assert index >= self._purged.index
            assert len(chain) == CHAIN_BYTES
            point = Point(index, term, chain)
            mine = self._point(index) if index <= self._last.index else None
            keeps = mine is not None and mine.term == term
            if keeps and mine != point:
                raise Corrupt(
                    f"log entry {index} has the same term as in the leader's snapshot, but another chain"
                )
            batch = self.database.batch()
            self._forget(batch, index if keeps else self._last.index)
            for key in (_PURGED_KEY, _SNAPSHOT_KEY):
                self._put_meta(batch, key, point)
            self._put_meta(batch, _BEGINNING_KEY, beginning[:1], beginning.configuration)
            self.database.write(batch, synced=True)
            self._purged = point
            if not keeps:
                self._last = point

    def close(self) -> None:
        """Close the log. May be called at any time, and again."""
        with self._guarded("close the log") if self.failed is None else suppress(Exception):
            self.database.close()

    @contextmanager
    def _guarded(self, doing: str) -> Iterator[None]:
        """Turn the database's errors into ours, and refuse everything after the first failure."""
        if self.failed is not None:
            raise type(self.failed)(f"cannot {doing}: the log failed before ({self.failed.message})")
        try:
            yield
        except Fatal as error:
            self.failed = error
            raise
        except Exception as error:
            self.failed = self.database.explain(error, doing)
            if self.failed is None:
                raise
            raise self.failed from None

    def _load(self) -> tuple[Recovery, Corrupt | None]:
        with self._guarded("open the log"):
            self.database.open()
            version = self._meta(_FORMAT_KEY)
            if version and version[0] > FORMAT:
                raise newer_format(f"the log in {self.database.path}", version[0], FORMAT)
            hard_state = HardState(*self._meta(_HARD_STATE_KEY))
            purged, snapshot = Point(*self._meta(_PURGED_KEY)), Point(*self._meta(_SNAPSHOT_KEY))
            beginning = Beginning(*self._meta(_BEGINNING_KEY))
            with closing(self.database.scan(_key(purged.index + 1))) as found:
                stored = ((int.from_bytes(key, "big"), data) for key, data in found)
                recovery, damage = recover(
                    hard_state, purged, snapshot, beginning, stored, self._cached_chain
                )
            if not version and (recovery.last.index or hard_state != HardState()):
                raise Corrupt(
                    f"the log in {self.database.path} is damaged: it has entries but no format number"
                )
            if version != (FORMAT,):
                batch = self.database.batch()
                self._put_meta(batch, _FORMAT_KEY, (FORMAT,))
                self.database.write(batch, synced=True)
            return recovery, damage

    def _cached_chain(self, index: int, data: bytes) -> bytes | None:
        if len(data) < chain_cache.MIN_ENTRY_BYTES:
            return None
        return chain_cache.decode(data, self.database.get_meta(chain_cache.key(index)))

    def _truncate(self, batch: WriteBatch, first: int, last: Point, staged: dict[int, Point]) -> Point:
        """Delete the entries from `first` on, and return the point before them.

        It uses single deletes instead of a range tombstone, because the appends that follow overwrite most of these
        keys.
        """
        assert self._purged.index < first <= last.index + 1
        for index in range(first, last.index + 1):
            batch.delete(_key(index), self.database.log_family)
        if first == last.index + 1:
            return last
        return staged.get(first - 1) or self._point(first - 1)

    def _append(
        self, batch: WriteBatch, entries: Sequence[Entry], last: Point, staged: dict[int, Point]
    ) -> Point:
        for entry in entries:
            assert entry.index == last.index + 1, "the log has no gaps"
            assert entry.term >= last.term, "terms never fall"
            data = entry_format.encode(entry, last.chain)
            batch.put(_key(entry.index), data, self.database.log_family)
            last = staged[entry.index] = Point(entry.index, entry.term, entry_format.chain_of(data))
            if len(data) >= chain_cache.MIN_ENTRY_BYTES:
                cached = chain_cache.encode(data, last.chain)
                batch.put(chain_cache.key(entry.index), cached, self.database.meta_family)
        return last

    def _forget(self, batch: WriteBatch, index: int) -> None:
        if index > self._purged.index:
            batch.delete_range(_key(self._purged.index + 1), _key(index + 1), self.database.log_family)
            # From 0, because a truncation or an older version may have left values behind.
            batch.delete_range(chain_cache.key(0), chain_cache.key(index + 1), self.database.meta_family)

    def _put_meta(self, batch: WriteBatch, key: bytes, fields: Iterable[Any], rest: bytes = b"") -> None:
        data = _META[key].pack(*fields) + rest
        batch.put(key, data + crc32(data).to_bytes(4), self.database.meta_family)

    def _meta(self, key: bytes) -> tuple[Any, ...]:
        """Read a small value: its fields, and the bytes after them if there are any. Empty if it was never written."""
        value = self.database.get_meta(key)
        if value is None:
            return ()
        data, size = value[:-4], _META[key].size
        if crc32(data).to_bytes(4) != value[-4:] or len(data) < size:
            raise Corrupt(f"the {key.decode()} in the log database is damaged")
        fields = _META[key].unpack_from(data)
        return (*fields, data[size:]) if len(data) > size else fields

    def _point(self, index: int) -> Point:
        if index == self._purged.index:
            return self._purged
        if index == self._last.index:
            return self._last
        data = self._stored(index)
        return Point(index, entry_format.verify(index, data)[0], entry_format.chain_of(data))

    def _stored(self, index: int) -> bytes:
        data = self.database.get(_key(index))
        if data is None:
            raise Corrupt(f"log entry {index} is missing")
        return data


class RocksLogStore(LogStore):
    """The log in RocksDB, in the directory `path` (`<data_dir>/log`). See `RocksDatabase` for `report`."""

    def __init__(self, path: str | Path, report: Callable[[str], None] = lambda _: None) -> None:
        super().__init__(RocksDatabase(path, report))
