"""`danube-raft node recover`: creates a new single-node cluster from the latest surviving state of an old cluster.

- The state comes from a stopped node's data directory or from a saved snapshot. In a data directory, it is the newest
  intact snapshot plus all intact log entries that follow it. All of these entries are treated as committed, because it
  is unknown which of them were.
- The node gets the files that it would have after taking a snapshot of this state and purging its log up to that point.
  The state's revision and IDs are advanced first (`kv/relocation.py`), so that clients cannot confuse the two clusters.
- A file that etcd wrote is treated as a migration: its revisions and history are kept, so that etcd clients can resume.
- The new files are complete before they replace the old files (`storage/recovered_dir.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import Corrupt
from danube_raft.etcd_file.buckets import quote_name
from danube_raft.etcd_file.reader import shortened_key_hint
from danube_raft.kv.accounts import UNBOUNDED_END, Account, Permission
from danube_raft.kv.machine import Machine
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import continue_etcd_revisions, list_numbers_ahead, relocate
from danube_raft.kv.snapshot import encode
from danube_raft.kv.users import User, Users
from danube_raft.offline.saved_snapshot import LoadedSnapshot, load_native, load_native_or_etcd_snapshot
from danube_raft.offline.state_time import StateTime
from danube_raft.storage import durable_mark, snapshot_file
from danube_raft.storage.auth_marker import AuthMarker
from danube_raft.storage.data_dir import NODE_ID_LIMIT, SNAPSHOTS_DIR, DataDir, SavedIdentity
from danube_raft.storage.durable_mark import MarkFile
from danube_raft.storage.files import convert_os_errors, is_directory
from danube_raft.storage.inspection import entries_after
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.storage.recovered_dir import RecoveredDir
from danube_raft.storage.recovery import LogBase, LogPosition
from danube_raft.storage.snapshot_file import NAME_PATTERN
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.entry import VOTER, BootstrapRecord, Configuration, HardState, Member, pack_configuration
from danube_raft.wire.limits import DEFAULT_MAX_REQUEST_BYTES, MAX_INTEGER

MAX_CLOCK_SKEW_MS = 60_000
MAX_LISTED_NUMBERS = 3
_TRY_OTHER_BACKUP_HINT = "Use the data directory of another node, or a snapshot (--from)"
_RESTORED_CREDENTIALS_WARNING = (
    "warning: the new cluster accepts the access keys and passwords that these users had in this state, and grants "
    "these permissions, even if they were removed or replaced later. Repeat those changes after the node has started"
)


class SurvivingState(NamedTuple):
    """The surviving state of a cluster, as of the entry at `last_position`.

    `omissions` describes the data that could not be used.
    """

    machine: Machine
    last_position: LogPosition
    time: StateTime
    omissions: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    continues_revisions: bool = False
    """Whether the new cluster continues at the revision of this state, with its history."""
    has_native_origin: bool = True
    """False: the state has only ever been in etcd, so no cluster has issued IDs from it."""

    def removal_hint(self) -> str:
        """`shortened_key_hint` for the omissions."""
        return shortened_key_hint(self.omissions)

    def describe(self) -> list[str]:
        """Describe the state for an operator who has to decide whether it is good enough."""
        return [
            f"last entry: {self.last_position.index} of term {self.last_position.term}",
            f"time of that entry: {self.time.describe()}",
            f"revision: {self.machine.revision}",
            f"keys: {len(self.machine.history.records)}",
            *_describe_quota(self.machine),
            *_describe_users_and_roles(self.machine.users),
            *[f"left out: {text}" for text in self.omissions],
            *[f"warning: {text}" for text in self.warnings],
        ]

    def list_clock_warnings(self, wall_ms: int) -> list[str]:
        """Explain why a recovery at this time could reuse the numbers of another recovery, if the state shows it."""
        if self.continues_revisions and not self.has_native_origin:
            return []
        jump = RecoveryJump.at(wall_ms)
        if not jump.id_floor:
            cause = "which cannot be right"
        elif wall_ms < self.time.wall_ms - MAX_CLOCK_SKEW_MS:
            cause = "which is before the time of this state"
        elif names := list_numbers_ahead(self.machine, jump):
            listed_names = ", ".join(names[:MAX_LISTED_NUMBERS]) + (" and more" if names[MAX_LISTED_NUMBERS:] else "")
            cause = f"but the state is ahead of that time in {listed_names}"
        else:
            return []
        warning = (
            f"this host's clock shows {StateTime(wall_ms, True).describe()}, {cause}. Revisions and IDs may repeat "
            "those of an earlier recovery. If the clock is wrong, set it and recover again before clients connect"
        )
        return [warning]


def _describe_quota(machine: Machine) -> list[str]:
    """Show a stored quota, because it takes precedence over the node's setting."""
    lines = [f"quota: {machine.quota_bytes} bytes"] if machine.stored_quota_bytes else []
    if machine.is_full:
        lines.append(
            f"warning: the state has {machine.quota_used_bytes} bytes, so the store is full. It is recovered "
            "completely; raise the quota with `danube-raft quota set` after the node has started"
        )
    return lines


def _describe_users_and_roles(users: Users) -> list[str]:
    """List all users and roles, without password hashes and token secrets.

    A recovery undoes every later revocation. The list is complete because the state cannot show what was revoked after
    it.
    """
    accounts, names = users.accounts, users.names()
    lines = [f"users: {len(names)}"]
    for name in names:
        details = _describe_user(users.by_name.get(name, User()), accounts.by_name.get(name, Account()))
        lines.append(f"  {name}: {details}")
    if accounts.roles:
        lines.append(f"roles: {len(accounts.roles)}")
    for role, permissions in sorted(accounts.roles.items()):
        lines.append(f"  {role}: {'; '.join(map(_describe_permission, permissions)) or 'no permissions'}")
    lines.append(f"etcd auth enabled: {'yes' if accounts.is_enabled else 'no'}")
    return [*lines, _RESTORED_CREDENTIALS_WARNING] if names or accounts.roles else lines


