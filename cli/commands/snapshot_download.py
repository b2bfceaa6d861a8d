"""`danube-raft snapshot save`: fetch a snapshot from a running node, chunk by chunk, into a file.

All chunks come from one node. With a linearizable request, that node first applies every write that was acknowledged
before the command started, so the snapshot contains those writes.

The command writes to a temporary file in the target directory, fsyncs it and verifies all checksums. Only then does it
rename the file, which replaces any existing file.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from tempfile import mkstemp

from danube_raft.backup.location import NAME_PREFIX, sync_and_evict
from danube_raft.backup.snapshot_poll import SnapshotPoll
from danube_raft.client.core.operation import SnapshotInfo
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import Corrupt, Timeout
from danube_raft.storage.files import DISK, convert_os_errors
from danube_raft.storage.snapshot_file import TEMP_SUFFIX, SnapshotMeta, verify
from danube_raft.wire.client import Consistency

from ..progress import ProgressBar
from ..stream import DESCRIPTOR_DIRECTORY, move_to_memory_if_disk_is_full

MAX_ATTEMPTS = 3
"""Maximum number of download attempts. The node may replace its snapshot with a newer one during a download."""


def _create_temporary_file(file: Path) -> Path:
    """Create an empty file next to `file`. Its name is unique, because another command may save to the same file."""
    descriptor, name = mkstemp(TEMP_SUFFIX, NAME_PREFIX, file.parent)
    os.close(descriptor)
    return Path(name)


def check_writable(file: Path) -> None:
    """Check that the file is writable before a node is made to take a snapshot. Raises DiskFailed."""
    if file.parent == DESCRIPTOR_DIRECTORY:
        return
    with convert_os_errors(file, "write"):
        # This rejects a name that is too long.
        with suppress(FileNotFoundError):
            file.lstat()
        _create_temporary_file(file).unlink()


def save(
    store: MetadataStore,
    file: Path,
    wait_ms: int,
    progress: ProgressBar | None = None,
    consistency: Consistency = "linearizable",
) -> SnapshotMeta:
    """Save a snapshot of the node at the only endpoint of `store`; returns its metadata.

    Raises Timeout if the node has taken no snapshot after `wait_ms`, Corrupt if the file is not the announced snapshot,
    DiskFailed, and the errors of the node.
    """
    progress = progress or ProgressBar("")
    poll = SnapshotPoll(timeout_s=wait_ms / 1000)
    for _ in range(MAX_ATTEMPTS):
        remote_meta = poll.wait_blocking(
            lambda index: store.snapshot_take(index, consistency=None if index else consistency),
            time.sleep,
        )
        if remote_meta is None:
            raise Timeout(f"the node did not take a snapshot within {wait_ms} ms: see its log")
        progress.start_phase("fetching the snapshot", remote_meta.size_bytes, "MiB")
        meta = _download(store, remote_meta, file, progress)
        if meta is not None:
            return meta
    raise Timeout(f"the node replaced its snapshot during each of {MAX_ATTEMPTS} download attempts: try again")


def _download(
    store: MetadataStore, remote_meta: SnapshotInfo, file: Path, progress: ProgressBar
) -> SnapshotMeta | None:
    """Download the snapshot into the file. Returns None if the node has replaced it with a newer snapshot."""
    # A temporary file without a name cannot be renamed, and has no content to protect.
    with convert_os_errors(file, "write"):
        temp_path = file if file.parent == DESCRIPTOR_DIRECTORY else _create_temporary_file(file)

    try:
        with convert_os_errors(Path("$TMPDIR") if temp_path == file else file, "write"):
            if temp_path == file:
                move_to_memory_if_disk_is_full(file, remote_meta.size_bytes)
            descriptor = os.open(temp_path, os.O_WRONLY | os.O_TRUNC)
            with os.fdopen(descriptor, "wb") as output:
                while output.tell() < remote_meta.size_bytes:
                    chunk = store.snapshot_chunk(remote_meta, output.tell())
                    if not chunk:
                        return None
                    progress.done += output.write(chunk)
                sync_and_evict(output)

        progress.start_phase("checking the snapshot")
        meta = verify(temp_path)
        if (meta.index, meta.term, meta.size, meta.sha256) != remote_meta:
            raise Corrupt(
                "the downloaded snapshot differs from the snapshot that the node announced for index "
                f"{remote_meta.index}"
            )

        if temp_path != file:
            with convert_os_errors(file, "finish"):
                DISK.rename(temp_path, file)
        return meta
    finally:
        # On success, the file has already been renamed.
        with suppress(OSError):
            temp_path.unlink()
