"""The simulated disk of one node: an in-memory log and snapshots. An fsync can be slow, hang or fail, and a crash loses
unsynced writes.

The real log-writer's `write` returns when the data is durable. Here it returns immediately, with the change visible but
not durable. The caller withholds the log-writer's output until `finish` makes the change durable, `sync_us` later. A
crash in between keeps an arbitrary prefix of the unacknowledged writes. (The real log stores writes that are synced
together as one record, so it keeps all or none of them.) Each write is atomic, because a torn record fails its checksum
and is dropped when the log is opened; tests/storage tears real files. Purges and snapshot installation points are
ordinary changes, except that nothing waits for the fsync of a purge.

`synced` is called for each change when it becomes durable, including changes that survive a crash.

The durable mark is on the same disk. Its writes and the log's writes share one order, and a crash keeps a prefix of
that order. `forget` and `damage_mark` model worse failures, which the node must detect.

A snapshot is durable once it has its final name. A crash keeps, truncates or loses an unfinished snapshot. The newest
snapshot may be corrupted while the node is down, provided that an intact snapshot remains.
"""

from collections import Counter
from contextlib import contextmanager
from copy import deepcopy
from typing import NamedTuple

from danube_raft.errors import DiskFailed, DiskFull
from danube_raft.storage import durable_mark
from danube_raft.storage.recovery import LogPosition, is_hard_state_older
from danube_raft.storage.snapshot_file import SUFFIX
from danube_raft.wire import local
from danube_raft.wire.entry import HardState
from tests.simulator.memory_files import COMMIT, READ, WRITE, MemoryFolder, MemoryMark
from tests.simulator.memory_log import AFTER, BEFORE, NEVER, MemoryLog
from tests.simulator.schedule import MS, SECOND

FORGET_TRIES = 8
FORGET_ALL_SHARE = 0.2  # how often all of the log is lost
FORGET_TOO_SHARE = 0.4  # how often it comes back older where the mark is damaged


class Begun(NamedTuple):
    """The log begins behind `index`: a snapshot that ends with (index, term) was `installed`, or it was purged up to there
    (then `term` is 0)."""

    index: int
    term: int
    installed: bool


class Mark(MemoryMark):
    """The mark on a disk: safe only after its `finish`. `marking` is around every write."""

    def __init__(self, marking):
        super().__init__()
        self.folder.syncs_take_time = True
        self._marking = marking

    def create(self, slots):
        with self._marking():
            super().create(slots)

    def write(self, place, slot):
        with self._marking():
            super().write(place, slot)


ROOM_BYTES = 1 << 50
FULL_BYTES = 1 << 20


