"""The simulated disk of one node: an in-memory log and snapshots. An fsync can be slow, hang or fail, and a crash loses
unsynced writes.

The real log-writer's `write` returns when the data is durable. Here it returns immediately, with the change visible but
not durable. The caller withholds the log-writer's output until `finish_sync` makes the change durable, after the delay
that `start_sync` returns. A crash in between keeps an arbitrary prefix of the unacknowledged writes. (The real log
stores writes that are synced together as one record, so it keeps all or none of them.) Each write is atomic, because a
torn record fails its checksum and is dropped when the log is opened; tests/storage tears real files. Purges and
snapshot installation points are ordinary changes, except that nothing waits for the fsync of a purge.

`on_durable` is called for each change when it becomes durable, including changes that survive a crash.

The durable mark is on the same disk. Its writes and the log's writes share one order, and a crash keeps a prefix of
that order. A background write joins that order when the log-writer waits for it. Until then it takes time of its own,
and a crash keeps, tears or loses it, whatever happens to the log.
`roll_back_log` and `corrupt_mark` model worse failures, which the node must detect.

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
from tests.simulator.memory_files import COMMIT, READ, WRITE, MemoryDirectory, MemoryMark
from tests.simulator.memory_log import AFTER, BEFORE, NEVER, MemoryLog
from tests.simulator.schedule import MS, SECOND

ROLLBACK_ATTEMPTS = 8
WHOLE_LOG_LOSS_CHANCE = 0.2  # the chance that a rollback loses the whole log
ROLLBACK_WITH_CORRUPT_MARK_CHANCE = 0.4  # the chance that a corrupt mark comes with a log rollback


class LogStartChange(NamedTuple):
    """The log now starts after `index`.

    If `installed`, a snapshot at (index, term) was installed. Otherwise the log was purged, and `term` is 0.
    """

    index: int
    term: int
    installed: bool


class SimulatedMarkFile(MemoryMark):
    """A durable mark whose writes are durable only after `Disk.finish_sync`. `track_write` wraps each write."""

    def __init__(self, track_write, disk):
        super().__init__()
        self.directory.syncs_take_time = True
        self._track_write = track_write
        self._disk = disk
        self._background_write = None
        self._background_write_ends_at = 0

    def create(self, slots):
        with self._track_write():
            super().create(slots)

    def write(self, slot_index, slot):
        assert self._background_write is None, "two writes of the mark are in flight"
        with self._track_write():
            super().write(slot_index, slot)
        self._disk.add_serial_sync()

    def start_write(self, slot_index, slot):
        assert self._background_write is None, "two writes of the mark are in flight"
        assert not self._disk.unsynced, "the mark may become durable before the log"
        now = self._disk.read_clock()
        self._background_write = (slot_index, slot)
        self._background_write_ends_at = now + self._disk.draw_sync_us(now) + self._disk.min_sync_us
        self._disk.sync_completes_at = max(self._disk.sync_completes_at, self._background_write_ends_at)

    @property
    def is_writing(self):
        return self._background_write is not None and self._disk.read_clock() < self._background_write_ends_at

    def finish_write(self):
        if self._background_write is None:
            return
        is_waiting, write, self._background_write = self.is_writing, self._background_write, None
        self._disk.blocked_until = max(self._disk.blocked_until, self._background_write_ends_at)
        self.directory.syncs_take_time = is_waiting
        try:
            with self._track_write():
                super().write(*write)
        finally:
            self.directory.syncs_take_time = True

    def crash_background_write(self, rng):
        """Return whether the write is torn."""
        if self._background_write is None:
            return False
        slot_index, slot = self._background_write
        kept_bytes = rng.choice((0, len(slot) // 2, len(slot))) if self.is_writing else len(slot)
        offset, self._background_write = durable_mark.SLOT_OFFSETS[slot_index], None
        self.directory.files[durable_mark.FILE_NAME][offset : offset + kept_bytes] = slot[:kept_bytes]
        return 0 < kept_bytes < len(slot)


AMPLE_FREE_BYTES = 1 << 50
LOW_FREE_BYTES = 1 << 20


class Disk(MemoryLog):
    """A node's log, durable `mark` and snapshot `directory`. Fsyncs take virtual time. It survives node restarts."""

    def __init__(self, rng, on_durable, read_clock=lambda: 0):
        super().__init__()
        self.read_clock = read_clock
        self._refresh_log_bounds()
        self.database.syncs_take_time = True
        self.mark = SimulatedMarkFile(self._track_mark_write, self)
        self.directory = MemoryDirectory()
        self.directory.on_open = self._protect_last_usable_snapshot
        self._rng = rng
        self.on_durable = on_durable
        self._unsynced_changes = []
        """The changes that are not durable yet, in order. None stands for a write of the mark."""
        self._silently_corrupted_snapshots = set()
        """The names of the snapshots that were corrupted while the node was running, without its knowledge."""
        self._durable_hard_state = HardState()
        self.acknowledged_hard_state = HardState()
        """The newest term and vote that the node may have sent to a peer."""
        self._mean_sync_us = rng.choice((100, 300, 1_000, 5 * MS))
        self.max_extra_sync_us = 0
        """The maximum random delay that is added to each fsync while the disk is slow."""
        self.min_sync_us = 0
        """The time that each fsync takes at least. Unlike the other delays, it counts several times per iteration."""
        self.blocked_until = 0
        """The virtual time at which the fsyncs that the log-writer has waited for so far have taken that long."""
        self.sync_hangs_until = 0
        self.low_space_until = 0
        """The virtual time until which the disk reports almost no free space."""
        self.disk_full_generation = 0
        """The number of disk-full faults since the disk last had free space. 0 means that it is not full."""
        self.sync_completes_at = 0
        """The virtual time at which the last fsync completes."""
        self.slow_sync_count = 0
        self.counts = Counter()
        """Counts the effects of disk faults, such as crashes that lost or kept unsynced writes."""
        self._is_sync_hung = False
        self._is_write_failure_armed = self._has_injected_failure = False
        self._snapshot_failure_count_at_boot = 0

    # ---------------------------------------------------------------- fault injection

    def draw_sync_us(self, now):
        duration_us = round(self._rng.expovariate(1 / self._mean_sync_us)) + 20
        if self.max_extra_sync_us:
            extra_us = self._rng.randrange(self.max_extra_sync_us)
            self.counts["syncs_slowed"] += extra_us > MS
            duration_us += extra_us
        return duration_us + max(0, self.sync_hangs_until - now)

    def add_serial_sync(self):
        self.blocked_until = max(self.blocked_until, self.read_clock()) + self.min_sync_us

    def start_sync(self, now):
        duration_us = max(self.draw_sync_us(now), self.blocked_until - now)
        self._is_sync_hung = self.sync_hangs_until > now
        self.slow_sync_count += duration_us > 20 * MS
        self.sync_completes_at = max(self.sync_completes_at, now + duration_us)
        return duration_us

    def finish_sync(self):
        self.counts["syncs_hung"] += self._is_sync_hung
        self.database.sync()
        self.mark.directory.finish_sync()
        self._report_durable_changes(len(self._unsynced_changes))
        self.acknowledged_hard_state = self._durable_hard_state

    def crash(self):
        """Lose a random suffix of the unsynced changes, as in a power failure, or none, as in a process crash."""
        pending_count, unsynced_count = len(self._unsynced_changes), self.database.unsynced
        assert unsynced_count == self.unsynced, "the disk has an untracked unsynced change"
        surviving_count = pending_count if self._rng.random() < 0.3 else self._rng.randint(0, pending_count)
        surviving_log_change_count = sum(change is not None for change in self._unsynced_changes[:surviving_count])
        is_mark_torn = (
            self._unsynced_changes[surviving_count : surviving_count + 1] == [None] and self._rng.random() < 0.9
        )
        self.database.crash(surviving_log_change_count)
        self._refresh_log_bounds()
        self.mark.directory.discard_unsynced(surviving_count - surviving_log_change_count, torn=is_mark_torn)
        is_mark_torn |= self.mark.crash_background_write(self._rng)
        self.mark.close()
        self.counts["unsynced_kept"] += surviving_log_change_count > 0
        self.counts["unsynced_lost"] += surviving_log_change_count < unsynced_count
        self.counts["unsynced_torn"] += 0 < surviving_log_change_count < unsynced_count
        self.counts["mark_torn"] += is_mark_torn
        self._report_durable_changes(surviving_count)
        self._unsynced_changes.clear()
        self.directory.crash(self._rng)
        self._silently_corrupted_snapshots.clear()
        self.sync_completes_at = self.blocked_until = 0

    @property
    def unsynced(self):
        """The number of log changes that are not durable yet."""
        return sum(change is not None for change in self._unsynced_changes)

    @property
    def is_busy(self):
        return bool(self._unsynced_changes)

    @property
    def log_bounds(self):
        """(purged index, last index) of the log, including changes that are not durable yet."""
        return self._purged_position.index, self._last_position.index

    def _refresh_log_bounds(self):
        """Read the log's bounds while the node is down. The first call also initializes the log's format."""
        super().open()
        self.close()

    def readable_snapshots(self):
        """Return (index, term) of each readable snapshot, newest last."""
        return tuple(map(_parse_snapshot_name, self.directory.readable_snapshots()))

    def presumed_intact_snapshots(self):
        """Return (index, term) of each snapshot that is readable or was silently corrupted, newest last."""
        readable_names = self.directory.readable_snapshots()
        return tuple(
            _parse_snapshot_name(name)
            for name in self.directory.snapshot_names
            if name in readable_names or name in self._silently_corrupted_snapshots
        )

    def has_corrupt_snapshot_after(self, index):
        """Whether a snapshot with a higher index exists and is unreadable."""
        readable_names = self.directory.readable_snapshots()
        return any(
            _parse_snapshot_name(name)[0] > index
            for name in self.directory.snapshot_names
            if name not in readable_names
        )

    def corrupt_newest_snapshot_silently(self):
        """Corrupt the newest snapshot while the node is running."""
        newest_names = self.directory.snapshot_names[-1:]
        if self.corrupt_newest_snapshot():
            self._silently_corrupted_snapshots.update(newest_names)
            self.counts["snapshots_silently_corrupted"] += 1

    def corrupt_newest_snapshot(self):
        """Flip a bit in the newest snapshot or truncate it, unless it is the last usable one. Returns True if so."""
        readable_names = [
            name for name in self.directory.readable_snapshots() if _parse_snapshot_name(name)[0] >= self.log_bounds[0]
        ]
        if len(readable_names) < 2:
            return False
        name = readable_names[-1]
        size = len(self.directory.files[name])
        if self._rng.random() < 0.3:
            self.directory.truncate(name, self._rng.randrange(size))
        else:
            self.directory.flip_bit(name, self._rng.randrange(size), self._rng.randrange(8))
        return True

    @property
    def has_recoverable_state(self):
        """Whether a node can start from this disk, which needs the whole log or a snapshot that the log continues."""
        purged_index, last_index = self.log_bounds
        return purged_index == 0 or any(purged_index <= index <= last_index for index, _ in self.readable_snapshots())

    def lose_snapshots(self, *, corrupt):
        """Delete all snapshots of a stopped node or, with `corrupt`, corrupt all of them."""
        for name in self.directory.snapshot_names:
            if corrupt:
                self.directory.flip_bit(name, self._rng.randrange(len(self.directory.files[name])))
            else:
                del self.directory.files[name]
        self.counts["snapshots_lost"] += 1

    def fail_next_write(self, mark_failure_timing=NEVER):
        """Fail the next log write, before or after it takes effect.

        With `mark_failure_timing`, fail a mark write instead.
        """
        if self._is_write_failure_armed:
            return
        self._is_write_failure_armed = True
        if mark_failure_timing != NEVER:
            self.mark.fail_next_write(mark_failure_timing)
        else:
            self.database.fail_next_write(self._rng.choice((BEFORE, AFTER)))

    def fail_next_snapshot_write(self):
        """Fail the next write or rename of a snapshot with an I/O error."""
        operation, failure_timing = self._rng.choice(((WRITE, BEFORE), (COMMIT, BEFORE), (COMMIT, AFTER)))
        self.directory.fail_next(operation, failure_timing)

    def fail_snapshot_read(self, successes_before_failure):
        """Fail a snapshot read with an I/O error, after `successes_before_failure` successful reads."""
        self.directory.fail_next(READ, successes_before_failure=successes_before_failure)

    def _protect_last_usable_snapshot(self):
        """Disarm a read fault if only one snapshot is usable, because the node would then correctly fail to start."""
        if READ not in self.directory.operations_set_to_fail:
            return
        current_log = self._copy_log_at_batch(self.database.durable_batch_count)
        recovered_log = current_log.open()
        if recovered_log.purged.index and sum(self._check_snapshots_match_log(recovered_log, current_log)) < 2:
            self.directory.disarm(READ)
        current_log.close()

    def has_failed(self):
        """Whether an injected failure has occurred since the last boot."""
        return self._has_injected_failure or self.directory.failure_count > self._snapshot_failure_count_at_boot

    def heal(self):
        """End all disk faults. An fsync that already hangs still completes at its scheduled time."""
        self.max_extra_sync_us = 0
        self.sync_hangs_until = 0
        self.low_space_until = 0
        self.directory.heal()
        if self._is_write_failure_armed:
            self._is_write_failure_armed = False
            self.database.fail_next_write(NEVER)
            self.mark.fail_next_write(NEVER)

    def slow_down(self):
        self.max_extra_sync_us = self._rng.choice((20 * MS, 100 * MS, 400 * MS))

    def hang(self, now):
        """Block all fsyncs that start in the next few seconds until the end of that period."""
        self.sync_hangs_until = now + self._rng.randrange(SECOND, 8 * SECOND)

    def free_bytes(self, now):
        """Return the reported free space. Writes succeed even when it is low."""
        return LOW_FREE_BYTES if now < self.low_space_until else AMPLE_FREE_BYTES

    def _report_durable_changes(self, change_count):
        durable_changes, self._unsynced_changes = (
            self._unsynced_changes[:change_count],
            self._unsynced_changes[change_count:],
        )
        for change in durable_changes:
            if isinstance(change, local.Write):
                self._durable_hard_state = change.hard_state or self._durable_hard_state
            if change is not None:
                self.on_durable(change)

    # ---------------------------------------------------------------- data loss that the node must detect

    def roll_back_log(self):
        """Roll back a stopped node's log to before its durable mark, which stays unchanged.

        Returns the recovered state of the older log, or None if no suitable older state was found.
        """
        assert not self._unsynced_changes, "the node must be down"
        for _ in range(ROLLBACK_ATTEMPTS):
            lost_batch_count = self._rng.randint(1, self._rng.choice((2, 20, 200)))
            batch_count = (
                0
                if self._rng.random() < WHOLE_LOG_LOSS_CHANCE
                else max(0, self.database.durable_batch_count - lost_batch_count)
            )
            older_log = self._copy_log_at_batch(batch_count)
            recovered_log = older_log.open()
            is_usable_rollback = (
                batch_count < self.database.durable_batch_count
                and self._is_data_loss_detectable(recovered_log, older_log)
                and self._has_usable_snapshots(recovered_log, older_log)
            )
            older_log.close()
            if is_usable_rollback:
                self.database, self._durable_hard_state = older_log.database, recovered_log.hard_state
                self.database.syncs_take_time = True
                self._refresh_log_bounds()
                return recovered_log
        return None

    def copy_image(self):
        """Return a copy of the whole disk of a stopped node, for `revert`."""
        return (
            self.database.copy_at_batch_count(self.database.durable_batch_count),
            deepcopy(self.mark.directory.files),
            deepcopy(self.directory.files),
        )

    def revert(self, disk_image):
        """Replace the whole disk of a stopped node with a copy. Nothing on the disk reveals that."""
        self.database, self.mark.directory.files, self.directory.files = disk_image
        self.database.syncs_take_time = True
        self._refresh_log_bounds()

    def prepare_for_new_node_id(self, old_node_id, cluster_id):
        """Make the durable mark of a stopped node name its old ID, as `DataDir` does before it assigns a new ID.

        Returns the log's purged index, and the terms of its entries.
        """
        if self.mark.read_mark() is None:
            # On a real full disk, deleting the ballast file frees the space for this write.
            disk_full_generation, self.disk_full_generation = self.disk_full_generation, 0
            self.mark.directory.syncs_take_time = False
            slots = durable_mark.initial_slots(durable_mark.DurableMark(node_id=old_node_id, cluster_id=cluster_id))
            try:
                self.mark.create(slots)
            except DiskFailed:
                # The failure was armed before the node stopped. A real node retries, at the latest at its next start.
                self.mark.close()
                self.mark.create(slots)
            self.mark.directory.syncs_take_time = True
            self.disk_full_generation = disk_full_generation
            self._unsynced_changes.clear()
        recovered_log = self._copy_log_at_batch(self.database.durable_batch_count).open()
        term_end_indexes = [first_index for first_index, _ in recovered_log.runs[1:]] + [recovered_log.last.index + 1]
        term_ranges = zip(recovered_log.runs, term_end_indexes, strict=False)
        return recovered_log.purged.index, tuple(
            term for (first_index, term), end_index in term_ranges for _ in range(first_index, end_index)
        )

    def _copy_log_at_batch(self, batch_count):
        return MemoryLog(self.database.copy_at_batch_count(batch_count))

    def _is_data_loss_detectable(self, recovered_log, older_log):
        """Whether the rollback loses an acknowledged term or vote, or the entry that the mark names.

        The loss of entries that are newer than the mark is undetectable.
        """
        stored_mark = self.mark.read_mark()
        if stored_mark is None:
            return False
        mark_position = stored_mark.position
        if is_hard_state_older(recovered_log.hard_state, self.acknowledged_hard_state):
            return True
        if mark_position.index > recovered_log.last.index:
            return True
        return (
            mark_position.index >= recovered_log.purged.index
            and older_log.position_at(mark_position.index) != mark_position
        )

    def _has_usable_snapshots(self, recovered_log, older_log):
        """Whether the older log is usable: a snapshot covers its purged prefix, and no snapshot is ahead of it."""
        snapshot_matches = self._check_snapshots_match_log(recovered_log, older_log)
        return all(snapshot_matches) and (recovered_log.purged.index == 0 or bool(snapshot_matches))

    def _check_snapshots_match_log(self, recovered_log, log):
        """Return, for each readable snapshot, whether `log` continues it."""
        purged_index, last_index = recovered_log.purged.index, recovered_log.last.index
        return [
            purged_index <= index <= last_index and log.position_at(index).term == term
            for index, term in self.readable_snapshots()
        ]

    def corrupt_mark(self):
        """Corrupt or delete a stopped node's durable mark, and sometimes also roll back its log.

        Returns the recovered state of the log, or None if the disk is empty, so that there is no loss to detect.
        """
        if self.mark.read_slots() is None:
            return None
        rolled_back_log = self.roll_back_log() if self._rng.random() < ROLLBACK_WITH_CORRUPT_MARK_CHANCE else None
        recovered_log = rolled_back_log or self._copy_log_at_batch(self.database.durable_batch_count).open()
        if rolled_back_log is None and recovered_log.last == LogPosition() and recovered_log.hard_state == HardState():
            return None
        corruption_kind = self._rng.randrange(3)
        if corruption_kind == 0:
            self.mark.delete_file()
        elif corruption_kind == 1:
            self.mark.directory.truncate(durable_mark.FILE_NAME, 0)
        else:
            for slot_index in (0, 1):
                self.mark.corrupt_slot(slot_index)
        return recovered_log

    # ---------------------------------------------------------------- LogStore

    def open(self):
        self._has_injected_failure = False
        self._snapshot_failure_count_at_boot = self.directory.failure_count
        return super().open()

    def write(self, writes):
        """See LogStore. The writes are durable only after `finish_sync`."""
        for write in writes:
            with self._track_log_change(write):
                super().write((write,))
        self.add_serial_sync()

    def _discard_suffix(self, first, hard_state):
        with self._track_log_change(local.Write(0, first, (), hard_state)):
            super()._discard_suffix(first, hard_state)

    @contextmanager
    def _track_log_change(self, change):
        previous_unsynced_count = self.database.unsynced
        with self._track_injected_failure():
            try:
                yield
            finally:
                # A failed write may still have taken effect.
                if self.database.unsynced > previous_unsynced_count:
                    self._unsynced_changes.append(change)

    @contextmanager
    def _track_mark_write(self):
        previous_unsynced_count = self.mark.directory.unsynced
        with self._track_injected_failure():
            try:
                yield
            finally:
                # A failed write may still have taken effect.
                if self.mark.directory.unsynced > previous_unsynced_count:
                    self._unsynced_changes.append(None)

    @contextmanager
    def _track_injected_failure(self):
        if self.disk_full_generation:
            self._has_injected_failure = True
            self.counts["writes_failed_disk_full"] += 1
            raise DiskFull("no space left on the simulated disk")
        try:
            yield
        except DiskFailed:
            self._has_injected_failure, self._is_write_failure_armed = self._is_write_failure_armed, False
            self.counts["writes_failed"] += self._has_injected_failure
            raise

    def purge(self, index, log_base):
        with self._track_log_change(LogStartChange(index, 0, installed=False)):
            super().purge(index, log_base)

    def install_snapshot(self, index, term, chain, log_base, term_starts=()):
        """See LogStore. The change is durable only after `finish_sync`."""
        with self._track_log_change(LogStartChange(index, term, installed=True)):
            super().install_snapshot(index, term, chain, log_base, term_starts)
        self.add_serial_sync()


def _parse_snapshot_name(name):
    """Return (index, term) of a snapshot, from its file name."""
    term, index = name.removesuffix(SUFFIX).split("-")
    return int(index), int(term)
