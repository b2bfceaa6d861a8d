"""The versions in a native snapshot, in the order that etcd's format needs, without a Python object per version.

A snapshot lists the current records by key, and etcd lists all versions by revision. The index therefore keeps the
location of each version, sorted by revision, and reads the version from the snapshot when it is needed. A row is

    (mod_revision, offset, length, CRC32, size in etcd's format, is a tombstone)

The versions up to the compaction revision come first. The events follow in their own order. An event that is a current
record has only its key in the snapshot, and takes its row from the sorted rows above the compaction revision.

The results equal those of a `History` that is restored from the same snapshot.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain, count, groupby
from operator import itemgetter
from typing import Any, Final

from danube_raft.etcd.files.packed_rows import PackedRows, RowSorter
from danube_raft.etcd.files.revisions import encode_version, encoded_version_bytes
from danube_raft.kv.history import History
from danube_raft.kv.record import Record, tombstone
from danube_raft.kv.snapshot_reader import Location, SnapshotReader
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.codec import WireArray
from danube_raft.wire.records import CREATE_REVISION, CREATED_AT_MS, KEY, MOD_REVISION, VALUE, VERSION

_KEY_DIGEST_BYTES: Final = 12
"""Versions are grouped by a digest of their key, because a key can be long."""
_CURRENT: Final = -1
"""The position of a current record among the superseded versions."""


class VersionIndex:
    """Add the blocks of the first three sections in their order, then call `finish`."""

    def __init__(self, snapshot: SnapshotReader) -> None:
        self._snapshot = snapshot
        self._compaction_revision = snapshot.header.compaction_revision
        self._rows = PackedRows()
        self._unsorted_rows = RowSorter()

        self._recent_revisions: Iterator[tuple[int, Iterator[WireArray]]] | None = None
        """The rows of the current records that no event has taken yet, by revision. None until the rows are sorted."""
        self._rows_by_key: dict[Any, WireArray] = {}
        """The remaining rows of a revision that wrote several current records."""
        self._oldest_event_revision = 0
        self._chains = RowSorter()
        """(key digest, mod_revision, position, version, create_revision, created_at_ms)"""
        self._positions = count()
        self._create_revisions = _RevisionSet()
        self.created_ms = PackedRows()
        """(create revision, time), once for each revision: first those of the current records, then chain by chain."""

    def add_current_records(self, records: WireArray, locations: Iterable[Location]) -> None:
        self._unsorted_rows.extend(map(_index_row, records, locations))
        self._add_creation_times(map(itemgetter(CREATE_REVISION, CREATED_AT_MS), records))
        self._chains.extend(
            _chain_row(record, _CURRENT)
            for record in records
            if record[VERSION] != 1 and record[MOD_REVISION] > self._compaction_revision
        )

    def add_past_versions(self, versions: WireArray, locations: Iterable[Location]) -> None:
        self._unsorted_rows.extend(map(_index_row, versions, locations))
        self._chains.extend(map(_chain_row, versions, self._positions))

    def add_events(self, items: WireArray, locations: Iterable[Location]) -> None:
        rows = []
        chain_rows = []
        for item, location in zip(items, locations, strict=True):
            if type(item) is tuple:
                event = _decode_version(item)
                rows.append(_index_row(event, location))
                chain_rows.append(_chain_row(event, next(self._positions)))
            else:
                rows.append(self._take_current_row(item))

        self._sort_rows()
        self._rows.extend(rows)
        self._chains.extend(chain_rows)
        self._oldest_event_revision = self._oldest_event_revision or rows[0][0]

    def finish(self, recorded_gap_revision: int) -> History:
        """Complete the index. Returns a history that has no keys, but the revisions of the snapshot's history."""
        has_remaining_rows = bool(self._rows_by_key) or any(self._sort_rows())
        assert not has_remaining_rows, "a current record above the compaction revision has no event"

        history = History()
        history.revision = self._snapshot.header.revision
        history.compaction_revision = self._compaction_revision
        history.gap_revision = max(recorded_gap_revision, self._walk_chains())
        history.events = [tombstone("", self._oldest_event_revision)] if self._oldest_event_revision else []
        return history

    def read_versions(self) -> Iterator[tuple[int, bool, bytes]]:
        """(revision, is a tombstone, encoded version) of all versions, in revision order."""
        read_item = self._snapshot.read_item
        for revision, offset, length, crc, encoded_bytes, is_tombstone in self._rows:
            item = read_item((offset, length, crc))
            data = encode_version(_decode_version(item) if is_tombstone else item)
            assert len(data) == encoded_bytes
            yield revision, is_tombstone, data

    def placeholders(self) -> Iterator[tuple[int, bool, bytes]]:
        """Like `read_versions`, but with zeros for each version, so that the snapshot is not read."""
        for revision, _, _, _, encoded_bytes, is_tombstone in self._rows:
            yield revision, is_tombstone, bytes(encoded_bytes)

    def _sort_rows(self) -> Iterator[tuple[int, Iterator[WireArray]]]:
        """On the first call, index the versions up to the compaction revision. Returns `_recent_revisions`."""
        if self._recent_revisions is None:
            rows = self._unsorted_rows.drain()
            first_recent_row = []

            def compacted_rows() -> Iterator[WireArray]:
                for row in rows:
                    if row[0] > self._compaction_revision:
                        first_recent_row.append(row)
                        return
                    yield row

            self._rows.extend(compacted_rows())
            self._recent_revisions = groupby(chain(first_recent_row, rows), itemgetter(0))
        return self._recent_revisions

    def _take_current_row(self, key: Any) -> WireArray:
        if not self._rows_by_key:
            _, revision_rows = next(self._sort_rows())
            rows = list(revision_rows)
            if len(rows) == 1:
                return rows[0]
            self._rows_by_key = {self._snapshot.read_item(row[1:4])[KEY]: row for row in rows}
        return self._rows_by_key.pop(key)

    def _add_creation_times(self, rows: Iterable[WireArray]) -> None:
        add_revision = self._create_revisions.add
        self.created_ms.extend(row for row in rows if add_revision(row[0]))

    def _walk_chains(self) -> int:
        """Add the creation times of deleted keys. Returns the revision of the last event that lacks its predecessor."""
        gap_revision = 0
        creation_times = RowSorter()
        for _, rows in groupby(self._chains.drain(), itemgetter(0)):
            chain_position = None
            previous_create_revision = None
            for _, revision, position, version, create_revision, created_ms in rows:
                # The create revision of a tombstone is 0.
                if version != 1 and not previous_create_revision and revision > self._compaction_revision:
                    gap_revision = max(gap_revision, revision)
                if chain_position is None:
                    chain_position = position
                if create_revision != previous_create_revision and create_revision not in self._create_revisions:
                    creation_times.extend([(chain_position, position, create_revision, created_ms)])
                previous_create_revision = create_revision
        self._add_creation_times(row[2:] for row in creation_times.drain())
        return gap_revision