class Disk(MemoryLog):
    """The log and its `mark`, whose syncs take virtual time, and the `folder` of snapshots. It outlives the boots of
    its node."""

    def __init__(self, source, synced):
        super().__init__()
        self._look()
        self.database.syncs_take_time = True
        self.mark = Mark(self._marking)
        self.folder = MemoryFolder()
        self.folder.opened = self._spare_the_last
        self._random = source
        self.synced = synced
        self._under_way = []
        """What is not synced; None: a write of the mark."""
        self._rotten = set()
        """Names of the snapshots that were damaged while the node runs, which cannot know it."""
        self._kept = HardState()
        self.promised = HardState()
        """The newest term and vote that anybody may have been told of."""
        self._usual_us = source.choice((100, 300, 1_000, 5 * MS))
        self.slow_us = 0
        """Time that every sync takes in addition, while the disk is slow."""
        self.hangs_until = 0
        self.full_until = 0
        """Until when there is hardly any room."""
        self.no_room = 0
        """How often it ran full since there was room the last time; 0: there is."""
        self.busy_until = 0
        """When the last sync that has begun will be over."""
        self.slow_syncs = 0
        self.counts = Counter()
        """Crashes by what became of writes whose sync was not over, and what other faults did."""
        self._hung = False
        self._told_to_fail = self._refused = False
        self._failures = 0

    # ---------------------------------------------------------------- what the world does to it

    def sync_us(self, now):
        took = round(self._random.expovariate(1 / self._usual_us)) + 20
        if self.slow_us:
            more_us = self._random.randrange(self.slow_us)
            self.counts["syncs_slowed"] += more_us > MS
            took += more_us
        took += max(0, self.hangs_until - now)
        self._hung = self.hangs_until > now
        self.slow_syncs += took > 20 * MS
        self.busy_until = now + took
        return took

    def finish(self):
        self.counts["syncs_hung"] += self._hung
        self.database.sync()
        self.mark.folder.finish()
        self._survived(len(self._under_way))
        self.promised = self._kept

    def crash(self):
        """The node is gone, and with it some of what was not synced: a power failure, or merely killed processes."""
        under_way, unsynced = len(self._under_way), self.database.unsynced
        assert unsynced == self.unsynced, "every change is known"
        kept = under_way if self._random.random() < 0.3 else self._random.randint(0, under_way)
        surviving = sum(each is not None for each in self._under_way[:kept])
        torn = self._under_way[kept : kept + 1] == [None] and self._random.random() < 0.9
        self.database.crash(surviving)
        self._look()
        self.mark.folder.take_back(kept - surviving, torn=torn)
        self.mark.close()
        self.counts["unsynced_kept"] += surviving > 0
        self.counts["unsynced_lost"] += surviving < unsynced
        self.counts["unsynced_torn"] += 0 < surviving < unsynced
        self.counts["mark_torn"] += torn
        self._survived(kept)
        self._under_way.clear()
        self.folder.crash(self._random)
        self._rotten.clear()
        self.busy_until = 0

    @property
    def unsynced(self):
        """How many changes of the log are under way."""
        return sum(each is not None for each in self._under_way)

    @property
    def is_busy(self):
        return bool(self._under_way)

    @property
    def bounds(self):
        """(purged, last) index of the log, whether they are safe or not."""
        return self._purged.index, self._last.index

    def _look(self):
        """Learn the bounds of the log while the node is down. The first time, this gives the log its format."""
        super().open()
        self.close()

    def good(self):
        """(index, term) of the snapshots that can be read, the newest last."""
        return tuple(map(_point, self.folder.good()))

    def trusted(self):
        """As `good`, and those that the running node takes for good."""
        good = self.folder.good()
        return tuple(_point(name) for name in self.folder.whole if name in good or name in self._rotten)

    def has_bad_after(self, index):
        """Whether there is a snapshot of a later index that cannot be read."""
        good = self.folder.good()
        return any(_point(name)[0] > index for name in self.folder.whole if name not in good)

    def rot(self):
        """As `damage_newest`, while the node runs."""
        newest = self.folder.whole[-1:]
        if self.damage_newest():
            self._rotten.update(newest)
            self.counts["rotten"] += 1

    def damage_newest(self):
        """A bit of the newest snapshot flips, or its end is gone; not if it is the last good one from which the log goes on.
        Whether it was done."""
        good = [name for name in self.folder.good() if _point(name)[0] >= self.bounds[0]]
        if len(good) < 2:
            return False
        name = good[-1]
        size = len(self.folder.files[name])
        if self._random.random() < 0.3:
            self.folder.cut(name, self._random.randrange(size))
        else:
            self.folder.flip(name, self._random.randrange(size), self._random.randrange(8))
        return True

    @property
    def has_state(self):
        """Whether a node can begin with what is here: the whole log, or a snapshot from which it goes on."""
        purged, last = self.bounds
        return purged == 0 or any(purged <= index <= last for index, _ in self.good())

    def lose_snapshots(self, *, damaged):
        """While the node is down: all snapshots are gone, or `damaged`."""
        for name in self.folder.whole:
            if damaged:
                self.folder.flip(name, self._random.randrange(len(self.folder.files[name])))
            else:
                del self.folder.files[name]
        self.counts["snapshots_lost"] += 1

    def fail_next_write(self, mark=NEVER):
        """An I/O error at the next write, before or after it took effect; or, where `mark` says when, at the next write of
        the mark."""
        if self._told_to_fail:
            return
        self._told_to_fail = True
        if mark != NEVER:
            self.mark.fail_next_write(mark)
        else:
            self.database.fail_next_write(self._random.choice((BEFORE, AFTER)))

    def fail_next_snapshot(self):
        """An I/O error at the next writing of a snapshot, or when it gets its name."""
        doing, when = self._random.choice(((WRITE, BEFORE), (COMMIT, BEFORE), (COMMIT, AFTER)))
        self.folder.fail_next(doing, when)

    def fail_reading(self, before):
        """An I/O error at a reading of a snapshot, after as many `before` it that go well."""
        self.folder.fail_next(READ, before=before)

    def _spare_the_last(self):
        """A node that can begin with one snapshot only, and cannot read it, rightly refuses to start."""
        if READ not in self.folder.failing:
            return
        now = self._older(self.database.age)
        found = now.open()
        if found.purged.index and sum(self._fit(found, now)) < 2:
            self.folder.spare(READ)
        now.close()

    def has_failed(self):
        """Whether something was refused since the last boot because it was told to be."""
        return self._refused or self.folder.failures > self._failures

    def heal(self):
        """Quick and sound from now on. A sync that hangs goes on hanging: nobody knows how to end it."""
        self.slow_us = 0
        self.hangs_until = 0
        self.full_until = 0
        self.folder.heal()
        if self._told_to_fail:
            self._told_to_fail = False
            self.database.fail_next_write(NEVER)
            self.mark.fail_next_write(NEVER)

    def slow_down(self):
        self.slow_us = self._random.choice((20 * MS, 100 * MS, 400 * MS))

    def hang(self, now):
        """Syncs that begin from now on do not end for some seconds."""
        self.hangs_until = now + self._random.randrange(SECOND, 8 * SECOND)

    def free_bytes(self, now):
        """How much room there is: plenty, or next to none. Writes take effect all the same."""
        return FULL_BYTES if now < self.full_until else ROOM_BYTES

    def _survived(self, count):
        survived, self._under_way = self._under_way[:count], self._under_way[count:]
        for change in survived:
            if isinstance(change, local.Write):
                self._kept = change.hard_state or self._kept
            if change is not None:
                self.synced(change)

    # ---------------------------------------------------------------- what a disk must not do, and the node must notice

    def forget(self):
        """While the node is down: the log comes back older than what the mark vouches for, which stays. What it holds now;
        None if there is no such state of it."""
        assert not self._under_way, "the node is down"
        for _ in range(FORGET_TRIES):
            lost = self._random.randint(1, self._random.choice((2, 20, 200)))
            age = 0 if self._random.random() < FORGET_ALL_SHARE else max(0, self.database.age - lost)
            older = self._older(age)
            found = older.open()
            wanted = age < self.database.age and self._is_noticeable(found, older) and self._has_snapshots(found, older)
            older.close()
            if wanted:
                self.database, self._kept = older.database, found.hard_state
                self.database.syncs_take_time = True
                self._look()
                return found
        return None

    def copy(self):
        """Return a copy of the whole disk of a stopped node, for `revert`."""
        return (
            self.database.older(self.database.age),
            deepcopy(self.mark.folder.files),
            deepcopy(self.folder.files),
        )

    def revert(self, copy):
        """Replace the whole disk of a stopped node with a copy. Nothing on the disk reveals that."""
        self.database, self.mark.folder.files, self.folder.files = copy
        self.database.syncs_take_time = True
        self._look()

    def renew(self, old, cluster_id):
        """While the node is down: as `DataDir.assign_new_id`, make sure that the mark names the old node. Returns what the log is
        purged up to, and the terms of its entries."""
        if self.mark.read_mark() is None:
            # If the disk is full, the ballast file makes room for this.
            full, self.no_room = self.no_room, 0
            self.mark.folder.syncs_take_time = False
            self.mark.create(durable_mark.initial_slots(durable_mark.DurableMark(node_id=old, cluster_id=cluster_id)))
            self.mark.folder.syncs_take_time = True
            self.no_room = full
            self._under_way.clear()
        found = self._older(self.database.age).open()
        ends = [first for first, _ in found.runs[1:]] + [found.last.index + 1]
        runs = zip(found.runs, ends, strict=False)
        return found.purged.index, tuple(term for (first, term), end in runs for _ in range(first, end))

    def _older(self, age):
        return MemoryLog(self.database.older(age))

    def _is_noticeable(self, found, older):
        """A promised term or vote is gone, or an entry that the mark names. (What is younger than the mark is no loss that
        anybody could notice.)"""
        known = self.mark.read_mark()
        if known is None:
            return False
        point = known.position
        if is_hard_state_older(found.hard_state, self.promised):
            return True
        if point.index > found.last.index:
            return True
        return point.index >= found.purged.index and older.position_at(point.index) != point

    def _has_snapshots(self, found, older):
        """The log can be gone on with: its beginning is in a snapshot, and no snapshot is of what it has lost."""
        fits = self._fit(found, older)
        return all(fits) and (found.purged.index == 0 or bool(fits))

    def _fit(self, found, log):
        """Of each good snapshot, whether this log goes on behind it."""
        purged, last = found.purged.index, found.last.index
        return [purged <= index <= last and log.position_at(index).term == term for index, term in self.good()]

    def damage_mark(self):
        """While the node is down: the mark cannot be read any more, or is gone; perhaps the log comes back older, too. What it
        holds; None if that is nothing, so that there is nothing to notice."""
        if self.mark.read_slots() is None:
            return None
        lost = self.forget() if self._random.random() < FORGET_TOO_SHARE else None
        found = lost or self._older(self.database.age).open()
        if lost is None and found.last == LogPosition() and found.hard_state == HardState():
            return None
        how = self._random.randrange(3)
        if how == 0:
            self.mark.lose()
        elif how == 1:
            self.mark.folder.cut(durable_mark.FILE_NAME, 0)
        else:
            for place in (0, 1):
                self.mark.damage(place)
        return found

    # ---------------------------------------------------------------- LogStore

    def open(self):
        self._refused = False
        self._failures = self.folder.failures
        return super().open()

    def write(self, writes):
        """See LogStore; safe only after `finish`."""
        for write in writes:
            with self._changing(write):
                super().write((write,))

    def _discard_suffix(self, first, hard_state):
        with self._changing(local.Write(0, first, (), hard_state)):
            super()._discard_suffix(first, hard_state)

    @contextmanager
    def _changing(self, change):
        before = self.database.unsynced
        with self._refusing():
            try:
                yield
            finally:
                # What failed may have taken effect all the same.
                if self.database.unsynced > before:
                    self._under_way.append(change)

    @contextmanager
    def _marking(self):
        before = self.mark.folder.unsynced
        with self._refusing():
            try:
                yield
            finally:
                # As above.
                if self.mark.folder.unsynced > before:
                    self._under_way.append(None)

    @contextmanager
    def _refusing(self):
        if self.no_room:
            self._refused = True
            self.counts["refused_for_room"] += 1
            raise DiskFull("there is no room")
        try:
            yield
        except DiskFailed:
            self._refused, self._told_to_fail = self._told_to_fail, False
            self.counts["writes_failed"] += self._refused
            raise

    def purge(self, index, beginning):
        with self._changing(Begun(index, 0, installed=False)):
            super().purge(index, beginning)

    def install_snapshot(self, index, term, chain, beginning, term_starts=()):
        """See LogStore; safe only after `finish`."""
        with self._changing(Begun(index, term, installed=True)):
            super().install_snapshot(index, term, chain, beginning, term_starts)


def _point(name):
    """(index, term) of a snapshot, by its name."""
    term, index = name.removesuffix(SUFFIX).split("-")
    return int(index), int(term)
