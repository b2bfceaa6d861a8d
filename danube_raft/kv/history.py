"""The history: every key at every kept revision, from the compaction revision to the present.

    records   key → record, the present
    events    all changes above the compaction revision, in revision order
    chains    key → superseded versions, oldest first, tombstones included. If the key is deleted, the last one is its
              tombstone. Of the versions at or below the compaction revision, a chain keeps at most one: the one that
              a read at that revision returns

    0 ≤ compaction_revision ≤ revision; every event e: compaction_revision < e.mod_revision ≤ revision

The present record of a key and the event that wrote it are one object. Live and deleted keys have separate sorted
indexes, so that a range over the present never visits deleted keys. Compaction never splits a revision.

`kv/machine.py` decides whether a change may happen. That does not belong here.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Sequence
from heapq import merge
from operator import is_not, itemgetter
from typing import Any

from danube_raft.errors import Compacted, FutureRevision
from danube_raft.kv.gc_tuning import ByKey
from danube_raft.kv.key_index import KeyIndex
from danube_raft.kv.record import KEY, MOD_REVISION, OVERHEAD_BYTES, VALUE, VERSION, Record, cost, tombstone
from danube_raft.wire.byte_key import AnyKey

_key = itemgetter(KEY)
_mod_revision = itemgetter(MOD_REVISION)
_value = itemgetter(VALUE)

PROGRESS_KEYS = 1_000
"""A change that deletes or compacts millions of keys takes seconds. It goes through them in parts of this size, which fit into the
processor's cache, and reports its progress after each."""
AT_ONCE = 10_000
"""No compaction drops more events than this, unless they share a revision: all other writes wait for it."""
HUGE = 4
"""The history does not keep a revision that is this many times larger than its limits. Otherwise a transaction that deletes everything
in a full store would leave it full."""


def _total_cost(versions: Collection[Record]) -> int:
    """The sum of `record.cost`, without a call for each."""
    values = filter(None, map(_value, versions))
    return OVERHEAD_BYTES * len(versions) + sum(map(len, map(_key, versions))) + sum(map(len, values))


def _place(chain: list[Record], version: Record) -> int:
    return bisect_left(chain, version[MOD_REVISION], key=_mod_revision)