def _describe_user(user: User, account: Account) -> str:
    parts = [f"access keys {', '.join(sorted(user.keys))}" if user.keys else "no access key"]
    if account.password_hash:
        parts.append("password")
    if user.admin:
        parts.append("admin")
    if user.snapshot:
        parts.append("snapshot")
    grants_by_label = {"roles": account.roles, "read": user.read, "write": user.write}
    return "; ".join(parts + [f"{label} {', '.join(grants)}" for label, grants in grants_by_label.items() if grants])


def _describe_permission(permission: Permission) -> str:
    key, range_end, access = permission
    if not range_end:
        return f"{access} {quote_name(key)}"
    return f"{access} from {quote_name(key)}" + ("" if range_end == UNBOUNDED_END else f" to {quote_name(range_end)}")


def read_snapshot(
    file: Path,
    bump_revision: bool = False,
    configured_quota_bytes: int = 0,
    max_state_bytes: int = MAX_INTEGER,
    max_request_bytes: int = DEFAULT_MAX_REQUEST_BYTES,
) -> SurvivingState:
    """Read a snapshot of danube-raft or etcd.

    With `bump_revision`, etcd's revisions are not continued. `configured_quota_bytes` is the node's setting, which
    becomes the quota for a file that etcd wrote. Values above its `max_request_bytes` cause warnings. For
    `max_state_bytes` and errors, see `load_native_or_etcd_snapshot`.
    """
    snapshot = load_native_or_etcd_snapshot(file, max_state_bytes=max_state_bytes)
    if snapshot.is_from_etcd and configured_quota_bytes:
        snapshot.machine.stored_quota_bytes = configured_quota_bytes
    return _state_from_snapshot(snapshot)._replace(
        omissions=snapshot.unsupported,
        warnings=snapshot.list_warnings(max_request_bytes),
        continues_revisions=snapshot.is_from_etcd and not bump_revision,
        has_native_origin=snapshot.has_native_origin,
    )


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
    machine, position, time = snapshot.machine, snapshot.last_position, snapshot.time
    if is_directory(path / "log"):
        try:
            for entry, entry_position in entries_after(path / "log", position):
                machine.apply(entry)
                position, time = entry_position, time.advanced_by_entry(entry.wall_ms)
        except Corrupt as error:
            omissions.append(f"{error.message}; using the log up to entry {position.index}")
    durable_mark_on_disk = MarkFile(path / durable_mark.FILE_NAME).read_mark()
    if durable_mark_on_disk is not None and durable_mark_on_disk.position.index > position.index:
        omissions.append(
            f"entries up to {durable_mark_on_disk.position.index}, which this node had stored but has lost"
        )
    if not position.index:
        skipped_data_text = "; ".join(["", *omissions])
        raise Corrupt(f"{path} contains no recoverable state{skipped_data_text}. {_TRY_OTHER_BACKUP_HINT}")
    return SurvivingState(machine, position, time, tuple(omissions), _divergence_warnings(path, identity.cluster_id))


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
            node_id, public_key = identity.node_id, identity.key
            cluster_id = 1 + random_below(NODE_ID_LIMIT - 1)
            packed_configuration = pack_configuration(
                Configuration((Member(node_id, VOTER, raft_address, client_address, public_key),))
            )
            new_dir.save_bootstrap_record(
                BootstrapRecord(cluster_id, node_id, packed_configuration, state.time.wall_ms)
            )
            identity = new_dir.join_cluster(cluster_id)
            write_store(path, state, identity, packed_configuration, wall_ms)
        finally:
            new_dir.release()


def write_store(path: Path, state: SurvivingState, identity: SavedIdentity, configuration: bytes, wall_ms: int) -> None:
    """Write the snapshot and the log with which a new cluster starts. `configuration` is packed. Raises DiskFailed."""
    jump = RecoveryJump.at(wall_ms)
    if state.continues_revisions:
        continue_etcd_revisions(state.machine, configuration, jump if state.has_native_origin else None)
    else:
        relocate(state.machine, configuration, jump)
    _write_snapshot(path, state, identity.cluster_id)
    _write_log(path, state, identity)
    AuthMarker(path).write(state.machine.users.accounts.is_enabled)


def _write_snapshot(path: Path, state: SurvivingState, cluster_id: int) -> None:
    snapshot_dir = SnapshotDir(path / SNAPSHOTS_DIR, cluster_id)
    snapshot_dir.open()
    writer = snapshot_dir.writer(*state.last_position)
    for chunk in encode(state.machine):
        writer.write(chunk)
    writer.commit()
    # Verify the new file, because the operator may delete the old files afterwards.
    snapshot_file.verify(writer.path, cluster_id)


def _write_log(path: Path, state: SurvivingState, identity: SavedIdentity) -> None:
    """Write a log that starts after the snapshot, and a matching durable mark."""
    with closing(RocksLogStore(path / "log")) as log:
        log.open()
        log.write([local.Write(1, 0, (), HardState(state.last_position.term))])
        log.install_snapshot(*state.last_position, LogBase(state.machine.cluster_ms, state.machine.configuration))
    with closing(RocksLogStore(path / "log")) as log, closing(MarkFile(path / durable_mark.FILE_NAME)) as mark_file:
        MarkKeeper(mark_file, log, 0, identity.node_id, identity.cluster_id).recreate_mark(log.open())
