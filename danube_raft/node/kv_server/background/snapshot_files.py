"""The snapshot files of a node: which one is loaded at startup, and which ones are retained.

- Only consensus can determine which snapshots match the log. It receives the (index, term) of each snapshot, newest
  first, and chooses one. Any newer snapshot is *rejected*: either a crash interrupted its installation, or the log has
  lost its tail.
- A rejected snapshot is never loaded. It stays on disk until it is older than both retained snapshots, because it may
  be the only remaining copy of the entries that the log has lost.
- If a snapshot turns out to be corrupt while it is loaded, the node logs a warning and consensus chooses again.
- The node retains two snapshots: the newest one that matches the log, and its predecessor as a fallback. It deletes
  only files that are older than both, because a newer file may be a snapshot from the leader that is being installed.
- After a snapshot is installed, the log starts at that snapshot, so the node retains no other.
- A snapshot that is found to be corrupt at run time is deleted. Only one is then retained until the next is taken.
- After a digest has found the state diverged, no local snapshot is offered. They stay in place until the leader's
  snapshot is loaded, because they are needed to recover this node's history if that differs from the leader's.
- A snapshot in the format of a later release is skipped, and does not count as corrupt.

`snapshot_scheduler.py` decides when to take a snapshot. The file format belongs in `storage/`.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from danube_raft.errors import Corrupt, DiskFailed, Fatal, NewerFormat, StateLost
from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import read_header, restore
from danube_raft.kv.snapshot import SnapshotHeader
from danube_raft.node.kv_server.background.job_worker import JobSteps
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import codec
from danube_raft.wire.local import SnapshotsFound

T = TypeVar("T")

log = logging.getLogger("danube_raft.kv_server")


class SnapshotFiles:
    """The snapshots of one node.

    `progress` is called repeatedly with a human-readable status while a snapshot is loaded. `on_state_loaded` is called
    once a loaded state is in use. `read_only` means that no snapshots are written to the disk.
    """

    def __init__(
        self,
        store: SnapshotDir,
        counters: Counter[str],
        progress: Callable[[str], None] = lambda _: None,
        on_state_loaded: Callable[[], None] = lambda: None,
        read_only: bool = False,
    ) -> None:
        self.store = store
        self.read_only = read_only
        self._counters = counters
        self._report_load_status = progress
        self.report_progress = partial(progress, "")
        """Called repeatedly while many entries are being applied."""
        self.on_state_loaded = on_state_loaded
        self._candidate_snapshots: list[SnapshotMeta] = []
        self._retained_snapshots: tuple[SnapshotMeta, ...] = ()
        """The retained snapshots, newest first."""
        self._newer_format_file_name = ""
        """Name of the newest snapshot that only a later release can read."""
        self._unreadable_file_name = ""
        """Name of the newest snapshot that could not be read because of an I/O error."""
        self._divergence_log_index = 0

    @property
    def newest(self) -> SnapshotMeta | None:
        """The snapshot that a restart would load."""
        return self._retained_snapshots[0] if self._retained_snapshots else None

    @property
    def min_next_snapshot_index(self) -> int:
        """The first index at which another snapshot is useful."""
        return self._retained_snapshots[0].index + 1 if self._retained_snapshots else 1

    def open(self) -> None:
        """Find the snapshots in the directory. Raises DiskFailed."""
        for name in self.store.open():
            log.info("removed incomplete snapshot %s", name)
        self._divergence_log_index = self.store.diverged_index()
        if self._divergence_log_index:
            return
        listing = self.store.list_snapshots()
        for name, error in listing.skipped:
            self._record_skipped_snapshot(name, error)
        self._candidate_snapshots = list(listing.candidates)

    def describe_candidates(self) -> SnapshotsFound:
        """The snapshots from which consensus may choose."""
        index_term_pairs = tuple((meta.index, meta.term) for meta in self._candidate_snapshots)
        return SnapshotsFound(
            index_term_pairs, self._newer_format_file_name, self._unreadable_file_name, self._divergence_log_index
        )

    def load(self, index: int, term: int) -> Machine | None:
        """Load the snapshot that consensus has chosen. Index 0 returns an empty state.

        Returns None if the snapshot is unusable, in which case consensus must choose again.
        """
        if index == 0:
            self._log_rejected_snapshots(self._candidate_snapshots)
            return Machine()

        candidate_position = self.describe_candidates().points.index((index, term))
        meta = self._candidate_snapshots[candidate_position]
        try:
            machine = self._read(meta)
        except (Corrupt, NewerFormat, DiskFailed) as error:
            del self._candidate_snapshots[candidate_position]
            self._record_skipped_snapshot(meta.name, error)
            return None

        self._log_rejected_snapshots(self._candidate_snapshots[:candidate_position])
        self._retained_snapshots = (meta,)
        return machine

    def install(self, index: int, term: int) -> Machine:
        """Load a snapshot from the leader, at which this node's log now starts.

        Raises StateLost if it is corrupt, so that the node restarts and requests another. May also raise NewerFormat or
        DiskFailed.
        """
        return self._install(index, term, self._read)

    def install_without_loading(self, index: int, term: int) -> SnapshotHeader:
        """Like `install`, for a node that has applied this index already. The log-writer has verified the file."""
        return self._install(index, term, lambda meta: read_header(self.store.read(meta)))

    def _install(self, index: int, term: int, read: Callable[[SnapshotMeta], T]) -> T:
        try:
            meta = self._find_installed_snapshot(index, term)
            content = read(meta)
        except Corrupt as error:
            raise StateLost(
                f"the snapshot from the leader is corrupt; restarting to request another: {error.message}"
            ) from None
        if self._divergence_log_index:
            self.store.replace_diverged(meta)
            self._divergence_log_index = 0
        self._retain_only((meta,))
        return content

    def _find_installed_snapshot(self, index: int, term: int) -> SnapshotMeta:
        # A disk failure here restarts the node, so an I/O error must not be treated as a missing snapshot.
        meta = self.store.find(index, term)
        if meta is None:
            raise Corrupt(f"the snapshot at index {index}, term {term} is missing")
        return meta

    def find_retained(self, index: int, term: int) -> SnapshotMeta | None:
        """Return the snapshot at (index, term) if it is one of the retained snapshots."""
        return next((meta for meta in self._retained_snapshots if (meta.index, meta.term) == (index, term)), None)

    def mark_unusable(self, meta: SnapshotMeta) -> None:
        """Stop retaining a snapshot that was deleted as corrupt or cannot be read."""
        self._retained_snapshots = tuple(retained for retained in self._retained_snapshots if retained != meta)

    def add(self, meta: SnapshotMeta) -> None:
        """Retain a new snapshot and its predecessor."""
        if self._retained_snapshots:
            self._retain_only((meta, self._retained_snapshots[0]))
        else:
            # An older file may be the last intact snapshot, so nothing is deleted until there are two new snapshots.
            self._retained_snapshots = (meta,)

    def _retain_only(self, snapshots: tuple[SnapshotMeta, ...]) -> None:
        self._retained_snapshots = snapshots
        try:
            self.store.delete_before(snapshots[-1])
        except DiskFailed as error:
            # Old snapshots only waste disk space. The deletion is retried after the next snapshot.
            log.warning("failed to delete old snapshots: %s", error.message)

    def delete_old(self) -> None:
        """Delete old snapshots from the worker thread that has just written one. Logs nothing. Raises DiskFailed."""
        if self._retained_snapshots:
            self.store.delete_before(self._retained_snapshots[0])

    def _read(self, meta: SnapshotMeta) -> Machine:
        machine = restore(self.store.read(meta), self._report_restore_progress)
        self._report_restore_progress(100)
        if (machine.applied_index, machine.applied_term) != (meta.index, meta.term):
            raise Corrupt(f"the index or term of the state in snapshot {meta.name} does not match its file name")
        return machine

    def _report_restore_progress(self, percent: int) -> None:
        self._report_load_status(f"reading the snapshot: {percent} %")

    @staticmethod
    def _log_rejected_snapshots(snapshots: list[SnapshotMeta]) -> None:
        for meta in snapshots:
            log.warning("ignoring snapshot %s because it does not match the log", meta.name)

    def _record_skipped_snapshot(self, name: str, error: Fatal) -> None:
        if isinstance(error, NewerFormat):
            self._newer_format_file_name = max(self._newer_format_file_name, name)
        elif isinstance(error, DiskFailed):
            self._unreadable_file_name = max(self._unreadable_file_name, name)
        else:
            self._counters["snapshots_damaged"] += 1
        log.warning("snapshot %s cannot be used: %s", name, error.message)


def write_snapshot(files: SnapshotFiles, index: int, term: int) -> JobSteps:
    """Write the snapshot of the state at an entry. Decode the result with `decode_snapshot_meta`.

    The first input is the chain hash of the log up to and including that entry.
    """
    chain_hash = yield
    writer = files.store.writer(index, term, chain_hash)
    try:
        while chunk := (yield):
            writer.write(chunk)
        meta = writer.commit()
    finally:
        writer.abort()
    # Deleting a large file takes on the order of 0.1 s, so the worker does it. The event loop deletes whatever remains.
    with suppress(DiskFailed):
        files.delete_old()
    return codec.pack(tuple(meta))


def decode_snapshot_meta(result: bytes) -> SnapshotMeta:
    """Decode the result of `write_snapshot`."""
    return SnapshotMeta(*codec.unpack(result))
