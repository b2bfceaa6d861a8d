"""`danube-raft node recover`: creates a new single-node cluster from the latest surviving state of an old cluster.

- The state comes from a stopped node's data directory or from a saved snapshot. In a data directory, it is the newest
  intact snapshot plus all intact log entries that follow it. All of these entries are treated as committed, because it
  is unknown which of them were.
- `node/bootstrap/surviving_state.py` writes the files of the new cluster.
- The new cluster ID keeps the old cluster's lineage (`wire/lineage.py`), which clients of 0.12.0 follow.
- Revisions jump, except in a planned move from etcd, which keeps them and the history so that etcd clients can resume.
- The new files are complete before they replace the old files (`storage/recovered_dir.py`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from pathlib import Path

from danube_raft.errors import Corrupt
from danube_raft.etcd.files.reader import shortened_key_hint
from danube_raft.kv.machine import Machine
from danube_raft.node.bootstrap.state_time import StateTime
from danube_raft.node.bootstrap.surviving_state import SurvivingState, write_store
from danube_raft.offline.saved_snapshot import (
    LoadedSnapshot,
    load_native,
    load_native_or_etcd_snapshot,
)
from danube_raft.storage import durable_mark
from danube_raft.storage.data_dir import NODE_ID_LIMIT, SNAPSHOTS_DIR, DataDir, SavedIdentity
from danube_raft.storage.durable_mark import MarkFile
from danube_raft.storage.files import convert_os_errors, is_directory
from danube_raft.storage.inspection import entries_after
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.storage.recovery import LogPosition
from danube_raft.storage.snapshot_file import NAME_PATTERN
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire.entry import (
    VOTER,
    BootstrapRecord,
    Configuration,
    Member,
    pack_configuration,
)
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, MAX_INTEGER
from danube_raft.wire.lineage import choose_recovered_id

_TRY_OTHER_BACKUP_HINT = "Use the data directory of another node, or a snapshot (--from)"


def removal_hint(state: SurvivingState) -> str:
    """`shortened_key_hint` for the omissions."""
    return shortened_key_hint(state.omitted_keys)


def read_snapshot(
    file: Path,
    bump_revision: bool = True,
    configured_quota_bytes: int = 0,
    max_state_bytes: int = MAX_INTEGER,
    max_request_bytes: int = DEFAULT_MAX_REQUEST_BYTES,
) -> SurvivingState:
    """Read a snapshot of danube-raft or etcd.

    Without `bump_revision`, etcd's revisions are continued. `configured_quota_bytes` is the node's setting, which
    becomes the quota for a file that etcd wrote. Values above its `max_request_bytes` cause warnings. For
    `max_state_bytes` and errors, see `load_native_or_etcd_snapshot`.
    """
    snapshot = load_native_or_etcd_snapshot(file, max_state_bytes=max_state_bytes)
    if snapshot.is_from_etcd and configured_quota_bytes:
        snapshot.machine.stored_quota_bytes = configured_quota_bytes
    return _state_from_snapshot(snapshot)._replace(
        omissions=snapshot.unsupported,
        omitted_keys=snapshot.unsupported_keys,
        warnings=snapshot.list_warnings(max_request_bytes),
        continues_revisions=snapshot.is_from_etcd and not bump_revision,
        has_native_origin=snapshot.has_native_origin,
        cluster_id=snapshot.meta.cluster_id,
        backup_id=_digest_to_id(_hash_file(file)),
        source_cluster_id=snapshot.meta.cluster_id or _derive_etcd_source_id(snapshot.etcd_member_ids),
    )


def _hash_file(path: Path) -> bytes:
    with convert_os_errors(path, "read"), path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _derive_etcd_source_id(member_ids: tuple[bytes, ...]) -> int:
    """etcd's snapshots have no cluster ID, so their members stand for it."""
    return _digest_to_id(hashlib.sha256(b",".join(member_ids)).digest()) if member_ids else 0


def _digest_to_id(digest: bytes) -> int:
    return 1 + int.from_bytes(digest) % (NODE_ID_LIMIT - 1)


def _state_from_snapshot(snapshot: LoadedSnapshot) -> SurvivingState:
    meta = snapshot.meta
    return SurvivingState(snapshot.machine, LogPosition(meta.index, meta.term, meta.chain), snapshot.time())


