"""Schedules, loads and verifies this node's snapshots, and serves them to clients.

A snapshot is taken on request, or when two conditions hold: the log applied since the last snapshot has reached
`snapshot_log_bytes` or the size of that snapshot, whichever is larger, and the backoff has elapsed (`backoff_ms`). All
nodes apply the same log, so their snapshots would be due simultaneously. They are therefore staggered in member order.
The backoff is measured from when the last snapshot became due, not from when it started, so the nodes stay staggered.

*Early* snapshots are taken in between, so that a start replays few entries (`snapshot_replay_limit.py`). They are
staggered too. They do not count as the last snapshot above, so the *regular* snapshots keep their schedule.

A snapshot is also due after the backoff if the state has shrunk to a quarter, and by at least `snapshot_log_bytes`. A
prefix delete takes few bytes in the log, but without a new snapshot every restart would load all deleted keys and
delete them again.

While disk space is short, a snapshot is due at once when the log has used a quarter of the space above the reserve.
When that space is gone, it is also due if the state has shrunk by an eighth. Only a snapshot frees the space of the log
and of deleted keys, and a node that rejects writes would otherwise never take another.

A node takes one snapshot at a time. It aborts after `snapshot_max_ms`, or when a snapshot from the leader replaces the
state. A failure, even a full disk, affects only that snapshot: the node logs it and retries no earlier than
`snapshot_backoff_max_ms` later. A node that was started on a full disk writes no snapshots. If the disk cannot hold a
snapshot that a client requests, `memory_snapshot.py` takes it.

If the newest snapshot is removed while the rest of the store is intact, the node takes another at once. If other files
are lost too, it no longer uses the directory.

Consensus chooses the snapshot to load at startup, and reports when a snapshot from the leader has been installed.

A file can become corrupt after it was written, and then no node that needs it can catch up. If a snapshot cannot be
sent, or a peer rejects it, consensus requests a check, and this node reads the file once in the background. Only that
check can cause a deletion. A peer's report cannot, because a receiver with a faulty disk rejects every snapshot.

    corrupt      delete the file and take a new snapshot immediately, at the same index if necessary
    intact       log that the receiver's disk or the network is at fault
    unreadable   keep the file in case the disk recovers, but stop sending it; take a new snapshot immediately
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from danube_raft.config import MIB, NEVER
from danube_raft.errors import Corrupt, DiskFailed, NewerFormat, NoLeader
from danube_raft.kv.gc_tuning import gc_paused
from danube_raft.kv.machine import Machine
from danube_raft.kv.snapshot import SnapshotHeader
from danube_raft.node.condition import LOST_FILE, LOW_SPACE
from danube_raft.node.histogram import Histogram
from danube_raft.node.kv_server.background.job_worker import ABANDONED, JobFailure, JobSteps, Outcome
from danube_raft.node.kv_server.background.jobs import Job, JobService
from danube_raft.node.kv_server.background.memory import ShrinkDetector
from danube_raft.node.kv_server.background.memory_snapshot import MemorySnapshot
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles, decode_snapshot_meta, write_snapshot
from danube_raft.node.kv_server.background.snapshot_replay_limit import ReplayLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.node.kv_server.data.reads import ReadQueue
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.storage.disk_space import LOG_HEADROOM_BYTES
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.wire import local
from danube_raft.wire.cluster_operations import (
    SnapshotChunkOp,
    SnapshotChunkResult,
    SnapshotRow,
    SnapshotTakeOp,
    SnapshotTakeResult,
)
from danube_raft.wire.entry import unpack_configuration
from danube_raft.wire.local import Applied, Chain, GetChain, SnapshotDone, SnapshotUnusable
from danube_raft.wire.status import KvStatus

BACKOFF_FACTOR = 2
BACKOFF_MIN_MS = 2_000
ESTIMATED_BASE_DURATION_MS = 500
ESTIMATED_WRITE_BYTES_PER_MS = 32 << 10
SPARE_SPACE_DIVISOR = 4
MIN_RECLAIM_DIVISOR = 8
"""A lack of space triggers a snapshot only after this fraction of the usual amount of log, or of the state."""

log = logging.getLogger("danube_raft.kv_server")


def backoff_ms(duration_ms: int, max_ms: int) -> int:
    """Return the minimum interval between snapshots: `BACKOFF_FACTOR` times the last duration, within limits.

    The log is retained back to the older of two snapshots, so a long interval costs disk space: at 10 MB/s of log, 30
    seconds cost 2 x 300 MB. A short interval costs CPU time.
    """
    return min(max(BACKOFF_FACTOR * duration_ms, BACKOFF_MIN_MS), max_ms)


def estimate_duration_ms(state_bytes: int) -> int:
    """Estimate the duration of a snapshot before one has been measured. All members compute the same estimate."""
    return ESTIMATED_BASE_DURATION_MS + state_bytes // ESTIMATED_WRITE_BYTES_PER_MS


def check_snapshot(files: SnapshotFiles, meta: SnapshotMeta) -> JobSteps:
    """Verify a snapshot and delete it if it is corrupt. The result describes the corruption, or is empty."""
    yield
    try:
        for _frame in files.store.read(meta):
            yield
    except (Corrupt, NewerFormat) as error:
        files.store.delete(meta)
        return error.message.encode()
    return b""


class SnapshotService(Service):
    """Takes, verifies and loads the snapshots of one node.

    `discard_state` and `replace_state` act on the state of the whole kv-server.
    """

    def __init__(
        self,
        replica: Replica,
        read_queue: ReadQueue,
        files: SnapshotFiles,
        jobs: JobService,
        memory_snapshot: MemorySnapshot,
        discard_state: Callable[[], None],
        replace_state: Callable[[Machine, int], None],
    ) -> None:
        self.messages = {
            local.LoadSnapshot: self._load,
            local.SnapshotInstalled: self._install,
            local.RequestSnapshot: self._on_snapshot_request,
            local.CheckSnapshot: self._start_verification,
            Chain: self._on_chain_hash,
        }
        self.files = files
        self._replica = replica
        self._read_queue = read_queue
        self._replace_state = replace_state
        self._discard_state = discard_state
        self._jobs = jobs
        self._memory_snapshot = memory_snapshot

        self._state_bytes_at_last_snapshot = 0
        self._job: Job | None = None
        self._job_created_at = 0
        self._snapshot_in_progress = SnapshotDone(
            index=0, term=0, chain=b"", size_bytes=0, sha256=b"", stamp_ms=0, configuration=b""
        )
        """The snapshot in progress, without the fields that are available only on completion."""

        self.wakeup_applied_bytes_threshold = NEVER
        """The handler wakes this service when `Replica.applied_bytes` reaches this value."""
        self._applied_bytes_at_last_snapshot = 0
        """Value of `Replica.applied_bytes` from which log growth counts towards the next snapshot."""
        self._shrink_detector = ShrinkDetector(replica.config.snapshot_log_bytes)
        self._last_snapshot_due_at = 0
        self._backoff_ms = replica.config.snapshot_backoff_max_ms
        self._failure_backoff_until = 0
        """End of the backoff after a failure."""
        self._snapshot_due_at = NEVER

        self.wakeup_applied_work_threshold = NEVER
        """The handler wakes this service when `Machine.applied_work` reaches this value."""
        self._replay_limit = ReplayLimit(replica.config)
        self._early_snapshot_due_at = NEVER

        self._duration_histogram = Histogram()
        self._taken_snapshot_count = 0
        self._failed_snapshot_count = 0

    def start(self, now: int) -> None:  # noqa: ARG002
        """Send consensus the snapshots from which it may choose."""
        self._replica.send(self.files.describe_candidates())

    # ---------------------------------------------------------------- the state

    @gc_paused()
    def _load(self, message: local.LoadSnapshot, now: int) -> None:
        """Load the chosen snapshot or an empty state. If the snapshot is unusable, report the remaining candidates."""
        machine = self.files.load(message.index, message.term)
        if machine is None:
            self._replica.send(self.files.describe_candidates())
            return
        self._replace_state(machine, now)
        self._finish_load(machine, now)

    @gc_paused()
    def _install(self, message: local.SnapshotInstalled, now: int) -> None:
        """Switch to the leader's snapshot, unless this node has already applied its index."""
        if message.index <= self._replica.machine.applied_index:
            self._finish_load(self.files.install_without_loading(message.index, message.term), now)
            return
        # If the load fails, the process exits and has no use for the old state.
        self._discard_state()
        machine = self.files.install(message.index, message.term)
        self._replace_state(machine, now)
        self._finish_load(machine, now)

    def _finish_load(self, snapshot: Machine | SnapshotHeader, now: int) -> None:
        """Reset the schedule after a load, and report the snapshot and the applied index to consensus."""
        machine = self._replica.machine
        self._jobs.abandon(self._job)
        self._applied_bytes_at_last_snapshot = self._replica.applied_bytes
        self._snapshot_due_at = NEVER
        self._state_bytes_at_last_snapshot = machine.state_bytes
        self._last_snapshot_due_at = now
        self._set_backoff(estimate_duration_ms(machine.state_bytes))
        self._early_snapshot_due_at = NEVER
        self._replay_limit.reset(machine)
        self._replay_limit.pause(machine.state_bytes // ESTIMATED_WRITE_BYTES_PER_MS, now)

        meta = self.files.newest
        if meta is not None:
            self._replica.send(_build_snapshot_done_message(meta, snapshot.cluster_ms, snapshot.configuration))
        self._replica.send(Applied(machine.applied_index, machine.feature_level))
        self._shrink_detector.reset()
        self.wake()

    def state_shrunk(self, before_bytes: int, now: int) -> None:  # noqa: ARG002
        """Schedule a snapshot if the state has shrunk enough."""
        self._shrink_detector.observe(before_bytes, self._replica.machine.history.state_bytes)
        if self._shrink_detector.has_shrunk:
            self.wake(self._backoff_ends_at)
        if self._replica.condition.has(LOW_SPACE):
            self.wake()

    # ---------------------------------------------------------------- removed files

    def check_files(self, now: int) -> None:
        """Replace snapshots that were removed, or stop using all snapshots if a file of the store is lost."""
        if self._replica.condition.has(LOST_FILE):
            self.files.read_only = True
            self._jobs.abandon(self._job)
            while (meta := self.files.newest) is not None:
                self._discard_snapshot(meta)
        elif not self.files.read_only:
            with suppress(DiskFailed):
                self.files.store.restore_directory()
            self._replace_removed_snapshots(now)

    def _replace_removed_snapshots(self, now: int) -> None:
        while not self.is_busy:
            meta = self.files.newest
            if meta is None or not self.files.store.is_missing(meta):
                break
            log.warning("snapshot %s was removed, but a restart may need it: taking a new snapshot", meta.name)
            self._discard_snapshot(meta)
            self.request_snapshot(now)

    def _discard_snapshot(self, meta: SnapshotMeta) -> None:
        self.files.mark_unusable(meta)
        self._replica.send(SnapshotUnusable(meta.index, meta.term))

    # ---------------------------------------------------------------- disk space

    def condition_changed(self, now: int) -> None:  # noqa: ARG002
        if self._replica.space.free_bytes >= 0:
            self.wake()

    def _can_write_snapshot(self, now: int) -> bool:
        """Whether a snapshot is expected to fit on the disk, and to leave enough space for the log."""
        if self.files.read_only or now < self._failure_backoff_until:
            return False
        free_bytes = self._replica.space.free_bytes
        is_free_space_unknown = free_bytes < 0
        return is_free_space_unknown or free_bytes >= self._estimate_snapshot_bytes() + LOG_HEADROOM_BYTES

    def _can_write_early_snapshot(self, now: int) -> bool:
        """Whether a snapshot is also expected to leave the reserve, below which the node rejects writes."""
        spare_bytes = self._replica.space.spare_bytes
        is_space_short = 0 <= spare_bytes < self._estimate_snapshot_bytes()
        return not is_space_short and self._can_write_snapshot(now)

    def _estimate_snapshot_bytes(self) -> int:
        state_bytes = self._replica.machine.state_bytes
        newest = self.files.newest
        growth_bytes = max(0, state_bytes - self._state_bytes_at_last_snapshot)
        return state_bytes if newest is None else min(state_bytes, newest.size + growth_bytes)

    def _should_reclaim_space(self, now: int) -> bool:
        """Whether disk space is short, and a snapshot would free some."""
        status = self._replica.space
        if status.free_bytes < 0 or not self._can_write_snapshot(now):
            return False

        usual_log_bytes = self._applied_bytes_threshold - self._applied_bytes_at_last_snapshot
        new_log_bytes = self._replica.applied_bytes - self._applied_bytes_at_last_snapshot
        if new_log_bytes >= max(status.spare_bytes // SPARE_SPACE_DIVISOR, usual_log_bytes // MIN_RECLAIM_DIVISOR):
            return True

        freed_bytes = self._state_bytes_at_last_snapshot - self._replica.machine.state_bytes
        is_low = self._replica.condition.has(LOW_SPACE)
        return is_low and freed_bytes > max(self._state_bytes_at_last_snapshot // MIN_RECLAIM_DIVISOR, MIB)

    # ---------------------------------------------------------------- requests

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being written or verified."""
        return self._job is not None

    def request_snapshot(self, now: int) -> None:
        """Take a snapshot as soon as no job is running and the failure backoff has elapsed."""
        self._snapshot_due_at = max(now, self._failure_backoff_until)
        self.wake(self._snapshot_due_at)

    def _on_snapshot_request(self, message: local.RequestSnapshot, now: int) -> None:
        """Take a snapshot that covers `message.index` for a follower without a state, unless one exists.

        If the snapshot in progress turns out to be too old, the next request triggers another.
        """
        if self.is_busy:
            return
        newest = self.files.newest
        has_covering_snapshot = newest is not None and newest.index >= message.index
        if not has_covering_snapshot and self._replica.machine.applied_index >= message.index:
            self.request_snapshot(now)

    def _start_verification(self, message: local.CheckSnapshot, now: int) -> None:
        """Verify a snapshot. This is skipped while a new snapshot is written, because consensus sends that one next."""
        meta = self.files.find_retained(message.index, message.term)
        if meta is None:
            self._replica.send(SnapshotUnusable(message.index, message.term))
        elif not self.is_busy:
            on_done = partial(self._on_verification_done, meta)
            self._job = self._jobs.create(check_snapshot(self.files, meta), None, on_done, now)
            self._jobs.enqueue(self._job, now)

    def _on_chain_hash(self, message: Chain, now: int) -> None:
        """Pass the chain hash to the snapshot job that is waiting for it."""
        if self._job is not None and message.index == self._snapshot_in_progress.index:
            assert message.term == self._snapshot_in_progress.term, (
                "an applied entry is committed, so its term cannot change"
            )
            self._jobs.enqueue(self._job, now, message.chain)

    # ---------------------------------------------------------------- scheduling

    def tick(self, now: int) -> None:
        """Start a snapshot if one is due. The end of a job wakes this service."""
        self.wakeup_applied_bytes_threshold = NEVER
        self.wakeup_applied_work_threshold = NEVER
        if not self.is_busy:
            self._start_if_due(now)
        if not self.is_busy:
            self.wake(self._snapshot_due_at)
            if self._is_snapshot_needed:
                self.wake(self._backoff_ends_at)
            else:
                self.wakeup_applied_bytes_threshold = self._applied_bytes_threshold

            self.wake(self._early_snapshot_starts_at)
            if self._is_early_snapshot_needed:
                self.wake(self._early_snapshot_allowed_at)
            else:
                self.wakeup_applied_work_threshold = self._replay_limit.work_threshold

    def _start_if_due(self, now: int) -> None:
        machine = self._replica.machine
        if self._is_snapshot_needed and now >= self._backoff_ends_at:
            self._applied_bytes_at_last_snapshot = self._replica.applied_bytes
            self._shrink_detector.reset()
            self._replay_limit.reset(machine)
            self._last_snapshot_due_at = now
            self._snapshot_due_at = min(self._snapshot_due_at, now + self._stagger_delay_ms(machine))
        if self._should_reclaim_space(now):
            self._applied_bytes_at_last_snapshot = self._replica.applied_bytes
            self._snapshot_due_at = now
            self._shrink_detector.reset()

        if self._is_early_snapshot_needed and now >= self._early_snapshot_allowed_at:
            self._replay_limit.reset(machine)
            self._early_snapshot_due_at = min(self._early_snapshot_due_at, now + self._stagger_delay_ms(machine))

        if now >= self._snapshot_due_at:
            self._snapshot_due_at = NEVER
            self._early_snapshot_due_at = NEVER
            self._start_snapshot(now, is_early=False)
        elif now >= self._early_snapshot_starts_at:
            self._early_snapshot_due_at = NEVER
            if self._snapshot_due_at == NEVER and self._can_write_early_snapshot(now):
                self._start_snapshot(now, is_early=True)

    def _start_snapshot(self, now: int, *, is_early: bool) -> None:
        machine = self._replica.machine
        index = machine.applied_index
        term = machine.applied_term
        if self.files.read_only or index < self.files.min_next_snapshot_index:
            return

        self._snapshot_in_progress = _build_snapshot_done_message(
            SnapshotMeta(index, term, 0), machine.cluster_ms, machine.configuration, is_early=is_early
        )
        self._state_bytes_at_last_snapshot = machine.state_bytes
        self._job = self._jobs.create(write_snapshot(self.files, index, term), machine, self._on_snapshot_done, now)
        self._job_created_at = now
        self._replica.send(GetChain(index))

    def _set_backoff(self, duration_ms: int) -> None:
        self._backoff_ms = backoff_ms(duration_ms, self._replica.config.snapshot_backoff_max_ms)

    @property
    def _backoff_ends_at(self) -> int:
        return max(self._last_snapshot_due_at + self._backoff_ms, self._failure_backoff_until)

    @property
    def _applied_bytes_threshold(self) -> int:
        newest = self.files.newest
        last_snapshot_bytes = 0 if newest is None else newest.size
        return self._applied_bytes_at_last_snapshot + max(self._replica.config.snapshot_log_bytes, last_snapshot_bytes)

    @property
    def _is_snapshot_needed(self) -> bool:
        return self._replica.applied_bytes >= self._applied_bytes_threshold or self._shrink_detector.has_shrunk

    @property
    def _is_early_snapshot_needed(self) -> bool:
        return self._replica.machine.applied_work >= self._replay_limit.work_threshold

    @property
    def _early_snapshot_allowed_at(self) -> int:
        return max(self._replay_limit.allowed_at, self._failure_backoff_until)

    @property
    def _early_snapshot_starts_at(self) -> int:
        # A download may start during the stagger delay.
        return max(self._early_snapshot_due_at, self._early_snapshot_allowed_at)

    def _stagger_delay_ms(self, machine: Machine) -> int:
        """Return this node's stagger delay: the time that the preceding members need for their snapshots."""
        if not machine.configuration:
            return 0
        members = sorted(member.node_id for member in unpack_configuration(machine.configuration).members)
        if self._replica.identity.node_id not in members:
            return 0
        delay_per_member_ms = min(estimate_duration_ms(machine.state_bytes), self._backoff_ms // len(members))
        return members.index(self._replica.identity.node_id) * delay_per_member_ms

    # ---------------------------------------------------------------- results

    def _on_snapshot_done(self, outcome: Outcome, now: int) -> None:
        snapshot = self._snapshot_in_progress
        self._job = None
        self.wake()
        if isinstance(outcome, JobFailure):
            if outcome is not ABANDONED:
                self._failed_snapshot_count += 1
                self._failure_backoff_until = now + self._replica.config.snapshot_backoff_max_ms
                self._snapshot_due_at = self._failure_backoff_until
                log.warning("failed to take a snapshot at index %d: %s", snapshot.index, outcome.reason)
        else:
            duration_ms = now - self._job_created_at
            self._taken_snapshot_count += 1
            self._duration_histogram.observe(duration_ms * 1_000_000)
            self._set_backoff(duration_ms)
            self._replay_limit.pause(duration_ms, now)
            meta = decode_snapshot_meta(outcome)
            self.files.add(meta)
            self._replica.send(
                _build_snapshot_done_message(
                    meta, snapshot.stamp_ms, snapshot.configuration, is_early=snapshot.is_early
                )
            )

    def _on_verification_done(self, meta: SnapshotMeta, outcome: Outcome, now: int) -> None:
        self._job = None
        self.wake()
        if outcome == b"":
            log.warning(
                "the snapshot at index %d is intact, although it could not be sent or was rejected: check the disks of "
                "both nodes and the network",
                meta.index,
            )
        elif outcome is not ABANDONED:
            if isinstance(outcome, JobFailure):
                log.warning("failed to verify the snapshot at index %d: %s", meta.index, outcome.reason)
            else:
                corruption = outcome.decode(errors="replace")
                log.warning("%s; deleted the corrupt snapshot, taking a new one; check the disk", corruption)
                self._replica.counters["snapshots_damaged"] += 1
            self._discard_snapshot(meta)
            self._snapshot_due_at = max(now, self._failure_backoff_until)

    def report(self) -> KvStatus:
        newest = self.files.newest
        return {
            "snapshot_index": 0 if newest is None else newest.index,
            "snapshot_bytes": 0 if newest is None else newest.size,
            "snapshot_pid": 0 if self._job is None else self._jobs.pid,
            "snapshots_taken": self._taken_snapshot_count,
            "snapshots_failed": self._failed_snapshot_count,
            "snapshot_seconds": self._duration_histogram.report(),
        }

    # ---------------------------------------------------------------- operators

    def take_for_client(self, request: ClientRequest, now: int) -> None:
        """Serve `snapshot_take`, whose argument is the index that the snapshot must cover (0: the applied index).

        The request never waits. The response has the newest snapshot if that covers the index. Otherwise the node takes
        a snapshot, and the client polls with the same index until it is complete.

        The applied index is at least the index of any linearizable read that this node has served. A client that first
        performs such a read therefore gets a snapshot with every write that was acknowledged before the read.
        """
        applied_index = self._replica.machine.applied_index
        if not applied_index:
            raise NoLeader("this node has not applied any entry yet; try another node")

        index = request.parse(SnapshotTakeOp).index or applied_index
        self._replace_removed_snapshots(now)
        meta = self.files.newest
        if meta is None or meta.index < index:
            meta = self._memory_snapshot.find_covering(index, now)
        if meta is not None:
            self._replay_limit.record_download(now, is_complete=False)
            snapshot_info = SnapshotRow(meta.index, meta.term, meta.size, meta.sha256)
            self._replica.respond(request, SnapshotTakeResult(index, snapshot_info))
            return

        # If the snapshot in progress turns out to be too old, the client's next poll triggers another.
        if applied_index >= index and not self.is_busy:
            if self._can_write_snapshot(now):
                self.request_snapshot(now)
            else:
                self._memory_snapshot.take(now)
        self._replica.respond(request, SnapshotTakeResult(index, None))

    def serve_chunk(self, request: ClientRequest, now: int) -> None:
        """Serve `snapshot_chunk`, which returns raw bytes of a snapshot file. The file contains its own checksum.

        The chunk is None if the snapshot has been replaced or never existed.
        """
        op = request.parse(SnapshotChunkOp)
        size = min(op.max_bytes, self._replica.config.page_max_bytes)
        chunk = self._memory_snapshot.read_chunk(op.index, op.term, op.offset, size, now)
        try:
            if chunk is None:
                chunk = self.files.store.read_chunk(SnapshotMeta(op.index, op.term, 0), op.offset, size)
        except DiskFailed:
            newest = self.files.newest
            if newest is not None and (newest.index, newest.term) == (op.index, op.term):
                raise
        self._read_queue.spend_budget(0, len(chunk or b""))
        is_complete = chunk is None or len(chunk) < size
        self._replay_limit.record_download(now, is_complete=is_complete)
        if is_complete:
            self.wake()
        self._replica.respond(request, SnapshotChunkResult(chunk))


def _build_snapshot_done_message(
    meta: SnapshotMeta, stamp_ms: int, configuration: bytes, *, is_early: bool = False
) -> SnapshotDone:
    return SnapshotDone(meta.index, meta.term, meta.chain, meta.size, meta.sha256, stamp_ms, configuration, is_early)
