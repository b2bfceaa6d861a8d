"""A node's snapshot directory: lists, writes, receives and deletes snapshots.

    <data_dir>/snapshots/<term>-<index>.snap                     finished
    <data_dir>/snapshots/<term>-<index>.snap.tmp                 being written by this node
    <data_dir>/snapshots/<term>-<index>.snap.<SHA-256>.tmp       being received from a peer
    <data_dir>/snapshots/diverged-<index>                        empty; a digest at <index> found the state diverged

- A file loses its `.tmp` suffix by a rename once it is complete and durable, so a corrupt `.snap` file was corrupted on
  disk afterwards. The node deletes all `.tmp` files at startup.
- `delete_before` deletes old snapshots. The node calls it once it has taken or loaded two newer snapshots. `delete`
  removes a snapshot that was read and found to be corrupt.
- `list_snapshots` reports each skipped file with the reason, so that a node that starts from an older snapshot can log
  why.

`snapshot_file.py` defines the format. The node's processes decide when to take a snapshot and how to use it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import Corrupt, DiskFailed, Fatal, NewerFormat
from danube_raft.storage import snapshot_file
from danube_raft.storage.entry_format import NEWER_FORMAT_REMEDY
from danube_raft.storage.files import DISK, FileSystem, ReadableFile, convert_os_errors
from danube_raft.storage.set_aside import set_aside
from danube_raft.storage.snapshot_file import NAME_PATTERN, TEMP_SUFFIX, ChunkReader, SnapshotMeta, SnapshotWriter
from danube_raft.wire.status import KvStatus

DIVERGED_MARKER_PATTERN = re.compile(r"diverged-([0-9]{1,18})")

NO_SNAPSHOT_MESSAGE = (
    "the log is purged up to entry {index}, and no remaining snapshot matches it. This node is the only "
    "voter, so no other node has its state: restore a backup into a new cluster (`danube-raft node recover`)"
)
NEWER_SNAPSHOT_MESSAGE = (
    f"the log is purged up to entry {{index}}, and no snapshot that this version can read matches it; a newer "
    f"version wrote {{newer}}: {NEWER_FORMAT_REMEDY}"
)
UNREADABLE_SNAPSHOT_MESSAGE = (
    "the log is purged up to entry {index}, and no readable snapshot matches it; reading {name} failed: check the disk"
)


def locate_snapshot(directory: Path, meta: SnapshotMeta, status: KvStatus) -> Path:
    """Return the file of a snapshot that `snapshot_take` has announced. `status` is the node's status after that."""
    path = directory / meta.name
    return path if os.path.lexists(path) else Path(status.get("memory_snapshot_path", path))


class SnapshotListing(NamedTuple):
    """`candidates` lists the snapshots that appear usable, newest first. `skipped` has (name, reason) for the rest."""

    candidates: list[SnapshotMeta]
    skipped: list[tuple[str, Fatal]]


