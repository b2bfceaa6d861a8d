"""The state with which a new cluster starts after a recovery or a conversion, and the files that hold it.

The node gets the files that it would have after taking a snapshot of this state and purging its log up to that point.
The state's revision and IDs are advanced first (`kv/relocation.py`), so that clients cannot confuse the two clusters.
Reading the state belongs in `offline/recover.py` and `etcd/swap/`.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from danube_raft.config import normalize_address
from danube_raft.errors import ConfigInvalid
from danube_raft.kv.accounts import UNBOUNDED_END, Account, Permission
from danube_raft.kv.machine import Machine
from danube_raft.kv.recovery_jump import RecoveryJump
from danube_raft.kv.relocation import continue_etcd_revisions, list_numbers_ahead, relocate
from danube_raft.kv.snapshot import encode
from danube_raft.kv.users import User, Users
from danube_raft.node.bootstrap.state_time import StateTime
from danube_raft.node.siblings import list_member_addresses
from danube_raft.storage import durable_mark, snapshot_file
from danube_raft.storage.auth_marker import AuthMarker
from danube_raft.storage.data_dir import SNAPSHOTS_DIR, SavedIdentity
from danube_raft.storage.durable_mark import MarkFile
from danube_raft.storage.log_store import RocksLogStore
from danube_raft.storage.mark_keeper import MarkKeeper
from danube_raft.storage.recovery import LogBase, LogPosition
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from danube_raft.wire.byte_key import quote_name
from danube_raft.wire.entry import MAX_MEMBER_HISTORY, HardState, MemberChangeRecord, unpack_configuration

MAX_CLOCK_SKEW_MS = 60_000
MAX_LISTED_NUMBERS = 3
MAX_REMOVED_HOSTS = MAX_MEMBER_HISTORY // 2
"""Restored hosts join only until the history of members is full, so it must have room for them."""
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
    omitted_keys: frozenset[bytes] = frozenset()
    """The keys among `omissions`."""
    cluster_id: int = 0
    """The cluster that had this state; 0 if it was etcd."""
    backup_id: int = 0
    source_cluster_id: int = 0
    """These two are as in `Configuration`, and 0 if the state comes from a data directory."""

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

    def list_removed_hosts(self) -> tuple[MemberChangeRecord, ...]:
        """Return a record for each host that a backup records as removed, and that needs an admin to join a restore."""
        if not (self.backup_id and self.machine.configuration):
            return ()
        configuration = unpack_configuration(self.machine.configuration)
        member_addresses = list_member_addresses(configuration)
        removals = {
            address: change._replace(reason="it was removed before the backup")
            for change in configuration.history
            if change.action == "removed" and (address := normalize_address(change.raft_addr)) not in member_addresses
        }
        return tuple(removals.values())[-MAX_REMOVED_HOSTS:]

    def check_clock(self, wall_ms: int) -> list[str]:
        """Raise ConfigInvalid if a recovery needs the time, and `wall_ms` cannot be right.

        Returns a warning if the state is ahead of that time, because an earlier clock may have been the wrong one.
        """
        if self.continues_revisions and not self.has_native_origin:
            return []
        jump = RecoveryJump.at(wall_ms)
        clock_text = f"this host's clock shows {StateTime(wall_ms, is_exact=True).describe()}"
        if not jump.id_floor:
            raise ConfigInvalid(
                f"{clock_text}, which cannot be right. Set the clock first, because it determines the new revisions "
                "and IDs, which could otherwise repeat those of an earlier recovery"
            )
        if wall_ms < self.time.wall_ms - MAX_CLOCK_SKEW_MS:
            cause = "which is before the time of this state"
        elif names := list_numbers_ahead(self.machine, jump):
            listed_names = ", ".join(names[:MAX_LISTED_NUMBERS])
            if len(names) > MAX_LISTED_NUMBERS:
                listed_names += " and more"
            cause = f"but the state is ahead of that time in {listed_names}"
        else:
            return []

        warning = (
            f"{clock_text}, {cause}. Revisions and IDs may repeat those of an earlier recovery. "
            "If the clock is wrong, set it and recover again before clients connect"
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
    accounts = users.accounts
    names = users.names()
    lines = [f"users: {len(names)}"]
    for name in names:
        details = _describe_user(users.by_name.get(name, User()), accounts.by_name.get(name, Account()))
        lines.append(f"  {name}: {details}")

    if accounts.roles:
        lines.append(f"roles: {len(accounts.roles)}")
    for role, permissions in sorted(accounts.roles.items()):
        lines.append(f"  {role}: {'; '.join(map(_describe_permission, permissions)) or 'no permissions'}")
    lines.append(f"etcd auth enabled: {'yes' if accounts.is_enabled else 'no'}")
    if names or accounts.roles:
        lines.append(_RESTORED_CREDENTIALS_WARNING)
    return lines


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
    if range_end == UNBOUNDED_END:
        return f"{access} from {quote_name(key)}"
    return f"{access} from {quote_name(key)} to {quote_name(range_end)}"


def write_store(path: Path, state: SurvivingState, identity: SavedIdentity, configuration: bytes, wall_ms: int) -> None:
    """Write the snapshot and the log with which a new cluster starts. `configuration` is packed. Raises DiskFailed."""
    jump = RecoveryJump.at(wall_ms)
    if state.continues_revisions:
        continue_etcd_revisions(state.machine, configuration, jump if state.has_native_origin else None)
    else:
        relocate(state.machine, configuration, jump)
    # A file in etcd's format is read at a high feature level, even if it was written at a level with copies.
    state.machine.delete_obsolete_user_copies()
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
