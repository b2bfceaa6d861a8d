"""The log-writer: the only process that accesses the log on disk.

- Consensus sends Write, InstallPoint, Purge, ReadLog and snapshot jobs. The log-writer executes them in the order in
  which they arrive, except that reads of entries and snapshot chunks go first: they concern only durable data, and
  a node that catches up would otherwise wait for several fsyncs per read. So does a request for the log's outline, if
  its result is already known.
- Consecutive Writes share one fsync, up to 1/`MIN_FSYNCS_PER_UNACKED_WINDOW` of the credit that consensus has for
  unacknowledged writes. Writes that arrive during an fsync share the next one, so the first group's ack returns credit
  while the second group is being written. A CommitIndex within a group takes effect after the group's fsync, never
  before a preceding write.
- Writes are numbered 1, 2, 3 … within a boot. `Durable(seq)` is sent only after the fsync that covers seq, and after
  the term and vote are also in the durable mark (`storage/mark_keeper.py`).
- A failed write is never acknowledged and never retried. The error propagates from `tick` and terminates the process.
- If a file of the store is lost (`storage/store_files.py`), the process reports that instead of exiting, because a
  restart would discard the state in memory. From then on it only reads, through the files that it has open.
- If the log is corrupt, or has lost a vote or an acknowledged entry, the process exits with RaftStateLost. At startup
  this happens before it sends anything. The supervisor then assigns the node a new ID.
- If the leader's snapshot contradicts the hash chain of this log, the process exits with HistoryConflict.
- The durable mark is advanced over new entries in the background, so no put waits for a second fsync.
- Snapshot chunks pass through this process because it is allowed to block on the disk (`snapshot_io.py`).

Consensus decides which entries to write, truncate or purge.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from danube_raft.config import NEVER
from danube_raft.errors import Corrupt, Fatal, HistoryConflict, RaftStateLost
from danube_raft.node.boot import Boot
from danube_raft.node.handler import CONSENSUS, LOG, Handler
from danube_raft.node.histogram import Histogram, Stopwatch, null_stopwatch
from danube_raft.node.log_writer.snapshot_io import SnapshotIo
from danube_raft.storage.durable_mark import MarkFile
from danube_raft.storage.log_store import LogStore
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.storage.recovery import LogBase
from danube_raft.wire import local
from danube_raft.wire.entry import entry_bytes
from danube_raft.wire.status import LogStatus
from danube_raft.wire.term_starts import pack_term_starts, unpack_term_starts

MIN_FSYNCS_PER_UNACKED_WINDOW = 4
"""A group of writes is closed at this fraction (1/n) of `unacked_write_max_bytes`."""
FREE_SPACE_DIVISOR = 32
"""The free space is measured again after this fraction of it was written, because a burst can fill a small volume
within `space_check_ms`."""
MIN_BYTES_PER_SPACE_CHECK = 256 << 10
PURGE_COST_BYTES = 64 << 20
"""A purge counts as a write of this size, so that on a small volume the space that it frees is noticed at once."""

_MUTATING_JOBS = local.Write | local.InstallPoint | local.Purge | local.StageChunk | local.CommitIndex | local.DiskTest
_DURABLE_READ_JOBS = local.ReadLog | local.GetChain | local.ReadChunk
"""Their results stay correct if later writes are dropped."""
_Job = _MUTATING_JOBS | _DURABLE_READ_JOBS | local.GetOutline


class LogWriter(Handler):
    """Handler of the log-writer process.

    `mark_file` holds the durable mark of the log in `store`. `snapshot_io` reads and writes snapshot chunks.
    `stopwatch` times the synced writes. `free_bytes` measures the free disk space, which is reported to consensus every
    `space_check_ms`, and after the log has used a part of that space. `find_lost_file` checks the store's files.
    """

    name = LOG

    def __init__(
        self,
        boot: Boot,
        store: LogStore,
        mark_file: MarkFile,
        snapshot_io: SnapshotIo,
        stopwatch: Stopwatch = null_stopwatch,
        free_bytes: Callable[[], int] | None = None,
        find_lost_file: Callable[[], str] | None = None,
    ) -> None:
        super().__init__()
        config = boot.config
        self._store = store
        self._durable_mark_keeper = MarkKeeper(
            mark_file, store, config.mark_interval_ms, boot.identity.node_id, boot.identity.cluster_id
        )
        self._previous_node_ids = boot.replaces
        self._snapshot_io = snapshot_io
        self._pid = boot.pid
        self._write_group_max_bytes = config.unacked_write_max_bytes // MIN_FSYNCS_PER_UNACKED_WINDOW

        self._jobs: deque[_Job] = deque()
        self._reads: list[local.ReadLog | local.ReadChunk] = []
        self._has_just_read = False
        """Whether the last iteration has served only reads."""
        self._stopwatch = stopwatch
        self._fsync_durations = Histogram()

        self._measure_free_bytes = free_bytes
        self._read_only = boot.read_only
        self._disk_space_check_interval_ms = config.space_check_ms
        if boot.read_only:
            # The supervisor waits for this measurement before it lets the node write again.
            self._disk_space_check_interval_ms = min(config.space_check_ms, local.FILE_CHECK_INTERVAL_MS)

        self._find_lost_file = find_lost_file
        self._lost_file = ""
        self._next_file_check_at = NEVER
        self._next_disk_space_check_at = NEVER
        self._bytes_until_disk_space_check = NEVER

        self._last_write_seq = 0
        self._reported_last_term = 0
        """The term of the last entry when an ack last carried the term starts."""
        self._now = 0
        self._ready = False

    @property
    def ready(self) -> bool:
        """Whether the log was recovered."""
        return self._ready

    def start(self, now: int) -> None:
        """Recover the log and report it to consensus. Raises RaftStateLost, NewerFormat or DiskFailed."""
        self._now = now
        recovered_log = self._durable_mark_keeper.open(now, self._previous_node_ids, read_only=self._read_only)
        self._next_disk_space_check_at = NEVER if self._measure_free_bytes is None else now
        self._next_file_check_at = NEVER if self._find_lost_file is None else now
        self._ready = True

        self._send(
            local.Recovered(
                hard_state=recovered_log.hard_state,
                purged_index=recovered_log.purged.index,
                purged_term=recovered_log.purged.term,
                last_index=recovered_log.last.index,
                last_stamp_ms=recovered_log.last_stamp_ms,
                runs=recovered_log.runs,
                configurations=recovered_log.configurations,
                pid=self._pid,
                commit_index=min(self._durable_mark_keeper.commit_index, recovered_log.last.index),
                chain=recovered_log.last.chain,
                term_starts=pack_term_starts(self._store.term_starts),
            )
        )

    def receive(self, edge: str, message: Any, now: int) -> None:
        """Queue a message for `tick`, so that writes that arrive together share one fsync."""
        assert edge == CONSENSUS
        assert isinstance(message, _Job), f"unexpected message for the log-writer: {type(message).__name__}"
        assert not (self._read_only and isinstance(message, _MUTATING_JOBS)), "a read-only node must not write"
        self._now = now
        if isinstance(message, local.ReadLog | local.ReadChunk):
            self._reads.append(message)
        else:
            self._jobs.append(message)

    def tick(self, now: int) -> None:
        """Execute the queued jobs, up to one full group of writes or the same number of bytes read.

        Any error terminates the process, unless a lost file explains it.
        """
        self._now = now
        if now >= self._next_file_check_at:
            self._check_files()
        try:
            self._execute_due_work(now)
        except Fatal:
            if not self._check_files():
                raise

    def _check_files(self) -> bool:
        """Report to consensus, and return, whether a file is lost."""
        if self._find_lost_file is not None:
            self._lost_file = self._lost_file or self._find_lost_file()
            self._next_file_check_at = self._now + local.FILE_CHECK_INTERVAL_MS
            self._send(local.FileCheck(self._lost_file))
        if self._lost_file:
            self._measure_free_bytes = None
            self._next_disk_space_check_at = NEVER
            self._durable_mark_keeper.tick_at = NEVER
            self._store.resume_reads()
        return bool(self._lost_file)

    def _execute_due_work(self, now: int) -> None:
        self._durable_mark_keeper.tick(now)

        processed_bytes = 0
        # Reads get an iteration of their own, so that their results leave before the next fsync starts.
        may_read = not (self._has_just_read and self._jobs)
        try:
            self._has_just_read = may_read and (self._send_outline_early() or bool(self._reads))
            while self._has_just_read and self._reads and processed_bytes < self._write_group_max_bytes:
                processed_bytes += self._execute_job(self._reads.pop(0))
            while not self._has_just_read and self._jobs and processed_bytes < self._write_group_max_bytes:
                if self._lost_file and not isinstance(self._jobs[0], _DURABLE_READ_JOBS):
                    self._jobs.popleft()
                else:
                    processed_bytes += self._execute_next_jobs(self._write_group_max_bytes - processed_bytes)
        except HistoryConflict:
            raise  # this log is intact
        except Corrupt as error:
            raise RaftStateLost(error.message) from None

        self._bytes_until_disk_space_check -= processed_bytes
        is_space_check_due = now >= self._next_disk_space_check_at or self._bytes_until_disk_space_check < 0
        if self._measure_free_bytes is not None and is_space_check_due:
            self._next_disk_space_check_at = now + self._disk_space_check_interval_ms
            self._snapshot_io.tick(now)
            free_bytes = self._measure_free_bytes()
            if self._read_only and self._check_files():
                return  # space that the store's own files have freed must not cause a restart
            self._bytes_until_disk_space_check = max(free_bytes // FREE_SPACE_DIVISOR, MIN_BYTES_PER_SPACE_CHECK)
            self._send(local.FreeSpace(free_bytes, self._fsync_durations.summarize_recent()))

    def next_timer(self) -> int:
        """Now, if jobs are left; else when the durable mark, the file check or the space check is due."""
        if self._jobs or self._reads:
            return self._now
        return min(self._durable_mark_keeper.tick_at, self._next_disk_space_check_at, self._next_file_check_at)

    def report(self, now: int) -> LogStatus:  # noqa: ARG002
        return {"log_fsync_seconds": self._fsync_durations.report()}

    def close(self) -> None:
        self._snapshot_io.close()
        self._durable_mark_keeper.close()
        try:
            self._store.close()
        except Fatal:
            if not self._lost_file:
                raise

    def _send_outline_early(self) -> bool:
        """Respond to a GetOutline if the writes before it only extend the last term. Returns True if there was one.

        Invariant: the outline equals the one that the request would get in its turn.
        """
        if self._lost_file:
            return False

        stored = self._store.last
        last_index = stored.index
        for position, job in enumerate(self._jobs):
            if isinstance(job, local.Write):
                if job.truncate_from or not job.entries or job.entries[-1].term != stored.term:
                    break
                last_index = job.entries[-1].index
            elif isinstance(job, local.GetOutline) and job.index <= stored.index:
                del self._jobs[position]
                self._send(self._read_outline(job, last_index))
                return True
            elif not isinstance(job, local.CommitIndex | local.DiskTest):
                break
        return False

    def _execute_next_jobs(self, max_bytes: int) -> int:
        """Execute the first job, or the leading group of writes that can share an fsync. Returns the byte count."""
        write_group: list[local.Write] = []
        group_bytes = 0
        commit_index = 0
        while self._jobs and group_bytes < max_bytes:
            job = self._jobs[0]
            if isinstance(job, local.Write):
                self._advance_write_seq(job.seq)
                write_group.append(job)
                group_bytes += sum(map(entry_bytes, job.entries))
            elif write_group and isinstance(job, local.CommitIndex):
                commit_index = job.index
            else:
                break
            self._jobs.popleft()
        if not write_group:
            return self._execute_job(self._jobs.popleft())

        self._durable_mark_keeper.before_write(write_group)
        started_ns = self._stopwatch()
        self._store.write(write_group)
        self._fsync_durations.observe(self._stopwatch() - started_ns)
        self._durable_mark_keeper.after_write(write_group)

        if commit_index:
            self._durable_mark_keeper.record_commit(commit_index)
        self._acknowledge(write_group[-1].seq)
        return group_bytes

    def _execute_job(self, job: _Job) -> int:
        """Execute one job. Returns the number of bytes read or written."""
        if isinstance(job, local.InstallPoint):
            self._advance_write_seq(job.seq)
            self._durable_mark_keeper.before_install()
            log_start = LogBase(job.stamp_ms, job.configuration)
            term_starts = unpack_term_starts(job.term_starts) if job.term_starts else ()
            self._store.install_snapshot(job.index, job.term, job.chain, log_start, term_starts)
            self._durable_mark_keeper.after_install()
            self._reported_last_term = 0
            self._acknowledge(job.seq)
        elif isinstance(job, local.Purge):
            self._durable_mark_keeper.before_purge(job.index)
            self._store.purge(job.index, LogBase(job.stamp_ms, job.configuration))
            self._bytes_until_disk_space_check -= PURGE_COST_BYTES
        elif isinstance(job, local.CommitIndex):
            self._durable_mark_keeper.record_commit(job.index)
        elif isinstance(job, local.DiskTest):
            self._rewrite_mark()
        elif isinstance(job, local.GetChain):
            # The kv-server is about to write a snapshot, which must not go into a directory that has replaced this one.
            if not (self._check_files() or self._read_only):
                self._durable_mark_keeper.before_snapshot(job.index)
            self._send(local.Chain(*self._store.position_at(job.index)))
        elif isinstance(job, local.GetOutline):
            self._send(self._read_outline(job, self._store.last.index))
        elif isinstance(job, local.ReadChunk):
            chunk = self._snapshot_io.read(job, self._now)
            self._send(chunk)
            return len(chunk.data)
        elif isinstance(job, local.StageChunk):
            if job.offset == 0:
                self._store.check_snapshot(job.index, job.term, job.chain)
            self._send(self._snapshot_io.write_chunk(job))
            return len(job.data)
        elif isinstance(job, local.ReadLog):
            entries = self._store.read(job.first, job.last, job.max_bytes)
            self._send(local.LogChunk(job.first, entries))
            return sum(map(entry_bytes, entries))
        return 0

    def _rewrite_mark(self) -> None:
        # The mark must not go into a directory that has replaced this one.
        if not self._check_files():
            self._durable_mark_keeper.rewrite()
            self._send(local.DiskTest())

    def _read_outline(self, job: local.GetOutline, last_index: int) -> local.Outline:
        store = self._store
        term_starts = pack_term_starts(store.term_starts)
        chain_hash = store.chain_at(job.index)
        return local.Outline(job.follower_id, job.id, job.index, term_starts, last_index, chain_hash)

    def _advance_write_seq(self, seq: int) -> None:
        assert seq == self._last_write_seq + 1, f"write {seq} came after write {self._last_write_seq}"
        self._last_write_seq = seq

    def _acknowledge(self, seq: int) -> None:
        index, term, chain = self._store.last
        term_starts = b"" if term == self._reported_last_term else pack_term_starts(self._store.term_starts)
        self._reported_last_term = term
        self.outbox.append((CONSENSUS, local.Durable(seq, index, chain, term_starts)))

    def _send(self, message: local.Message) -> None:
        self.outbox.append((CONSENSUS, message))
