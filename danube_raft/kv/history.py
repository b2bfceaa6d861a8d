"""The multi-version key space: every key at every revision from `oldest_revision` to the current revision.

    records   key → current record
    events    all changes above the compaction revision, in revision order
    chains    key → superseded versions, oldest first, including tombstones. The chain of a deleted key ends with its
              tombstone. A chain retains at most one version at or below the compaction revision: the version that
              a read at that revision returns

    0 ≤ compaction_revision ≤ oldest_revision ≤ revision
    every event e: compaction_revision < e.mod_revision ≤ revision

`oldest_revision` exceeds `compaction_revision` only after an import from etcd. An etcd that is compacted at C keeps the
events of C, but not the versions that they replaced. The events stay available to watches, and C - 1 is unreadable.

The current record of a key and the event that wrote it are the same object. Live and deleted keys have separate sorted
indexes, so a range read at the current revision never visits deleted keys. Compaction never splits a revision.

Deciding whether a change is allowed belongs in `kv/machine.py`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from heapq import merge
from operator import itemgetter
from typing import Any, Protocol

from danube_raft.errors import Compacted, FutureRevision
from danube_raft.kv.chains import ChainTable, Deletion, add_tombstones, find_chain
from danube_raft.kv.gc_tuning import GcTrackedDict
from danube_raft.kv.key_index import KeyIndex
from danube_raft.kv.record import RECORD_OVERHEAD_BYTES, Record, record_state_bytes, tombstone, wide_key_bytes
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import KEY, MOD_REVISION, VALUE, VERSION

_get_key = itemgetter(KEY)
_get_mod_revision = itemgetter(MOD_REVISION)
_get_value = itemgetter(VALUE)

PROGRESS_INTERVAL_KEYS = 1_000
"""Deleting or compacting millions of keys takes seconds. The keys are processed in chunks of this size, which fit in
the CPU cache, and progress is reported after each chunk."""
MAX_EVENTS_PER_COMPACTION = 10_000
"""Maximum events that one step of a compaction drops, unless they share a revision. Other writes wait while it runs."""
OVERSIZED_REVISION_FACTOR = 4
"""A single revision is compacted if it exceeds the history limits by this factor. Otherwise a transaction that deletes
everything in a full store would leave it full."""


def total_state_bytes(versions: Collection[Record]) -> int:
    """Return the sum of `record.record_state_bytes`, without a function call per record."""
    values = filter(None, map(_get_value, versions))
    return RECORD_OVERHEAD_BYTES * len(versions) + sum(map(len, map(_get_key, versions))) + sum(map(len, values))


def _total_wide_key_bytes(keys: Iterable[AnyKey]) -> int:
    return sum(wide_key_bytes(key) for key in keys if not key.isascii())


def _keys_of_tombstones(events: Iterable[Record]) -> Iterator[AnyKey]:
    return (event[KEY] for event in events if event[VALUE] is None)


def _index_in_version_chain(chain: list[Record], version: Record) -> int:
    return bisect_left(chain, version[MOD_REVISION], key=_get_mod_revision)


class HistoryObserver(Protocol):
    """Sees every change in time to keep what the change removes (`frozen_history.py`)."""

    def before_keys_change(self, keys: Collection[AnyKey]) -> None:
        """These distinct keys are about to be written or deleted."""

    def before_chains_are_trimmed(self, keys: Collection[AnyKey]) -> None:
        """A compaction is about to drop versions of these distinct keys."""

    def before_events_are_dropped(self, event_count: int) -> None:
        """A compaction is about to drop this many of the oldest events."""

    def after_versions_are_dropped(self, versions: list[Record]) -> None:
        """A compaction has dropped these versions."""


class History:
    """The versions of all keys. Only `put` and `delete` change keys. Callers must treat the data as read-only."""

    __slots__ = (
        "_cached_oldest_revision_stats",
        "_chains",
        "_deleted_keys",
        "_live_keys",
        "base_version_count",
        "before_compaction",
        "compaction_revision",
        "event_bytes",
        "events",
        "gap_revision",
        "observers",
        "reclaimable_bytes",
        "records",
        "report_progress",
        "revision",
        "state_bytes",
        "wide_key_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.revision = 1
        self.compaction_revision = 0
        self.records: dict[AnyKey, Record] = GcTrackedDict()
        self._chains: ChainTable = GcTrackedDict()
        self.events: list[Record] = []

        self.event_bytes = 0
        """Size of all events, as `record.record_state_bytes` counts it."""
        self.state_bytes = 0
        """Size of all retained versions, as `record.record_state_bytes` counts it. Each version counts once."""
        self.wide_key_bytes = 0
        """The sum of `record.wide_key_bytes` over the current records and the tombstones."""
        self.base_version_count = 0
        """Number of retained versions that are not in `events`. Only a compaction changes it."""
        self.reclaimable_bytes = 0
        """Size of the versions in `chains`, which a compaction to the current revision would free."""
        self.gap_revision = 0
        """Versions that reads below this revision need may be missing. Only an etcd import leaves such a gap."""

        self.before_compaction: Callable[[int], None] | None = None
        """Called with the target revision before a compaction, so that watches can take their events first."""
        self.report_progress: Callable[[], None] = lambda: None
        """Called periodically during a long change, so that the supervisor does not consider the process stuck."""
        self.observers: list[HistoryObserver] = []

        self._cached_oldest_revision_stats = (0, 0, 0)
        """The revision of the oldest event, the number of its events, and their size."""
        self._live_keys = KeyIndex()
        self._deleted_keys = KeyIndex()
        """The deleted keys that have a chain."""

    @classmethod
    def restore(
        cls,
        revision: int,
        compaction_revision: int,
        records: dict[AnyKey, Record],
        chains: ChainTable,
        events: list[Record],
        report_progress: Callable[[], None] = lambda: None,
    ) -> History:
        """Build a history from the contents of a snapshot.

        `records` are in key order. If a version is in more than one of the collections, it must be the same object.
        `gap_revision` covers the gaps that the events reveal, because snapshots below feature level 4 record no gap.
        """
        history = cls()
        history.revision = revision
        history.compaction_revision = compaction_revision
        history.records = records
        history._chains = chains
        history.events = events

        history.event_bytes = total_state_bytes(events)
        history.base_version_count = len(records) - len(events)
        for chain_count, chain in enumerate(filter(None, map(history.find_chain, chains)), 1):
            if not chain_count % PROGRESS_INTERVAL_KEYS:
                report_progress()
            history.reclaimable_bytes += sum(map(record_state_bytes, chain))
            history.base_version_count += len(chain)
        history.state_bytes = total_state_bytes(records.values()) + history.reclaimable_bytes
        history.wide_key_bytes = _total_wide_key_bytes(records) + _total_wide_key_bytes(_keys_of_tombstones(events))

        history._live_keys = KeyIndex(records)
        history._deleted_keys = KeyIndex(key for key in chains if key not in records)

        # An event that replaced a version whose record is missing reveals a gap.
        for event_count, event in enumerate(events, 1):
            if not event_count % PROGRESS_INTERVAL_KEYS:
                report_progress()
            if event[VERSION] != 1 and history.previous_version(event) is None:
                history.gap_revision = event[MOD_REVISION]
        return history

    # ---------------------------------------------------------------- changes

    def put(self, old_record: Record | None, record: Record) -> None:
        """Make `record` the current version of its key. `old_record` is the version that it replaces, or None."""
        key, value, _, revision, _, _, _ = record
        assert value is not None
        for observer in self.observers:
            observer.before_keys_change((key,))

        chain = self._chains.get(key)
        if old_record is None:
            if chain is not None:
                self._deleted_keys.remove(key)
                if type(chain) is Deletion:
                    self._chains[key] = chain.build_chain(key)
            if not key.isascii():
                self.wide_key_bytes += wide_key_bytes(key)
            self._live_keys.add(key)
        else:
            self.reclaimable_bytes += RECORD_OVERHEAD_BYTES + len(key) + len(old_record[VALUE] or b"")
            if chain is None:
                self._chains[key] = [old_record]
            else:
                chain.append(old_record)  # type: ignore[union-attr]  # the chain of a live key is a list

        self.records[key] = record
        self.events.append(record)
        record_bytes = RECORD_OVERHEAD_BYTES + len(key) + len(value)
        self.event_bytes += record_bytes
        self.state_bytes += record_bytes
        self.revision = revision

    def delete(self, keys: Sequence[AnyKey], revision: int) -> list[Record]:
        """Delete sorted, existing keys at `revision` and return their last records. An empty list is a no-op."""
        if not keys:
            return []

        old_records: list[Record] = []
        for chunk_start in range(0, len(keys), PROGRESS_INTERVAL_KEYS):
            if chunk_start:
                self.report_progress()
            old_records += self._write_tombstones(keys[chunk_start : chunk_start + PROGRESS_INTERVAL_KEYS], revision)

        self._live_keys.remove_sorted(keys)
        self._deleted_keys.add_sorted(list(map(_get_key, old_records)))
        self.revision = revision
        return old_records

    def _write_tombstones(self, keys: Sequence[AnyKey], revision: int) -> list[Record]:
        """Replace these keys with tombstones. These share the key objects of the records that they replace."""
        for observer in self.observers:
            observer.before_keys_change(keys)
        old_records = list(map(self.records.pop, keys))
        tombstones = [tombstone(old_record[KEY], revision) for old_record in old_records]
        add_tombstones(self._chains, old_records, tombstones)
        self.events += tombstones

        tombstone_bytes = RECORD_OVERHEAD_BYTES * len(keys) + sum(map(len, keys))
        self.event_bytes += tombstone_bytes
        self.state_bytes += tombstone_bytes
        self.reclaimable_bytes += tombstone_bytes + total_state_bytes(old_records)
        return old_records

    def release_memory(self) -> None:
        """Free all versions. The history is unusable afterwards."""
        assert not self.observers, "a frozen state would lose its versions"
        for container in (self.events, self._chains, self.records, self._live_keys, self._deleted_keys):
            container.clear()

    # ---------------------------------------------------------------- compaction

    def next_compaction_revision(self, max_events: int, max_bytes: int) -> int | None:
        """Return the next revision to compact to, towards `max_events` and `max_bytes`, or None if none is due.

        Compaction is due when a limit is exceeded by a quarter, which amortizes its cost. If the cut would fall inside
        a revision, that whole revision is retained, unless it alone exceeds a limit by the factor
        `OVERSIZED_REVISION_FACTOR`.
        """
        events = self.events
        excess_events = len(events) - max_events
        excess_bytes = self.event_bytes - max_bytes
        if excess_events * 4 <= max_events and excess_bytes * 4 <= max_bytes:
            return None

        oldest_revision, drop_count, dropped_bytes = self._oldest_revision_stats()
        must_retain_oldest_revision = drop_count == len(events) or (
            drop_count > excess_events and dropped_bytes - record_state_bytes(events[drop_count - 1]) >= excess_bytes
        )
        if must_retain_oldest_revision:
            factor = OVERSIZED_REVISION_FACTOR
            is_oversized = drop_count > factor * max_events or dropped_bytes > factor * max_bytes
            return oldest_revision if is_oversized else None

        max_drop_count = min(MAX_EVENTS_PER_COMPACTION, len(events) - 1)
        while drop_count < max_drop_count and (drop_count < excess_events or dropped_bytes < excess_bytes):
            dropped_bytes += record_state_bytes(events[drop_count])
            drop_count += 1
        return events[drop_count][MOD_REVISION] - 1

    def next_compaction_step(self, target_revision: int) -> int | None:
        """Return the next revision to compact to on the way to `target_revision`, or None if no event is that old."""
        events = self.events
        if not events or events[0][MOD_REVISION] > target_revision:
            return None
        if len(events) <= MAX_EVENTS_PER_COMPACTION:
            return target_revision

        # A step drops at least the oldest revision, however many events that has.
        step_revision = max(events[0][MOD_REVISION], events[MAX_EVENTS_PER_COMPACTION][MOD_REVISION] - 1)
        return min(target_revision, step_revision)

    def _oldest_revision_stats(self) -> tuple[int, int, int]:
        """Return the oldest revision's statistics, cached because a large revision can stay the oldest for long."""
        revision = self.events[0][MOD_REVISION]
        cached_revision, _, _ = self._cached_oldest_revision_stats
        if cached_revision != revision:
            event_count = self.event_position(revision + 1)
            self._cached_oldest_revision_stats = revision, event_count, total_state_bytes(self.events[:event_count])
        return self._cached_oldest_revision_stats

    def compact(self, revision: int) -> None:
        """Drop the events up to `revision`, and the versions that only reads below `revision` could return."""
        assert self.compaction_revision <= revision <= self.revision
        if self.before_compaction is not None:
            self.before_compaction(revision)

        drop_count = self.event_position(revision + 1)
        purged_keys: list[AnyKey] = []
        for chunk_start in range(0, drop_count, PROGRESS_INTERVAL_KEYS):
            if chunk_start:
                self.report_progress()
            chunk_end = min(drop_count, chunk_start + PROGRESS_INTERVAL_KEYS)
            self._drop_superseded_versions(self.events[chunk_start:chunk_end], purged_keys)

        for observer in self.observers:
            observer.before_events_are_dropped(drop_count)
        del self.events[:drop_count]
        self.compaction_revision = revision
        purged_keys.sort()
        self._deleted_keys.remove_sorted(purged_keys)

    def shrink_hash_tables(self) -> None:
        """Reallocate the hash tables at their current size, because a dict does not shrink when keys are removed."""
        tables: tuple[dict[AnyKey, Any], ...] = (self.records, self._chains)
        for table in tables:
            items = dict(table)
            table.clear()
            table.update(items)

    def _drop_superseded_versions(self, dropped_events: list[Record], purged_keys: list[AnyKey]) -> None:
        """Drop the versions that these events superseded. Adds keys with no version left to `purged_keys`.

        This must be fast, because all replicas compact at the same entry and no node serves requests in the meantime.
        """
        chains = self._chains
        self.event_bytes -= total_state_bytes(dropped_events)
        if self.wide_key_bytes:
            self.wide_key_bytes -= _total_wide_key_bytes(_keys_of_tombstones(dropped_events))

        freed_versions: list[Record] = []
        # Each key is trimmed once, regardless of how many events it has.
        version_by_key = dict(zip(map(_get_key, dropped_events), dropped_events, strict=True))
        for observer in self.observers:
            observer.before_chains_are_trimmed(version_by_key.keys() & chains.keys())
        for key, version in version_by_key.items():
            chain = chains.get(key)
            if chain is None:
                continue
            if type(chain) is Deletion:
                # A copy is enough, because a compaction drops either both of its versions or neither.
                chain = chain.build_chain(key)
            ends_with_delete = version[VALUE] is None and version is chain[-1]
            drop_count = len(chain) if ends_with_delete else self._count_superseded(chain, version)
            if drop_count < len(chain):
                freed_versions += chain[:drop_count]
                del chain[:drop_count]
            else:
                freed_versions += chain
                del chains[key]
                if key not in self.records:
                    purged_keys.append(key)

        freed_bytes = total_state_bytes(freed_versions)
        self.state_bytes -= freed_bytes
        self.reclaimable_bytes -= freed_bytes
        self.base_version_count += len(dropped_events) - len(freed_versions)
        for observer in self.observers:
            observer.after_versions_are_dropped(freed_versions)

    def _count_superseded(self, chain: list[Record], version_at_compaction: Record) -> int:
        """Return how many versions of `chain` to drop.

        `version_at_compaction` is the key's version at the compaction revision.
        """
        if version_at_compaction[VALUE] is None:
            # The tombstone is dropped too, because a read that finds no version has the same result.
            return 1 + _index_in_version_chain(chain, version_at_compaction)
        if version_at_compaction is chain[0]:
            return 0
        if version_at_compaction is self.records.get(version_at_compaction[KEY]):
            return len(chain)
        return _index_in_version_chain(chain, version_at_compaction)

    # ---------------------------------------------------------------- reading

    def find_chain(self, key: AnyKey) -> list[Record] | None:
        """Return the superseded versions of a key, if it has any."""
        return find_chain(self._chains, key)

    @property
    def key_indexes(self) -> tuple[KeyIndex, KeyIndex]:
        """The sorted live keys, and the sorted deleted keys that have a chain."""
        return self._live_keys, self._deleted_keys

    @property
    def events_complete_after(self) -> int:
        """The revision after which the events are complete.

        A revision without events was a delete that etcd compacted: older releases of etcd drop the tombstones of the
        compaction revision too.
        """
        compaction_revision = self.compaction_revision
        next_revision_lacks_events = not self.events or self.events[0][MOD_REVISION] > compaction_revision + 1
        if next_revision_lacks_events and 0 < compaction_revision < self.revision:
            return compaction_revision + 1
        return compaction_revision

    @property
    def oldest_revision(self) -> int:
        """The oldest revision at which a read finds every key."""
        return max(self.events_complete_after, self.gap_revision)

    def check_revision(self, revision: int, watchable: bool = False) -> None:
        """Raise Compacted or FutureRevision if `revision` cannot be read.

        With `watchable`, a past revision also needs its events.
        """
        self._check_revision_range(self.oldest_revision, revision, watchable)

    def check_revision_not_compacted(self, revision: int, watchable: bool = False) -> None:
        """Like `check_revision`, but accept a revision in a gap."""
        self._check_revision_range(self.compaction_revision, revision, watchable)

    def _check_revision_range(self, oldest_revision: int, revision: int, watchable: bool) -> None:
        lacks_required_events = watchable and revision == self.compaction_revision < self.revision
        if revision < oldest_revision or lacks_required_events:
            raise Compacted(
                f"revision {revision} is compacted; the oldest readable revision is {oldest_revision}", oldest_revision
            )
        if revision > self.revision:
            raise FutureRevision(
                f"this node has not reached revision {revision} yet; it is at {self.revision}", self.revision
            )

    def record_at(self, key: AnyKey, revision: int) -> Record | None:
        """Return the record of `key` at a readable `revision`, or None if the key did not exist."""
        record = self.records.get(key)
        if record is not None and record[MOD_REVISION] <= revision:
            return record
        return self._record_before(key, revision + 1)

    def records_at(
        self, start: AnyKey, end: AnyKey | None, revision: int, reverse: bool = False
    ) -> Iterator[Record | None]:
        """Yield `record_at` for each of `retained_keys`, without a call for a key that has not changed since."""
        for key in self.retained_keys(start, end, reverse):
            record = self.records.get(key)
            is_unchanged = record is not None and record[MOD_REVISION] <= revision
            yield record if is_unchanged else self._record_before(key, revision + 1)

    def previous_version(self, event: Record) -> Record | None:
        """Return the version that `event` replaced, or None if the key did not exist.

        The result is reliable for every event above `oldest_revision`.
        """
        return self._record_before(event[KEY], event[MOD_REVISION])

    def find_past_version(self, compaction_revision: int, revision: int, key: AnyKey) -> Record | None:
        """Return the retained version at or below `compaction_revision`, if it was superseded by `revision`."""
        chain = find_chain(self._chains, key) if key in self._chains else None
        if chain is None or chain[0][MOD_REVISION] > compaction_revision:
            return None
        successor = chain[1] if len(chain) > 1 else self.records[key]
        return chain[0] if successor[MOD_REVISION] <= revision else None

    def is_latest_event_of_key(self, event: Record) -> bool:
        """Whether a retained event is the latest change of its key."""
        if event[VALUE] is None:
            chain = None if event[KEY] in self.records else self.find_chain(event[KEY])
            assert chain or event[KEY] in self.records, "a retained tombstone is in a chain"
            return chain is not None and chain[-1] is event
        return self.records.get(event[KEY]) is event

    def may_have_deleted_key_since(self, key: AnyKey, revision: int) -> bool:
        """Whether the absent `key` was deleted after `revision`. Also true if that revision is compacted."""
        chain = find_chain(self._chains, key)
        return revision < self.compaction_revision or (chain is not None and chain[-1][MOD_REVISION] > revision)

    def _record_before(self, key: AnyKey, revision: int) -> Record | None:
        chain = find_chain(self._chains, key)
        if chain is None:
            return None
        position = bisect_left(chain, revision, key=_get_mod_revision)
        if not position:
            return None
        version = chain[position - 1]
        return None if version[VALUE] is None else version

    def event_position(self, revision: int) -> int:
        """Return the index in `events` of the first event at or above `revision`."""
        return bisect_left(self.events, revision, key=_get_mod_revision)

    def keys(self, start: AnyKey, end: AnyKey | None, reverse: bool = False) -> Iterator[AnyKey]:
        """Iterate over the live keys in [start, end) in sorted order. An `end` of None is unbounded."""
        if end is not None and end <= start:
            return iter(())
        keys: Iterator[AnyKey] = self._live_keys.irange(start, end, (True, False), reverse)
        return keys

    def retained_keys(self, start: AnyKey, end: AnyKey | None, reverse: bool = False) -> Iterator[AnyKey]:
        """Like `keys`, but also includes deleted keys that existed at a retained revision."""
        if end is not None and end <= start:
            return iter(())
        deleted_keys = self._deleted_keys.irange(start, end, (True, False), reverse)
        return merge(self.keys(start, end, reverse), deleted_keys, reverse=reverse)

    def count(self, start: AnyKey, end: AnyKey | None) -> int:
        """Count the live keys in [start, end) without iterating over them."""
        end_position = len(self._live_keys) if end is None else self._live_keys.bisect_left(end)
        return max(0, int(end_position - self._live_keys.bisect_left(start)))

    def count_deleted(self, start: AnyKey, end: AnyKey | None) -> int:
        """Like `count`, for the deleted keys that `retained_keys` includes."""
        end_position = len(self._deleted_keys) if end is None else self._deleted_keys.bisect_left(end)
        return max(0, int(end_position - self._deleted_keys.bisect_left(start)))
