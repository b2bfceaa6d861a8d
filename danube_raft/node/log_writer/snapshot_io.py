"""The disk's part in sending snapshots: reads chunks of this node's own, and assembles the leader's.

Consensus sends and receives the chunks.

- A chunk is accepted only if it is the next one. The reply names the offset that is needed next. A received
  snapshot is used only after all of it was verified; then it is durable and gets its final name.
- Only one snapshot is assembled at a time. If chunks of another one arrive, the leader has a newer snapshot,
  and the unfinished one is deleted.
- A snapshot that fails the verification is deleted too, and requested again from its beginning. If the disk
  fails, the process ends, as for any write.
- If an own snapshot is unreadable or truncated, the reply is an empty chunk, and the sender begins with
  another snapshot.
- A snapshot that is being sent stays open, so that it can be deleted meanwhile and still be sent. It is
  closed if no chunk was read for `IDLE_MS`. A read of the first chunk opens the file that has the name now,
  which may be a replacement.

Consensus decides which snapshots are needed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage.snapshot_file import Chunks, SnapshotMeta
from danube_raft.storage.snapshot_store import IncomingSnapshot, SnapshotDir
from danube_raft.wire import local

IDLE_MS = 10_000
"""A transfer in progress reads much more often, if only to send an unconfirmed chunk again."""

log = logging.getLogger("danube_raft.log_writer")


class SnapshotStage:
    """Reads and receives snapshots in `store`, for a node of cluster `cluster_id`.

    `report` is called repeatedly while a large file is verified.
    """

    def __init__(
        self, store: SnapshotDir, cluster_id: int, report: Callable[[], None] = lambda: None
    ) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._report = report
        self._sending: dict[SnapshotMeta, tuple[Chunks, int]] = {}
        """The snapshots that are being sent: the open file, and when it was last read."""
        self._receiver: IncomingSnapshot | None = None
        self._finished: SnapshotMeta | None = None

    def read(self, job: local.ReadChunk, now: int) -> local.Chunk:
        """Read a chunk of an own snapshot. It is empty if the snapshot cannot be read."""
        meta = SnapshotMeta(job.index, job.term, self._cluster_id)
        try:
            data = self._read(meta, job, now)
        except DiskFailed as error:
            log.warning("snapshot %s cannot be sent: %s", meta.name, error.message)
            self._let_go(meta)
            data = b""
        return local.Chunk(job.index, job.term, job.offset, data)

    def _read(self, meta: SnapshotMeta, job: local.ReadChunk, now: int) -> bytes:
        held, _ = self._sending.get(meta, (None, 0))
        if held is None or job.offset == 0:
            try:
                chunks = self._store.chunks(meta)
            except DiskFailed:
                if held is None:
                    raise
            else:
                self._let_go(meta)
                held = chunks
        self._sending[meta] = (held, now)
        data = held.read(job.offset, job.max_bytes)
        if not data:
            raise DiskFailed(f"it ends before byte {job.offset}")
        return data

    def tick(self, now: int) -> None:
        """Close the snapshots that are no longer being sent."""
        for meta in [meta for meta, (_, read_at) in self._sending.items() if now - read_at >= IDLE_MS]:
            self._let_go(meta)

    def _let_go(self, meta: SnapshotMeta) -> None:
        held = self._sending.pop(meta, None)
        if held is not None:
            held[0].close()

    def take(self, job: local.StageChunk) -> local.Staged:
        """Add a received chunk to its snapshot. Raises DiskFailed."""
        meta = SnapshotMeta(job.index, job.term, self._cluster_id, job.chain, job.size_bytes, job.sha256)
        if meta == self._finished:
            return local.Staged(meta.index, meta.term, meta.size, complete=True)
        try:
            receiver = self._receiver_of(meta)
            wanted = receiver.receive(job.offset, job.data)
            if not receiver.complete:
                return local.Staged(meta.index, meta.term, wanted, complete=False)
            self._finished = receiver.finish(self._report)
        except (Corrupt, NewerFormat) as error:
            log.warning(
                "the snapshot that the leader has sent is unusable: %s; discarded it, requesting it again",
                error.message,
            )
            self._receiver = None
            return local.Staged(meta.index, meta.term, 0, complete=False)
        self._receiver = None
        return local.Staged(meta.index, meta.term, meta.size, complete=True)

    def close(self) -> None:
        """Close all files. The next start deletes an unfinished snapshot."""
        if self._receiver is not None:
            self._receiver.release()
            self._receiver = None
        for meta in list(self._sending):
            self._let_go(meta)

    def _receiver_of(self, meta: SnapshotMeta) -> IncomingSnapshot:
        if self._receiver is not None and self._receiver.meta != meta:
            self._receiver.abort()
            self._receiver = None
        if self._receiver is None:
            self._receiver = self._store.incoming(meta)
        return self._receiver