def _decode_version(item: Any) -> Record:
    event: Record = tombstone(*item) if len(item) == 2 else item
    return event


def _index_row(record: Record, location: Location) -> WireArray:
    offset, length, crc = location
    return record[MOD_REVISION], offset, length, crc, encoded_version_bytes(record), record[VALUE] is None


def _chain_row(record: Record, position: int) -> WireArray:
    key, _, create_revision, revision, version, _, created_ms = record
    key_digest = blake2b(key_bytes(key), digest_size=_KEY_DIGEST_BYTES).digest()
    return key_digest, revision, position, version, create_revision, created_ms


class _RevisionSet:
    """A set that takes two bytes per revision: a sorted array of the low 14 bits for each value of the other bits."""

    def __init__(self) -> None:
        self._arrays: defaultdict[int, array[int]] = defaultdict(lambda: array("H"))

    def __contains__(self, revision: int) -> bool:
        members = self._arrays[revision >> 14]
        low_bits = revision & 0x3FFF
        index = bisect_left(members, low_bits)
        return index < len(members) and members[index] == low_bits

    def add(self, revision: int) -> bool:
        """Add a revision, and return whether it is new."""
        members = self._arrays[revision >> 14]
        low_bits = revision & 0x3FFF
        index = bisect_left(members, low_bits)
        if index < len(members) and members[index] == low_bits:
            return False
        members.insert(index, low_bits)
        return True
