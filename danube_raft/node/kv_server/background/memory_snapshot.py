"""Takes a client's snapshot in memory when the disk cannot hold it, because that is when an operator needs a backup.

The snapshot has the same bytes as one on disk. Its readers need its checksum first or read it in any order, so it is
held as a whole, within the memory that the node can spare.

- It is not durable, so consensus never learns of it, and the log is never purged up to it.
- A node holds at most one, and frees it `IDLE_TIMEOUT_MS` after its last use.
- The file is closed only while no job writes it, because the job opens it by the number of its descriptor.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from danube_raft.errors import NoSpace
from danube_raft.node.kv_server.background.job_worker import ABANDONED, JobFailure, Outcome
from danube_raft.node.kv_server.background.jobs import Job, JobService
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles, decode_snapshot_meta, write_snapshot
from danube_raft.node.kv_server.service import Replica, Service
from danube_raft.node.readiness import NO_SPACE_FOR_SNAPSHOT_MESSAGE
from danube_raft.storage.memory_file import MemoryFile
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.local import Chain, GetChain, SnapshotInstalled
from danube_raft.wire.status import KvStatus

IDLE_TIMEOUT_MS = 30_000
FAILURE_BACKOFF_MS = 5_000
"""For this long after a failure, requests are rejected, so that every client that polls gets the error."""

log = logging.getLogger("danube_raft.kv_server")


class MemorySnapshot(Service):
    """The node's snapshot in memory. `spare_memory_bytes` returns how large it may be."""

    def __init__(self, replica: Replica, jobs: JobService, spare_memory_bytes: Callable[[], int]) -> None:
        self.messages = {Chain: self._on_chain_hash, SnapshotInstalled: self._on_snapshot_installed}
        self._replica = replica
        self._jobs = jobs
        self._spare_memory_bytes = spare_memory_bytes
        self._file: MemoryFile | None = None
        self._meta: SnapshotMeta | None = None
        """Set while the file is complete."""
        self._job: Job | None = None
        self._job_index = 0
        self._expires_at = 0
        self._failure_backoff_until = 0

    def find_covering(self, index: int, now: int) -> SnapshotMeta | None:
        """Return the snapshot if it includes the entry `index`."""
        if self._meta is None or self._meta.index < index:
            return None
        self._expires_at = now + IDLE_TIMEOUT_MS
        return self._meta

    def read_chunk(self, index: int, term: int, offset: int, max_bytes: int, now: int) -> bytes | None:
        """Return None unless this is the snapshot at (index, term). Raises DiskFailed."""
        if self._meta is None or (self._meta.index, self._meta.term) != (index, term):
            return None
        self._expires_at = now + IDLE_TIMEOUT_MS
        return self._store().read_chunk(self._meta, offset, max_bytes)

    def take(self, now: int) -> None:
        """Start a snapshot of the current state, unless one is in progress. Raises NoSpace after a failure."""
        if now < self._failure_backoff_until:
            raise NoSpace(NO_SPACE_FOR_SNAPSHOT_MESSAGE)
        if self._job is not None:
            return

        self.close()
        machine = self._replica.machine
        try:
            self._file = MemoryFile(self._spare_memory_bytes())
        except OSError as error:
            self._record_failure(str(error), now)
            return

        log.info(
            "taking a client's snapshot at index %d in memory, because it cannot be written to disk",
            machine.applied_index,
        )
        steps = write_snapshot(
            SnapshotFiles(self._store(), self._replica.counters), machine.applied_index, machine.applied_term
        )
        self._job = self._jobs.create(steps, machine, self._on_done, now)
        self._job_index = machine.applied_index
        self._replica.send(GetChain(self._job_index))

    def _store(self) -> SnapshotDir:
        assert self._file is not None
        return SnapshotDir(Path("memory"), self._replica.identity.cluster_id, self._file)

    def _on_chain_hash(self, message: Chain, now: int) -> None:
        if self._job is not None and message.index == self._job_index:
            self._jobs.enqueue(self._job, now, message.chain)

    def _on_snapshot_installed(self, message: SnapshotInstalled, now: int) -> None:  # noqa: ARG002
        """Abandon the job, whose chain hash may never arrive."""
        self._jobs.abandon(self._job)

    def _on_done(self, outcome: Outcome, now: int) -> None:
        self._job = None
        if isinstance(outcome, JobFailure):
            self.close()
            if outcome is not ABANDONED:
                self._record_failure(outcome.reason, now)
        else:
            self._meta = decode_snapshot_meta(outcome)
            self._expires_at = now + IDLE_TIMEOUT_MS
            self.wake(self._expires_at)

    def _record_failure(self, reason: str, now: int) -> None:
        self._failure_backoff_until = now + FAILURE_BACKOFF_MS
        log.warning("failed to take a client's snapshot in memory: %s", reason)

    def tick(self, now: int) -> None:
        if self._meta is not None:
            if now >= self._expires_at:
                self.close()
            else:
                self.wake(self._expires_at)

    def close(self) -> None:
        """Free the snapshot. At exit, `JobService.close` has already ended its job."""
        if self._file is not None:
            self._file.close()
        self._file = None
        self._meta = None

    def report(self) -> KvStatus:
        if self._file is None or self._meta is None:
            return {}
        return {"memory_snapshot_path": str(self._file.path)}
