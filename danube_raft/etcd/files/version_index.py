"""The versions in a native snapshot, in the order that etcd's format needs, without a Python object per version.

A snapshot lists the current records by key, and etcd lists all versions by revision. The index therefore keeps the
location of each version, sorted by revision, and reads the version from the snapshot when it is needed. A row is

    (mod_revision, offset, length, CRC32, is a tombstone, size in etcd's format)

The versions up to the compaction revision come first. The events follow in their own order. An event that is a current
record has only its key in the snapshot, and takes its row from the sorted rows above the compaction revision. The rows
of one revision are sorted by location, and therefore by key, so the keys of its events suffice to put them in order.

The results equal those of a `History` that is restored from the same snapshot.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import chain, count, groupby, islice
from operator import itemgetter
from typing import Any, Final

from danube_raft.etcd.files.bolt_writer import ItemSize
from danube_raft.etcd.files.buckets import REVISION_STRUCT, TOMBSTONE_SUFFIX
from danube_raft.etcd.files.packed_rows import PackedRows, RowSorter
from danube_raft.etcd.files.revisions import measure_versions
from danube_raft.kv.history import History
from danube_raft.kv.record import Record, tombstone
from danube_raft.kv.snapshot_reader import Location, SnapshotReader
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.codec import WireArray
from danube_raft.wire.records import CREATE_REVISION, CREATED_AT_MS, MOD_REVISION, VALUE, VERSION

_KEY_DIGEST_BYTES: Final = 12
"""Versions are grouped by a digest of their key, because a key can be long."""
_CURRENT: Final = -1
"""The position of a current record among the superseded versions."""
_KEY_BYTES: Final = REVISION_STRUCT.size, REVISION_STRUCT.size + len(TOMBSTONE_SUFFIX)
"""The length of a version's key in etcd's format, by whether it is a tombstone."""


class VersionIndex:
    """Add the blocks of the first three sections in their order, then call `finish`."""

    def __init__(self, snapshot: SnapshotReader) -> None:
        self._snapshot = snapshot
        self._compaction_revision = snapshot.header.compaction_revision
        self._unsorted_rows = RowSorter()
        self._rows = PackedRows()
        """The versions up to the compaction revision, then the events that are current records."""
        self._row_count = 0
        """The length of `_rows` once all of `_event_keys` have their rows."""
        self._past_events = PackedRows()
        """The other events. The number of `_rows` that precede an event is appended to its row."""

        self._recent_rows: Iterator[WireArray] | None = None
        """The rows of the current records that no event has taken yet, by revision. None until the rows are sorted."""
        self._event_keys: list[bytes] = []
        """The keys of the last events that are current records, while further events may have the same revision."""
        self._event_rows: list[WireArray] = []
        """The rows that have been taken for those keys, and the next row."""
        self.last_revision = 0
        """The highest revision of any version."""
        self._oldest_event_revision = 0
        self._chains = RowSorter()
        """(key digest, mod_revision, position, version, create_revision, created_at_ms)"""
        self._positions = count()
        self._create_revisions = _RevisionSet()
        self.created_ms = PackedRows()
        """(create revision, time), once for each revision: first those of the current records, then chain by chain."""

    def add_current_records(self, records: WireArray, locations: Iterable[Location]) -> None:
        self._unsorted_rows.extend(self._build_rows(records, locations))
        self._add_creation_times(map(itemgetter(CREATE_REVISION, CREATED_AT_MS), records))
        self._chains.extend(
            _chain_row(record, _CURRENT)
            for record in records
            if record[VERSION] != 1 and record[MOD_REVISION] > self._compaction_revision
        )

    def add_past_versions(self, versions: WireArray, locations: Iterable[Location]) -> None:
        self._unsorted_rows.extend(self._build_rows(versions, locations))
        self._chains.extend(map(_chain_row, versions, self._positions))

    def add_events(self, items: WireArray, locations: Iterable[Location]) -> None:
        self._sort_rows()
        past_events = []
        past_locations = []
        row_counts = []
        for item, location in zip(items, locations, strict=True):
            if type(item) is tuple:
                past_events.append(_decode_version(item))
                past_locations.append(location)
                row_counts.append(self._row_count)
            else:
                self._event_keys.append(key_bytes(item))
                self._row_count += 1

        past_rows = self._build_rows(past_events, past_locations)
        self._past_events.extend((*row, row_count) for row, row_count in zip(past_rows, row_counts, strict=True))
        self._chains.extend(map(_chain_row, past_events, self._positions))
        self._note_events(past_rows)
        self._take_event_rows()

    def finish(self, recorded_gap_revision: int) -> History:
        """Complete the index. Returns a history that has no keys, but the revisions of the snapshot's history."""
        has_remaining_rows = bool(self._event_rows) or any(self._sort_rows())
        assert not has_remaining_rows, "a current record above the compaction revision has no event"

        history = History()
        history.revision = self._snapshot.header.revision
        history.compaction_revision = self._compaction_revision
        history.gap_revision = max(recorded_gap_revision, self._walk_chains())
        history.events = [tombstone("", self._oldest_event_revision)] if self._oldest_event_revision else []
        return history

    def read_versions(self) -> Iterator[Record]:
        """All versions, in revision order."""
        locations = map(itemgetter(1, 2, 3), self._merge_rows())
        return map(_decode_version, self._snapshot.read_items(locations))

    def item_sizes(self) -> Iterator[ItemSize]:
        """The sizes of those versions in etcd's format. The snapshot is not read."""
        return ((_KEY_BYTES[row[4]], row[5]) for row in self._merge_rows())

    def _merge_rows(self) -> Iterator[WireArray]:
        rows = iter(self._rows)
        row_count = 0
        for past_event in self._past_events:
            yield from islice(rows, past_event[-1] - row_count)
            yield past_event
            row_count = past_event[-1]
        yield from rows

    def _build_rows(self, versions: Sequence[Record], locations: Iterable[Location]) -> list[WireArray]:
        rows = [
            (version[MOD_REVISION], offset, length, crc, version[VALUE] is None, size)
            for version, (offset, length, crc), size in zip(
                versions, locations, measure_versions(versions), strict=True
            )
        ]
        self.last_revision = max(self.last_revision, max(map(itemgetter(0), rows), default=0))
        return rows

    def _sort_rows(self) -> Iterator[WireArray]:
        """On the first call, index the versions up to the compaction revision. Returns `_recent_rows`."""
        if self._recent_rows is None:
            rows = self._unsorted_rows.drain()
            first_recent_row = []

            def compacted_rows() -> Iterator[WireArray]:
                for row in rows:
                    if row[0] > self._compaction_revision:
                        first_recent_row.append(row)
                        return
                    self._row_count += 1
                    yield row

            self._rows.extend(compacted_rows())
            self._recent_rows = chain(first_recent_row, rows)
        return self._recent_rows

    def _take_event_rows(self) -> None:
        """Index the events of `_event_keys`, except those of a revision that has further current records."""
        keys = self._event_keys
        rows = self._event_rows
        rows += islice(self._sort_rows(), len(keys) + 1 - len(rows))
        event_count = len(keys)
        if len(rows) > event_count:
            next_revision = rows[-1][0]
            event_count = bisect_left(rows, next_revision, key=itemgetter(0))

        events_in_row_order = sorted(zip(map(itemgetter(0), rows), keys, range(event_count), strict=False))
        ordered_rows: list[WireArray] = [()] * event_count
        for (_, _, event_index), row in zip(events_in_row_order, rows, strict=False):
            ordered_rows[event_index] = row
        self._rows.extend(ordered_rows)
        self._note_events(ordered_rows)
        del keys[:event_count]
        del rows[:event_count]

    def _note_events(self, rows: Sequence[WireArray]) -> None:
        if rows:
            revision = rows[0][0]
            self._oldest_event_revision = min(self._oldest_event_revision or revision, revision)

    def _add_creation_times(self, rows: Iterable[WireArray]) -> None:
        self.created_ms.extend(self._create_revisions.add_new(rows))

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

    def add_new(self, rows: Iterable[WireArray]) -> Iterator[WireArray]:
        """Add the revisions with which the rows start, and yield each row whose revision is new."""
        previous_revision = None
        for row in rows:
            revision = row[0]
            if revision == previous_revision:
                continue
            previous_revision = revision
            members = self._arrays[revision >> 14]
            low_bits = revision & 0x3FFF
            index = bisect_left(members, low_bits)
            if index == len(members) or members[index] != low_bits:
                members.insert(index, low_bits)
                yield row
