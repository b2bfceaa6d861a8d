"""The snapshots in a node's directory: which one the state begins with, and which ones the node keeps.

- Only consensus knows which snapshots match the log. It gets (index, term) of all of them, the newest first, and chooses. The
  newer ones that it did not choose are *refused*: a crash interrupted their installation, or the log has lost its end.
- A refused snapshot is never loaded. It stays until it is older than the two that the node keeps: it may be all that is left of
  what the log has lost.
- If a snapshot proves damaged while it is loaded, the node logs a warning, and consensus chooses again.
- The node keeps two snapshots: the newest one that the log continues, and the one before it, in case the newest cannot be
  read. It deletes only what is older than both. What is newer may be a snapshot of the leader that is being installed.
- After the installation of a snapshot the log begins with it, so the node keeps only that one.
- A snapshot that proves damaged while the node runs is deleted. Only the other one is kept then, until the next is made.
- A snapshot that only a later version can read is skipped, and does not count as damaged.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial

from danube_raft.config import MIB
from danube_raft.errors import Corrupt, DiskFailed, Fatal, NewerFormat, StateLost
from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.storage.snapshot_file import SnapshotMeta
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.local import SnapshotsFound

log = logging.getLogger("danube_raft.kv_server")


class SnapshotFiles:
    """The snapshots of one node.

    While a snapshot is being loaded, `progress` is called repeatedly with what this node is doing, as text for people. `settled` is called
    when a loaded state is in use. `read_only`: the disk is full, so no snapshot is written.
    """

    def __init__(
        self,
        store: SnapshotDir,
        counters: Counter[str],
        progress: Callable[[str], None] = lambda _: None,
        settled: Callable[[], None] = lambda: None,
        read_only: bool = False,
    ) -> None:
        self.store = store
        self.read_only = read_only
        self._counters = counters
        self._progress = progress
        self.report = partial(progress, "")
        """Called repeatedly while many entries are being applied."""
        self.settle = settled
        self._candidates: list[SnapshotMeta] = []
        self._kept: tuple[SnapshotMeta, ...] = ()
        """The newest snapshot first."""
        self._newer = ""
        """Name of the newest snapshot that only a later version can read."""
        self._unreadable = ""
        """Name of the newest snapshot that the disk could not read."""

    @property
    def newest(self) -> SnapshotMeta | None:
        """The snapshot that a restart would begin with."""
        return self._kept[0] if self._kept else None

    @property
    def next_index(self) -> int:
        """The first index at which another snapshot is useful."""
        return self._kept[0].index + 1 if self._kept else 1

    def open(self) -> None:
        """Find the snapshots in the directory. Raises DiskFailed."""
        for name in self.store.open():
            log.info("snapshot %s was never finished: removed", name)
        found = self.store.newest()
        for name, error in found.skipped:
            self._passed_over(name, error)
        self._candidates = list(found.candidates)

    def found(self) -> SnapshotsFound:
        """The snapshots from which consensus may choose."""
        points = tuple((meta.index, meta.term) for meta in self._candidates)
        return SnapshotsFound(points, self._newer, self._unreadable)

    def load(self, index: int, term: int) -> Machine | None:
        """Load the snapshot that consensus has chosen; index 0: return an empty state.

        None: the snapshot is damaged, and consensus must choose again.
        """
        if index == 0:
            self._refused(self._candidates)
            return Machine()
        place = self.found().points.index((index, term))
        meta = self._candidates[place]
        try:
            machine = self._read(meta)
        except (Corrupt, NewerFormat, DiskFailed) as error:
            del self._candidates[place]
            self._passed_over(meta.name, error)
            return None
        self._refused(self._candidates[:place])
        self._kept = (meta,)
        return machine

    def install(self, index: int, term: int) -> Machine:
        """Load a snapshot of the leader after which this node's log begins.

        Raises StateLost if it is damaged: the next start requests another one. Raises NewerFormat or DiskFailed.
        """
        try:
            meta = self._installed(index, term)
            machine = self._read(meta)
        except Corrupt as error:
            raise StateLost(
                f"the leader's snapshot is damaged, and this node starts again to request another one: {error.message}"
            ) from None
        self._keep((meta,))
        return machine

    def _installed(self, index: int, term: int) -> SnapshotMeta:
        # If the disk fails here, the node starts again. So an I/O error must not count as a missing snapshot.
        meta = self.store.find(index, term)
        if meta is None:
            raise Corrupt(f"the snapshot of index {index} in term {term} is not there")
        return meta

    def kept(self, index: int, term: int) -> SnapshotMeta | None:
        """That snapshot, if it is one of the two that the node keeps."""
        return next((meta for meta in self._kept if (meta.index, meta.term) == (index, term)), None)

    def unusable(self, meta: SnapshotMeta) -> None:
        """`meta` was damaged and is deleted, or the disk cannot read it."""
        self._kept = tuple(each for each in self._kept if each != meta)

    def made(self, meta: SnapshotMeta) -> None:
        """A new snapshot was made: keep it and the one before it."""
        if self._kept:
            self._keep((meta, self._kept[0]))
        else:
            # Older files may hold the last good snapshot, so nothing is deleted before there are two new ones.
            self._kept = (meta,)

    def _keep(self, kept: tuple[SnapshotMeta, ...]) -> None:
        self._kept = kept
        try:
            self.store.delete_before(kept[-1])
        except DiskFailed as error:
            # They only take space. The next snapshot tries again.
            log.warning("old snapshots were not deleted: %s", error.message)

    def tidy(self) -> None:
        """Delete old snapshots in the child that has just made a new one. Logs nothing. Raises DiskFailed."""
        if self._kept:
            self.store.delete_before(self._kept[0])

    def _read(self, meta: SnapshotMeta) -> Machine:
        machine = restore(self._reported(meta), self._built)
        self._built(100)
        if (machine.applied_index, machine.applied_term) != (meta.index, meta.term):
            raise Corrupt(f"snapshot {meta.name} holds the state at another entry than its name says")
        return machine

    def _built(self, percent: int) -> None:
        self._progress(f"building the state from the snapshot: {percent} %")

    def _reported(self, meta: SnapshotMeta) -> Iterator[bytes]:
        size = 0
        for frame in self.store.read(meta):
            self._progress(f"reading the snapshot: {size // MIB} of {meta.size // MIB} MiB")
            size += len(frame)
            yield frame

    @staticmethod
    def _refused(refused: list[SnapshotMeta]) -> None:
        for meta in refused:
            log.warning("snapshot %s does not belong to this log: it is not used", meta.name)

    def _passed_over(self, name: str, error: Fatal) -> None:
        if isinstance(error, NewerFormat):
            self._newer = max(self._newer, name)
        elif isinstance(error, DiskFailed):
            self._unreadable = max(self._unreadable, name)
        else:
            self._counters["snapshots_damaged"] += 1
        log.warning("snapshot %s cannot be used: %s", name, error.message)