class SnapshotDir:
    """The snapshots of one cluster in one directory. Use one object per directory and process."""

    def __init__(self, directory: Path, cluster_id: int, file_system: FileSystem = DISK) -> None:
        self.directory = directory
        self._file_system = file_system
        self._cluster_id = cluster_id

    def open(self) -> list[str]:
        """Create the directory if it does not exist, and delete incomplete snapshots.

        Returns the names of the deleted files. Raises DiskFailed.
        """
        with convert_os_errors(self.directory, "open"):
            self._file_system.make_directory(self.directory)
            temp_names = sorted(name for name in self._list_names() if name.endswith(TEMP_SUFFIX))
            self._delete(temp_names)
        return temp_names

    def restore_directory(self) -> None:
        """Create the directory again if it was removed. Raises DiskFailed."""
        with convert_os_errors(self.directory, "create"):
            self._file_system.make_directory(self.directory)

    def is_missing(self, meta: SnapshotMeta) -> bool:
        """Whether the snapshot's file was removed. False if the directory is unreadable."""
        try:
            return meta.name not in self._list_names()
        except OSError as error:
            return isinstance(error, FileNotFoundError | NotADirectoryError)

    def path(self, meta: SnapshotMeta) -> Path:
        return self.directory / meta.name

    def writer(self, index: int, term: int, chain: bytes) -> SnapshotWriter:
        """Start writing a snapshot whose last entry is `index`. Raises DiskFailed."""
        return SnapshotWriter(self.directory, SnapshotMeta(index, term, self._cluster_id, chain), self._file_system)

    def start_receiving(self, meta: SnapshotMeta) -> IncomingSnapshot:
        """Start receiving a snapshot from a peer, or resume an interrupted transfer.

        Raises DiskFailed, or Corrupt if the snapshot belongs to another cluster or `meta` is invalid.
        """
        if meta.cluster_id != self._cluster_id:
            raise Corrupt(
                f"a peer sent a snapshot (index {meta.index}) of cluster {meta.cluster_id}, but this node belongs to "
                f"cluster {self._cluster_id}"
            )
        return IncomingSnapshot(self.directory, meta, self._file_system)

    def list_snapshots(self) -> SnapshotListing:
        """List the snapshots that appear usable, newest first, and all other files with the reason for skipping them.

        Only the header and footer of each file are read, so `read` may still fail; the caller should then try the next
        candidate. Raises DiskFailed if the directory cannot be read.
        """
        candidates: list[SnapshotMeta] = []
        skipped: list[tuple[str, Fatal]] = []
        with convert_os_errors(self.directory, "read"):
            names = sorted(self._list_names(), reverse=True)

        for name in names:
            if name.endswith(TEMP_SUFFIX) or DIVERGED_MARKER_PATTERN.fullmatch(name):
                continue
            if not NAME_PATTERN.fullmatch(name):
                skipped.append((name, Corrupt("not a valid snapshot file name")))
                continue
            try:
                candidates.append(snapshot_file.read_meta(self._file(name), self._cluster_id))
            except (Corrupt, NewerFormat, DiskFailed) as error:
                skipped.append((name, error))
        return SnapshotListing(candidates, skipped)

    def find(self, index: int, term: int) -> SnapshotMeta | None:
        """Find one snapshot; None if there is none. Raises Corrupt, NewerFormat or DiskFailed."""
        name = SnapshotMeta(index, term, self._cluster_id).name
        with convert_os_errors(self.directory, "read"):
            if name not in self._list_names():
                return None
        return snapshot_file.read_meta(self._file(name), self._cluster_id)

    def read(self, meta: SnapshotMeta) -> Iterator[bytes]:
        """See `snapshot_file.read`."""
        return snapshot_file.read(self._file(meta.name), self._cluster_id)

    def open_chunk_reader(self, meta: SnapshotMeta) -> ChunkReader:
        """Open the file for reading in chunks. It stays readable after it is deleted. Raises DiskFailed."""
        return ChunkReader(self._file(meta.name))

    def read_chunk(self, meta: SnapshotMeta, offset: int, max_bytes: int) -> bytes:
        """Read one chunk of the file. Raises DiskFailed, also if the file is missing."""
        with closing(self.open_chunk_reader(meta)) as reader:
            return reader.read(offset, max_bytes)

    def delete(self, meta: SnapshotMeta) -> None:
        """Delete one snapshot, durably. Raises DiskFailed."""
        with convert_os_errors(self.directory, "delete a corrupt snapshot in"):
            self._delete([name for name in self._list_names() if name == meta.name])

    def mark_diverged(self, index: int) -> None:
        """Durably record that the digest at `index` found the state diverged. Raises DiskFailed."""
        with convert_os_errors(self.directory, "record a diverged state in"):
            self._file_system.write_atomically(self.directory / f"diverged-{index}")

    def diverged_index(self) -> int:
        """Return the index that `mark_diverged` has recorded, or 0. Raises DiskFailed."""
        with convert_os_errors(self.directory, "read"):
            matches = map(DIVERGED_MARKER_PATTERN.fullmatch, self._list_names())
            return max((int(match[1]) for match in matches if match), default=0)

    def replace_diverged(self, replacement: SnapshotMeta) -> None:
        """Set all snapshots except `replacement` aside, then undo `mark_diverged`.

        Durable on return. Raises DiskFailed.
        """
        with convert_os_errors(self.directory, "replace the diverged snapshots in"):
            names = sorted(self._list_names())
            diverged_names = [name for name in names if NAME_PATTERN.fullmatch(name) and name != replacement.name]
            if diverged_names:
                self._set_aside(diverged_names)
            self._delete([name for name in names if DIVERGED_MARKER_PATTERN.fullmatch(name)])

    def _set_aside(self, names: Iterable[str]) -> None:
        set_aside(self.directory.parent, [f"{self.directory.name}/{name}" for name in names])

    def delete_before(self, oldest_retained: SnapshotMeta) -> None:
        """Delete all snapshots older than `oldest_retained`, whether or not they are intact. Raises DiskFailed."""
        with convert_os_errors(self.directory, "delete old snapshots in"):
            self._delete(
                [name for name in self._list_names() if NAME_PATTERN.fullmatch(name) and name < oldest_retained.name]
            )

    def _list_names(self) -> list[str]:
        return self._file_system.list_names(self.directory)

    def _file(self, name: str) -> ReadableFile:
        return self._file_system.source(self.directory / name)

    def _delete(self, names: Iterable[str]) -> None:
        for name in names:
            self._file_system.unlink(self.directory / name)
        if names:
            self._file_system.sync_directory(self.directory)


