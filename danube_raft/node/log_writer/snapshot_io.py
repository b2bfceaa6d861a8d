"""Disk I/O for snapshot transfer: reads chunks of local snapshots and assembles the snapshot sent by the leader.

- A chunk is accepted only if it is the next in sequence. The reply contains the offset needed next. A received
  snapshot is used only after it has been verified in full, made durable and given its final name.
- Only one snapshot is assembled at a time. Chunks of a different snapshot mean that the leader has a newer one, so the
  unfinished snapshot is deleted.
- A snapshot that fails verification is also deleted, and requested again from the start. If the disk fails, the
  process exits, as for any write.
- If a local snapshot is unreadable or truncated, the reply is an empty chunk, and the sender restarts the transfer
  (`consensus/snapshots/snapshot_sender.py`).
- A snapshot stays open while it is being sent, so the transfer survives its deletion. It is closed if no chunk has
  been read for `READER_IDLE_TIMEOUT_MS`. Reading the first chunk reopens the file by name, which may pick up a
  replacement.

Consensus decides which snapshots are needed, and sends and receives the chunks.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.errors import Corrupt, DiskFailed, NewerFormat
from danube_raft.storage.snapshot_file import ChunkReader, SnapshotMeta
from danube_raft.storage.snapshot_store import IncomingSnapshot, SnapshotDir
from danube_raft.wire import local

READER_IDLE_TIMEOUT_MS = 10_000
"""An active transfer reads much more often than this, if only one byte to detect a loss."""

log = logging.getLogger("danube_raft.log_writer")


class SnapshotIo:
    """Reads and receives snapshots in `store`, for a node of cluster `cluster_id`.

    `on_progress` is called repeatedly while a large file is verified.
    """

    def __init__(self, store: SnapshotDir, cluster_id: int, on_progress: Callable[[], None] = lambda: None) -> None:
        self._store = store
        self._cluster_id = cluster_id
        self._on_progress = on_progress
        self._open_snapshots: dict[SnapshotMeta, tuple[ChunkReader, int]] = {}
        """The snapshots that are being sent: the open file, and when it was last read."""
        self._incoming_snapshot: IncomingSnapshot | None = None
        self._last_received_snapshot: SnapshotMeta | None = None

    def read(self, job: local.ReadChunk, now: int) -> local.Chunk:
        """Read a chunk of a local snapshot. The chunk is empty if the snapshot cannot be read."""
        meta = SnapshotMeta(job.index, job.term, self._cluster_id)
        try:
            data = self._read(meta, job, now)
        except DiskFailed as error:
            log.warning("snapshot %s cannot be sent: %s", meta.name, error.message)
            self._close_snapshot(meta)
            data = b""
        return local.Chunk(job.index, job.term, job.offset, data)

    def _read(self, meta: SnapshotMeta, job: local.ReadChunk, now: int) -> bytes:
        reader, _ = self._open_snapshots.get(meta, (None, 0))
        if reader is None or job.offset == 0:
            try:
                new_reader = self._store.open_chunk_reader(meta)
            except DiskFailed:
                if reader is None:
                    raise
            else:
                self._close_snapshot(meta)
                reader = new_reader

        self._open_snapshots[meta] = (reader, now)
        data = reader.read(job.offset, job.max_bytes)
        if not data:
            raise DiskFailed(f"the file ends before byte {job.offset}")
        return data

    def tick(self, now: int) -> None:
        """Close the snapshots that are no longer being sent."""
        for meta, (_, last_read_at) in list(self._open_snapshots.items()):
            if now - last_read_at >= READER_IDLE_TIMEOUT_MS:
                self._close_snapshot(meta)

    def _close_snapshot(self, meta: SnapshotMeta) -> None:
        reader, _ = self._open_snapshots.pop(meta, (None, 0))
        if reader is not None:
            reader.close()

    def write_chunk(self, job: local.StageChunk) -> local.ChunkStaged:
        """Add a received chunk to its snapshot. Raises DiskFailed."""
        meta = SnapshotMeta(job.index, job.term, self._cluster_id, job.chain, job.size_bytes, job.sha256)
        if meta == self._last_received_snapshot:
            return local.ChunkStaged(meta.index, meta.term, meta.size, complete=True)

        try:
            incoming_snapshot = self._open_incoming_snapshot(meta)
            next_offset = incoming_snapshot.receive(job.offset, job.data)
            if not incoming_snapshot.is_complete:
                return local.ChunkStaged(meta.index, meta.term, next_offset, complete=False)
            self._last_received_snapshot = incoming_snapshot.finish(self._on_progress)
        except (Corrupt, NewerFormat) as error:
            log.warning(
                "the snapshot received from the leader is unusable: %s; discarding it and requesting it again",
                error.message,
            )
            self._incoming_snapshot = None
            return local.ChunkStaged(meta.index, meta.term, 0, complete=False)
        self._incoming_snapshot = None
        return local.ChunkStaged(meta.index, meta.term, meta.size, complete=True)

    def close(self) -> None:
        """Close all files. The next start deletes an unfinished snapshot."""
        if self._incoming_snapshot is not None:
            self._incoming_snapshot.release()
            self._incoming_snapshot = None
        for meta in list(self._open_snapshots):
            self._close_snapshot(meta)

    def _open_incoming_snapshot(self, meta: SnapshotMeta) -> IncomingSnapshot:
        if self._incoming_snapshot is not None and self._incoming_snapshot.meta != meta:
            self._incoming_snapshot.abort()
            self._incoming_snapshot = None
        if self._incoming_snapshot is None:
            self._incoming_snapshot = self._store.start_receiving(meta)
        return self._incoming_snapshot
