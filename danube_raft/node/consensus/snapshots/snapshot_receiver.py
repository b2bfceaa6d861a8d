"""The follower's side of snapshot transfer: receives the chunks and installs the complete snapshot in the log.

- Only chunks from the leader of the current term are accepted. They do not reset the election timeout; heartbeats do.
- A snapshot whose last entry is committed locally is not needed. The follower reports it as installed once that entry
  is durable. A node without a state accepts such a snapshot anyway (`required_index`): it has nothing to install in the
  log, but needs the state (`take_snapshot_matching_log`).
- The core installs a complete snapshot as a single write, ordered with all other writes. The log must not be replaced
  while the kv-server is loading a state, so loading must finish first. Once the write is durable, the kv-server
  receives SnapshotInstalled, after the entries committed before it and before all later entries. A crash before that
  write leaves the old log and state; a crash after it leaves the new ones.
- If the node is no longer a follower, or has committed more in the meantime, it does not install the snapshot. The
  file is kept, so if the leader resends the snapshot, the log-writer immediately reports it as complete.

This module does no I/O: it returns the messages to send.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from danube_raft.raft.core import Core
from danube_raft.storage.entry_format import CHAIN_BYTES
from danube_raft.wire import codec, local, peer
from danube_raft.wire.entry import Configuration, unpack_configuration
from danube_raft.wire.local import SnapshotDone

log = logging.getLogger("danube_raft.snapshots")


class SnapshotReceiver:
    """The snapshot that is arriving and the one that is being installed; at most one of each."""

    def __init__(self, describe_node: Callable[[int], str]) -> None:
        self._describe_node = describe_node
        self._incoming_snapshot: SnapshotDone | None = None
        """The leader's snapshot, as each of its chunks describes it."""
        self.is_complete = False
        """Whether `_incoming_snapshot` is complete, verified and on disk, and waits to be installed."""
        self._installing_snapshot: SnapshotDone | None = None
        self._started_at = 0

    @property
    def arriving_index(self) -> int:
        """Last index of the snapshot that is arriving or being installed; 0: none."""
        snapshot = self._installing_snapshot or self._incoming_snapshot
        return 0 if snapshot is None else snapshot.index

    def on_chunk(
        self, core: Core, sender: int, chunk: peer.SnapshotChunk, now: int, required_index: int | None = None
    ) -> local.StageChunk | peer.SnapshotChunkReply | None:
        """Process a chunk. Returns a job for the log-writer or a reply to the leader; None: ignored.

        `required_index`: accept a snapshot that reaches this index, even if its last entry is committed here.
        """
        if core.role != "follower" or core.leader_id != sender or _parse_configuration(chunk) is None:
            return None
        if core.passive:
            # The disk is full, and a reply would imply that the snapshot has been written to it.
            return None

        is_needed_for_state = required_index is not None and chunk.index >= required_index
        if chunk.index <= core.commit_index and not is_needed_for_state:
            if chunk.index > core.log.durable_index:
                # Its last entry is committed, but not durable here yet. The ack of that entry follows.
                return None
            return peer.SnapshotChunkReply(chunk.index, chunk.last_term, chunk.size_bytes, installed=True)
        if core.log.is_installing_snapshot:
            return None

        snapshot = SnapshotDone._make(chunk[: len(SnapshotDone._fields)])  # as in `SnapshotTransfer.take_chunks`
        if snapshot != self._incoming_snapshot:
            self._incoming_snapshot = snapshot
            self.is_complete = False
            self._started_at = now
            log.info(
                "receiving the snapshot at index %d (%d bytes) from %s",
                chunk.index,
                chunk.size_bytes,
                self._describe_node(sender),
            )
        return local.StageChunk(
            index=chunk.index,
            term=chunk.last_term,
            chain=chunk.chain,
            size_bytes=chunk.size_bytes,
            sha256=chunk.sha256,
            offset=chunk.offset,
            data=chunk.data,
        )

    def abandon(self) -> None:
        """Stop receiving, because the next leader may have another history. The staged file stays available to it."""
        self._incoming_snapshot = None
        self.is_complete = False

    def on_chunk_staged(self, staged_chunk: local.ChunkStaged) -> peer.SnapshotChunkReply | None:
        """Process the log-writer's report of how much has arrived. Returns the reply to the leader."""
        snapshot = self._incoming_snapshot
        if snapshot is None or (staged_chunk.index, staged_chunk.term) != (snapshot.index, snapshot.term):
            return None
        self.is_complete = staged_chunk.complete
        return peer.SnapshotChunkReply(staged_chunk.index, staged_chunk.term, staged_chunk.offset, installed=False)

    def take_snapshot_matching_log(self, core: Core) -> SnapshotDone | None:
        """Take a complete snapshot that ends with an entry of this log; None: there is none.

        There is nothing to install in the log then.
        """
        snapshot = self._incoming_snapshot
        if (
            snapshot is None
            or not self.is_complete
            or core.log.is_installing_snapshot
            or not core.log.has_durable_entry(snapshot.index, snapshot.term)
        ):
            return None
        self._incoming_snapshot = None
        self.is_complete = False
        return snapshot

    def install(self, core: Core, now: int) -> local.InstallPoint | None:
        """Install a complete snapshot if it is still needed. The caller has taken the core's output."""
        snapshot = self._incoming_snapshot
        if snapshot is None or not self.is_complete or core.log.is_installing_snapshot:
            return None
        self._incoming_snapshot = None
        self.is_complete = False
        configuration = unpack_configuration(snapshot.configuration)
        write_seq = core.install_snapshot(snapshot.index, snapshot.term, configuration, snapshot.stamp_ms, now)
        if write_seq is None:
            log.info("the snapshot at index %d is no longer needed", snapshot.index)
            return None

        self._installing_snapshot = snapshot
        log.info("installing the snapshot at index %d, received in %d ms", snapshot.index, now - self._started_at)
        return local.InstallPoint(
            write_seq, snapshot.index, snapshot.term, snapshot.chain, snapshot.stamp_ms, snapshot.configuration
        )

    def finish_install(self, core: Core) -> peer.SnapshotChunkReply | None:
        """Handle a durable write. Returns the reply to the leader if that write installed the snapshot."""
        snapshot = self._installing_snapshot
        if snapshot is None or core.log.is_installing_snapshot:
            return None
        self._installing_snapshot = None
        log.info("installed the snapshot at index %d: the log now starts after that index", snapshot.index)
        return peer.SnapshotChunkReply(snapshot.index, snapshot.term, snapshot.size_bytes, installed=True)


def _parse_configuration(chunk: peer.SnapshotChunk) -> Configuration | None:
    """The configuration that the chunk carries; None: the chunk is invalid."""
    if len(chunk.chain) != CHAIN_BYTES or min(chunk.index, chunk.last_term, chunk.stamp_ms, chunk.offset) < 0:
        return None
    try:
        return unpack_configuration(chunk.configuration)
    except codec.Malformed:
        return None