class IncomingSnapshot(snapshot_file.TempSnapshotFile):
    """Receives one snapshot from peers, in chunks and in order.

    The received bytes go to a temporary file whose name includes the announced SHA-256. A later transfer of the same
    snapshot resumes that file, whichever peer sends the rest. The file must not be used until `finish` has verified it.
    """

    def __init__(self, directory: Path, meta: SnapshotMeta, file_system: FileSystem = DISK) -> None:
        _validate_incoming_metadata(meta)
        self.meta = meta
        temp_path = directory / f"{meta.name}.{meta.sha256.hex()}{TEMP_SUFFIX}"
        super().__init__(directory / meta.name, temp_path, file_system, meta.size)

    @property
    def next_offset(self) -> int:
        """Offset of the next chunk."""
        return self._size

    @property
    def is_complete(self) -> bool:
        """Whether all bytes have arrived."""
        return self._size == self.meta.size

    def receive(self, offset: int, chunk: bytes) -> int:
        """Write a chunk if it is the next in sequence, or else ignore it. Returns the offset of the next chunk.

        Raises DiskFailed, or Corrupt if there are more bytes than announced. Either error deletes the received data.
        """
        if offset != self._size:
            return self._size
        with self._abort_on_error("write"):
            if offset + len(chunk) > self.meta.size:
                raise Corrupt(
                    f"the snapshot at index {self.meta.index} is longer than the {self.meta.size} bytes that the peer "
                    "announced"
                )
            self._append(chunk)
        return self._size

    def finish(self, report_progress: Callable[[], None] = lambda: None) -> SnapshotMeta:
        """Verify the whole file, fsync it and rename it to its final name. All bytes must have arrived.

        Raises DiskFailed, or Corrupt or NewerFormat if the file does not match the announcement. Any error deletes the
        received data.
        """
        assert self.is_complete, "a snapshot is finished only when all its chunks have arrived"
        with self._abort_on_error("finish"):
            file = self._file_system.source(self._temp_path)
            if snapshot_file.verify(file, self.meta.cluster_id, report_progress) != self.meta:
                raise Corrupt(
                    f"the received snapshot at index {self.meta.index} differs from the snapshot that the peer "
                    "announced"
                )
            self._publish()
        return self.meta


def _validate_incoming_metadata(meta: SnapshotMeta) -> None:
    """Validate a peer's announcement before any data is received. Raises Corrupt if it is invalid."""
    integer_fields = (meta.index, meta.term, meta.size)
    if not all(0 < number < 1 << 63 for number in integer_fields) or meta.size < snapshot_file.MIN_FILE_BYTES:
        raise Corrupt(f"a peer announced a snapshot with an invalid (index, term, size): {integer_fields}")
    if len(meta.sha256) != snapshot_file.SHA_BYTES:
        raise Corrupt(f"a peer announced the snapshot at index {meta.index} without a SHA-256")