def read_data_dir(path: Path, identity: SavedIdentity | None) -> SurvivingState:
    """Read the latest usable state from the locked data directory of the stopped node with this identity.

    Corrupt parts are skipped. Raises Corrupt if no state remains. Also raises NewerFormat or DiskFailed.
    """
    if identity is None:
        raise Corrupt(f"cannot determine which node and cluster {path} belongs to. {_TRY_OTHER_BACKUP_HINT}")

    omissions: list[str] = []
    snapshot = _load_newest_snapshot(path / SNAPSHOTS_DIR, identity.cluster_id, omissions)
    machine = snapshot.machine
    position = snapshot.last_position
    time = snapshot.time
    if is_directory(path / "log"):
        try:
            for entry, entry_position in entries_after(path / "log", position):
                machine.apply(entry)
                position = entry_position
                time = time.advanced_by_entry(entry.wall_ms)
        except Corrupt as error:
            omissions.append(f"{error.message}; using the log up to entry {position.index}")

    mark = MarkFile(path / durable_mark.FILE_NAME).read_mark()
    if mark is not None and mark.position.index > position.index:
        omissions.append(f"entries up to {mark.position.index}, which this node had stored but has lost")

    if not position.index:
        skipped_data_text = "; ".join(["", *omissions])
        raise Corrupt(f"{path} contains no recoverable state{skipped_data_text}. {_TRY_OTHER_BACKUP_HINT}")
    warnings = _divergence_warnings(path, identity.cluster_id)
    return SurvivingState(machine, position, time, tuple(omissions), warnings, cluster_id=identity.cluster_id)


def _divergence_warnings(path: Path, cluster_id: int) -> tuple[str, ...]:
    snapshots = SnapshotDir(path / SNAPSHOTS_DIR, cluster_id)
    if not is_directory(snapshots.directory) or not (index := snapshots.diverged_index()):
        return ()
    return (f"the digest at entry {index} found that this state differs from the state of the other nodes",)


def _load_newest_snapshot(directory: Path, cluster_id: int, omissions: list[str]) -> SurvivingState:
    """Load the newest intact snapshot, or return an empty state if there is none."""
    with convert_os_errors(directory, "read"):
        names = [file.name for file in directory.iterdir()] if is_directory(directory) else []
    for name in sorted(filter(NAME_PATTERN.fullmatch, names), reverse=True):
        try:
            return _state_from_snapshot(LoadedSnapshot(*load_native(directory / name, cluster_id)))
        except Corrupt as error:
            omissions.append(error.message)
    return SurvivingState(Machine(), LogPosition(), StateTime())


def create_cluster(
    data_dir: RecoveredDir,
    state: SurvivingState,
    raft_address: str,
    client_address: str,
    random_below: Callable[[int], int],
    wall_ms: int,
    replaced_cluster_ids: tuple[int, ...] = (),
    recovery_ms: int = 0,
) -> None:
    """Replace the files in the locked `data_dir` with the files of a new single-node cluster. Durable on return.

    The addresses are the node's advertised addresses. `random_below(n)` returns an unpredictable integer from 0 to n-1.
    `wall_ms` is the current time. Raises InvalidArgument or DiskFailed, in which case nothing has changed.
    """
    with data_dir.replace_files() as path:
        new_dir = DataDir(path)
        new_dir.acquire()
        try:
            identity = new_dir.load_or_create_identity(random_below)
            node_id = identity.node_id
            public_key = identity.key
            source_id = state.cluster_id or state.source_cluster_id or state.backup_id
            cluster_id = choose_recovered_id(source_id, random_below)

            members = (Member(node_id, VOTER, raft_address, client_address, public_key),)
            configuration = Configuration(
                members,
                history=state.list_removed_hosts(),
                replaced_cluster_ids=replaced_cluster_ids,
                recovery_ms=recovery_ms,
                source_cluster_id=state.source_cluster_id,
                backup_id=state.backup_id,
            )
            packed_configuration = pack_configuration(configuration)
            new_dir.save_bootstrap_record(
                BootstrapRecord(cluster_id, node_id, packed_configuration, state.time.wall_ms)
            )

            identity = new_dir.join_cluster(cluster_id)
            write_store(path, state, identity, packed_configuration, wall_ms)
        finally:
            new_dir.release()


def create_joining_node(data_dir: RecoveredDir, record: BootstrapRecord, random_below: Callable[[int], int]) -> None:
    """Fill the locked, empty `data_dir` for a node that joins the cluster of `record`. Durable on return.

    It gets no state, so it can never serve the backup as a second cluster. Raises DiskFailed.
    """
    with data_dir.replace_files() as path:
        new_dir = DataDir(path)
        new_dir.acquire()
        try:
            new_dir.load_or_create_identity(random_below)
            new_dir.save_bootstrap_record(record)
            new_dir.join_cluster(record.cluster_id)
        finally:
            new_dir.release()