class History:
    """The versions of all keys. Only `put` and `delete` change keys; the attributes are for reading."""

    __slots__ = (
        "_dead", "_live", "_oldest", "before_compaction", "chains", "compaction_revision", "event_bytes", "events",
        "gap_revision", "progress", "records", "revision", "state_bytes",
    )  # fmt: skip

    def __init__(self) -> None:
        self.revision = 1
        self.compaction_revision = 0
        self.records: dict[AnyKey, Record] = ByKey()
        self.chains: dict[AnyKey, list[Record]] = ByKey()
        self.events: list[Record] = []
        self.event_bytes = 0
        """Size of all events, as `record.cost` counts it."""
        self.state_bytes = 0
        """Size of all kept versions, as `record.cost` counts it. Each version counts once."""
        self.gap_revision = 0
        """The revision of the newest event whose previous version is missing; 0: there is none. Only an import from etcd leaves such gaps."""
        self.before_compaction: Callable[[int], None] | None = None
        """Called with the revision before its events and older ones are dropped, so that the watches can take them first."""
        self.progress: Callable[[], None] = lambda: None
        """Called now and then during a long change, so that the supervisor does not take this process for stuck."""
        self._oldest = (0, 0, 0)
        """The revision of the oldest event, the number of its events, and their size."""
        self._live = KeyIndex()
        self._dead = KeyIndex()
        """The deleted keys that have a chain."""

    @classmethod
    def restore(
        cls,
        revision: int,
        compaction_revision: int,
        records: dict[AnyKey, Record],
        chains: dict[AnyKey, list[Record]],
        events: list[Record],
    ) -> History:
        """The history of a snapshot.

        `records` are in key order. If a version is in more than one of the collections, it must be the same object.
        """
        restored = cls()
        restored.revision = revision
        restored.compaction_revision = compaction_revision
        restored.records = records
        restored.chains = chains
        restored.events = events
        restored.event_bytes = _total_cost(events)
        restored.state_bytes = _total_cost(records.values())
        restored.state_bytes += sum(sum(map(cost, chain)) for chain in chains.values())
        restored._live = KeyIndex(records)
        restored._dead = KeyIndex(key for key in chains if key not in records)
        for event in events:
            if event[VERSION] != 1 and restored.previous(event) is None:
                restored.gap_revision = event[MOD_REVISION]
        return restored

    # ---------------------------------------------------------------- changes

    def put(self, old: Record | None, record: Record) -> None:
        """Make `record` the present version of its key. It replaces `old` (None: the key does not exist)."""
        key, value, _, revision, _, _, _ = record
        assert value is not None
        chain = self.chains.get(key)
        if old is None:
            if chain is not None:
                self._dead.remove(key)
            self._live.add(key)
        elif chain is None:
            self.chains[key] = [old]
        else:
            chain.append(old)
        self.records[key] = record
        self.events.append(record)
        size = OVERHEAD_BYTES + len(key) + len(value)
        self.event_bytes += size
        self.state_bytes += size
        self.revision = revision

    def delete(self, keys: Sequence[AnyKey], revision: int) -> list[Record]:
        """Delete these keys, which must exist and be in order, at `revision`; returns their last records. Without keys, nothing changes."""
        if not keys:
            return []
        removed: list[Record] = []
        for start in range(0, len(keys), PROGRESS_KEYS):
            if start:
                self.progress()
            removed += self._remove(keys[start : start + PROGRESS_KEYS], revision)
        self._live.remove_sorted(keys)
        self._dead.add_sorted(keys)
        self.revision = revision
        return removed

    def _remove(self, keys: Sequence[AnyKey], revision: int) -> list[Record]:
        """Make tombstones the present of these keys. There may be many, so most of this are loops of the interpreter's own."""
        removed = list(map(self.records.pop, keys))
        gone = [tombstone(key, revision) for key in keys]
        versions = [[old, new] for old, new in zip(removed, gone, strict=True)]
        chains = list(map(self.chains.setdefault, keys, versions))
        if any(map(is_not, chains, versions)):
            for chain, new in zip(chains, versions, strict=True):
                if chain is not new:
                    chain += new
        self.events += gone
        size = OVERHEAD_BYTES * len(keys) + sum(map(len, keys))
        self.event_bytes += size
        self.state_bytes += size
        return removed

    # ---------------------------------------------------------------- compaction

    def next_compaction(self, max_events: int, max_bytes: int) -> int | None:
        """The revision to compact to next, until the rest fits `max_events` and `max_bytes`; None: no need yet.

        Compaction is due when a limit is exceeded by a quarter, so that each compaction is worth its cost.
        If the cut would fall inside a revision, that whole revision is kept, unless it is HUGE by itself.
        """
        events = self.events
        excess_events, excess_bytes = len(events) - max_events, self.event_bytes - max_bytes
        if excess_events * 4 <= max_events and excess_bytes * 4 <= max_bytes:
            return None
        oldest, cut, size = self._oldest_revision()
        if cut == len(events) or (cut > excess_events and size - cost(events[cut - 1]) >= excess_bytes):
            return oldest if cut > HUGE * max_events or size > HUGE * max_bytes else None
        while cut < min(AT_ONCE, len(events) - 1) and (cut < excess_events or size < excess_bytes):
            size += cost(events[cut])
            cut += 1
        return events[cut][MOD_REVISION] - 1

    def _oldest_revision(self) -> tuple[int, int, int]:
        """See `_oldest`. A huge revision stays the oldest one for long, so its size is computed once."""
        revision = self.events[0][MOD_REVISION]
        if self._oldest[0] != revision:
            together = self.position(revision + 1)
            self._oldest = revision, together, _total_cost(self.events[:together])
        return self._oldest

    def compact(self, revision: int) -> None:
        """Drop the events up to `revision`, and the versions that only reads below `revision` could return."""
        assert self.compaction_revision <= revision <= self.revision
        if self.before_compaction is not None:
            self.before_compaction(revision)
        cut = self.position(revision + 1)
        gone: list[AnyKey] = []
        for start in range(0, cut, PROGRESS_KEYS):
            if start:
                self.progress()
            self._trim(self.events[start : min(cut, start + PROGRESS_KEYS)], gone)
        del self.events[:cut]
        self.compaction_revision = revision
        self._dead.remove_sorted(sorted(gone))

    def shrink_tables(self) -> None:
        """Reallocate the hash tables at their current size, because a dict does not shrink when keys are removed."""
        tables: tuple[dict[AnyKey, Any], ...] = (self.records, self.chains)
        for table in tables:
            items = dict(table)
            table.clear()
            table.update(items)

    def _trim(self, dropped: list[Record], gone: list[AnyKey]) -> None:
        """Drop the versions that these events have superseded. Adds the deleted keys of which nothing is left to `gone`.

        This has to be quick: all replicas compact at the same entry, so no node serves requests meanwhile.
        """
        chains = self.chains
        self.event_bytes -= _total_cost(dropped)
        freed: list[Record] = []
        # Each key is trimmed once, however many of its events there are.
        for key, version in dict(zip(map(_key, dropped), dropped, strict=True)).items():
            chain = chains.get(key)
            if chain is None:
                continue
            cut = (
                len(chain)
                if version[VALUE] is None and version is chain[-1]
                else self._superseded(chain, version)
            )
            if cut < len(chain):
                freed += chain[:cut]
                del chain[:cut]
            else:
                freed += chains.pop(key)
                if key not in self.records:
                    gone.append(key)
        self.state_bytes -= _total_cost(freed)

    def _superseded(self, chain: list[Record], newest: Record) -> int:
        """How many versions of `chain` are dropped. `newest` is the one of this key that a read at the compaction revision finds."""
        if newest[VALUE] is None:
            # The tombstone is dropped as well: a read that finds no version returns the same.
            return 1 + _place(chain, newest)
        if newest is chain[0]:
            return 0
        return len(chain) if newest is self.records.get(newest[KEY]) else _place(chain, newest)

    # ---------------------------------------------------------------- reading

    def check_revision(self, revision: int, watchable: bool = False) -> None:
        """Raise Compacted or FutureRevision if `revision` cannot be read. With `watchable`, a past revision also needs its events."""
        if revision < self.compaction_revision or (
            watchable and revision == self.compaction_revision < self.revision
        ):
            raise Compacted(
                f"revision {revision} is compacted; the oldest readable revision is {self.compaction_revision}",
                self.compaction_revision,
            )
        if revision > self.revision:
            raise FutureRevision(
                f"this node has not reached revision {revision} yet; it is at {self.revision}",
                self.revision,
            )

    def at(self, key: AnyKey, revision: int) -> Record | None:
        """The record of `key` at `revision`, which must be readable; None: the key did not exist."""
        record = self.records.get(key)
        if record is not None and record[MOD_REVISION] <= revision:
            return record
        found = self._before(key, revision + 1)
        return None if found is None or found[VALUE] is None else found

    def previous(self, event: Record) -> Record | None:
        """The version that `event` replaced; None: the key did not exist.

        The history has it for every kept event, because compaction keeps the version that a read at the compaction
        revision returns.
        """
        found = self._before(event[KEY], event[MOD_REVISION])
        return None if found is None or found[VALUE] is None else found

    def is_newest(self, event: Record) -> bool:
        """Whether a kept event is the last change of its key."""
        if event[VALUE] is None:
            return event[KEY] not in self.records and self.chains[event[KEY]][-1] is event
        return self.records.get(event[KEY]) is event

    def may_have_deleted(self, key: AnyKey, revision: int) -> bool:
        """Whether `key`, which does not exist, was deleted after `revision`. Also true if the history does not reach back to that revision."""
        chain = self.chains.get(key)
        return revision < self.compaction_revision or (
            chain is not None and chain[-1][MOD_REVISION] > revision
        )

    def _before(self, key: AnyKey, revision: int) -> Record | None:
        chain = self.chains.get(key)
        if chain is None:
            return None
        place = bisect_left(chain, revision, key=_mod_revision)
        return chain[place - 1] if place else None

    def position(self, revision: int) -> int:
        """The place in `events` of the first event at or above `revision`."""
        return bisect_left(self.events, revision, key=_mod_revision)

    def keys(self, start: AnyKey, end: AnyKey | None, reverse: bool = False) -> Iterator[AnyKey]:
        """The keys that exist now, from `start` on and below `end` (None: no bound), sorted."""
        if end is not None and end <= start:
            return iter(())
        found: Iterator[AnyKey] = self._live.irange(start, end, (True, False), reverse)
        return found

    def past_keys(self, start: AnyKey, end: AnyKey | None, reverse: bool = False) -> Iterator[AnyKey]:
        """The keys that exist now or existed at a kept revision. Arguments and order are those of `keys`."""
        if end is not None and end <= start:
            return iter(())
        gone = self._dead.irange(start, end, (True, False), reverse)
        return merge(self.keys(start, end, reverse), gone, reverse=reverse)

    def count(self, start: AnyKey, end: AnyKey | None) -> int:
        """The number of keys that exist now, from `start` on and below `end`, without a walk over them."""
        last = len(self._live) if end is None else self._live.bisect_left(end)
        return max(0, int(last - self._live.bisect_left(start)))
