"""A node's data directory: its format version, identity, node key, bootstrap record and boot epoch.

    lock            locked with flock(2) while the node runs; describes the lock holder and the last planned stop
    format.json     format version of the directory as a whole
    boot_epoch.json number of the current start; increases monotonically
    identity.json   node ID, cluster ID, and the previous node IDs of this directory
    node.key        the node's secret key, which is tied to its node ID
    cluster.key     the cluster key, if peer certificates have delivered it (`cluster_key_file.py`)
    founding.json   the bootstrap record: the cluster that this node agreed to bootstrap, if it was started with seeds
    copy.json       exists if this directory is a copy of a running member's; prevents a node from starting
    conflict.json   exists if the log has conflicted with a leader's; prevents a node from starting
    replaced.json   exists if a recovery has replaced the node's cluster; prevents a node from starting
    log/            the RocksDB database of the log (`log_store.py`)
    mark            what the log is known to have contained (`durable_mark.py`); created before the identity
    auth            whether authentication is enabled (`auth_marker.py`)
    snapshots/      snapshots of the state machine (`snapshot_store.py`)
    recovered/      exists while `node recover` is incomplete (`recovered_dir.py`); prevents a node from starting
    set-aside/      files that the node no longer uses (`set_aside.py`)

With `convert_etcd_data`, these files except `cluster.key` are in `member/danube-raft/` (`converted_dir.py`).

Reading a corrupt file raises Corrupt, as does a missing file if the other files show that it once existed. In that
case, or if the log has lost data, the directory gets a new node ID (`assign_new_id`). Under the old ID the node could
vote twice in one term, and the cluster would discard its new batches as duplicates. A replaced ID is never reused.

A new store is never created beside the data of etcd (`etcd_member_dir`), because it would start empty and without
etcd's authentication.

`locked_dir.py` locks the directory and reads and writes the small files. This module does not read `log/`.
"""

from __future__ import annotations

import base64
import os
import shlex
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from danube_raft.errors import (
    ClusterReplaced,
    ConfigInvalid,
    Corrupt,
    DataDirCopied,
    DiskFailed,
    Fatal,
    HistoryConflict,
)
from danube_raft.storage import auth_marker, cluster_key_file, durable_mark
from danube_raft.storage.durable_mark import DurableMark, MarkFile
from danube_raft.storage.entry_format import newer_format_error
from danube_raft.storage.etcd_fence import DATABASE as ETCD_DATABASE
from danube_raft.storage.etcd_fence import SNAP_FENCE
from danube_raft.storage.files import DISK, convert_os_errors, exists, file_type, is_directory, make_private
from danube_raft.storage.locked_dir import LockedDir
from danube_raft.storage.ownership import is_system_or_home_dir
from danube_raft.storage.set_aside import DIR_NAME as SET_ASIDE
from danube_raft.storage.set_aside import TEMP_DIR_NAME, set_aside
from danube_raft.wire.credentials import KEY_BYTES, public_key
from danube_raft.wire.entry import BootstrapRecord, Configuration, pack_configuration, unpack_configuration

FORMAT = 3
"""Formats 1 and 2, in which members have no keys, were never released."""
NODE_ID_LIMIT = 1 << 53
"""Node IDs are positive and below this limit, so that JSON parsers in every language represent them exactly."""

MAX_BOOTSTRAP_RECORD_BYTES = 8192
"""Maximum size of the packed configuration in a bootstrap record: seven members with the longest allowed names."""
MAX_PREVIOUS_IDS = 16
"""An ID change drops at most one previous ID, so a lower limit would not shorten a list that is already stored."""
MAX_ID_CHANGES = 2
"""A disk that forces more node ID changes than this within `ID_CHANGE_WINDOW_MS` is considered faulty."""
ID_CHANGE_WINDOW_MS = 3_600_000
RECOVERY_STAGING_DIR = "recovered"
"""Holds the complete new files of `danube-raft node recover` while they are moved into place."""
RECOVERY_TEMP_DIR = "recovered.tmp"
"""Holds the new files of `danube-raft node recover` while they are written."""
SNAPSHOTS_DIR = "snapshots"
"""Subdirectory for snapshots, whether written by the kv-server or received from a peer."""
MEMBER_DIR = "member"
"""etcd's directory for the data of a member."""
MEMBER_STORE_DIR = "danube-raft"
"""The subdirectory of `MEMBER_DIR` for the store."""
FENCED_MARKER = "fenced"
"""Records that a store beside `member` is outdated unless it is behind a fence (`store_migration.py`)."""
COLLECTED_DIR = "converted"
"""Exists together with `FENCED_MARKER` while a store is being moved into `member`."""
_EXIT_MARKERS: tuple[tuple[type[Fatal], str, str], ...] = (
    (DataDirCopied, "copy.json", "If this host can no longer reach that cluster"),
    (HistoryConflict, "conflict.json", "If you keep this history and have stopped the nodes with the other history"),
    (ClusterReplaced, "replaced.json", "If the recovery was a mistake and you have stopped the new cluster"),
)
"""The errors after which a node must stay down, the file that records each, and when an operator may delete it."""
STATE_FILES = frozenset(
    name + suffix
    for name in (
        "identity.json",
        "boot_epoch.json",
        "node.key",
        "founding.json",
        *(file_name for _, file_name, _ in _EXIT_MARKERS),
        "log",
        durable_mark.FILE_NAME,
        auth_marker.FILE_NAME,
        SNAPSHOTS_DIR,
    )
    for suffix in ("", ".tmp")
)
"""The files that hold a node's persistent state. A directory without them is treated as new."""
STORE_FILES = STATE_FILES | {
    "format.json", "format.json.tmp", "ballast", RECOVERY_STAGING_DIR, RECOVERY_TEMP_DIR, SET_ASIDE, TEMP_DIR_NAME,
}  # fmt: skip
"""The files that belong to a store, and move with it."""
_KNOWN_DATA_DIR_ENTRIES = STORE_FILES | {
    "lock", "run", "lost+found", cluster_key_file.FILE_NAME, f"{cluster_key_file.FILE_NAME}.tmp",
}  # fmt: skip
"""Every name that can appear in a directory that only a node uses."""
FILES_IDENTIFYING_DATA_DIR = frozenset(
    ("format.json", "identity.json", "boot_epoch.json", durable_mark.FILE_NAME, RECOVERY_STAGING_DIR, RECOVERY_TEMP_DIR)
)
"""Apart from the lock, a node always creates one of these first. A `log` without any of them is not a node's."""
_FORMAT_FILE_REMEDY = (
    "restore the file from a copy, or move everything out of the directory and restart the node, which then "
    "joins its cluster as a new member"
)


class SavedIdentity(NamedTuple):
    """Node ID and cluster ID. `cluster_id` is 0 until the node belongs to a cluster."""

    node_id: int
    cluster_id: int = 0
    replaces: tuple[int, ...] = ()
    """Previous node IDs of this data directory, newest first."""
    renewed_at: tuple[int, ...] = ()
    """Times of the most recent node ID changes (wall clock, ms), newest first."""
    key: str = ""
    """The public key of the node."""


def _list_previous_ids(old_identity: SavedIdentity, configuration: Configuration) -> tuple[int, ...]:
    """Return the previous IDs for the successor of `old_identity`, newest first.

    Every interrupted ID change adds an ID. A full list therefore drops its oldest ID that is not a member, so that the
    node still names the member that it replaces.
    """
    previous_ids = [old_identity.node_id, *old_identity.replaces]
    if len(previous_ids) > MAX_PREVIOUS_IDS:
        member_ids = {member.node_id for member in configuration.members}
        previous_ids.remove(next(node_id for node_id in reversed(previous_ids) if node_id not in member_ids))
    return tuple(previous_ids)


def locate_store(data_dir: str | Path) -> Path:
    """Return the directory that holds the store of `data_dir`, which is `data_dir` itself without `member`.

    Raises DiskFailed.
    """
    path = Path(data_dir, MEMBER_DIR, MEMBER_STORE_DIR)
    # etcd makes `member` private, and often runs as another user. `DataDir.etcd_member_dir` reports that.
    with convert_os_errors(path, "open"), suppress(PermissionError):
        if is_directory(path):
            return path
    return Path(data_dir)


def _has_etcd_layout(member_dir: Path) -> bool:
    """Whether the directory is etcd's `member`, before or after a swap. Raises OSError."""
    return exists(member_dir / ETCD_DATABASE) or exists(member_dir / SNAP_FENCE)


def _is_etcd_dir(path: Path) -> bool:
    """Whether `path` is a data directory of etcd. An unreadable directory counts if it has a default name of etcd."""
    try:
        return _has_etcd_layout(path / MEMBER_DIR)
    except OSError as error:
        return isinstance(error, PermissionError) and (path.name == "default" or path.suffix == ".etcd")


class DataDir(LockedDir):
    """A data directory.

    Only its paths, `check_has_data`, `etcd_member_dir` and `is_new` may be used before `acquire`.
    """

    def __init__(self, path: str | Path) -> None:
        super().__init__(path)
        self.log_path = self.path / "log"
        self._status_when_locked: os.stat_result | None = None

    def check_has_data(self) -> None:
        """Raise ConfigInvalid if no node has run on the directory. Creates nothing, and needs no lock."""
        with self._convert_errors("open it"):
            has_data = any(exists(self.path / name) for name in ("identity.json", "log"))
        if not has_data:
            raise ConfigInvalid(
                f"data_dir = {str(self.path)!r} is empty, but expect_data is set: mount the volume with the node's "
                "data and restart the node. If the data is lost, start the node once without expect_data"
            )

    def is_new(self) -> bool:
        """Whether the directory holds no state of a node. Creates nothing, and needs no lock."""
        with self._convert_errors("open it"):
            return not any(exists(self.path / name) for name in (*STATE_FILES, RECOVERY_STAGING_DIR))

    def has_log(self) -> bool:
        """Whether the node has a log. Creates nothing, and needs no lock."""
        with self._convert_errors("open it"):
            return exists(self.log_path)

    def has_store(self) -> bool:
        """Whether the node has a log or belongs to a cluster. A node that still waits for its seeds has neither."""
        with self._convert_errors("open it"):
            return self.has_log() or self.last_known_identity() is not None

    def etcd_member_dir(self) -> Path | None:
        """Return etcd's directory `member` if it is the data directory, or at most two levels below. Needs no lock."""
        with self._convert_errors("open it"):
            if _has_etcd_layout(self.path):
                return self.path
            member_dir = self.path / MEMBER_DIR
            try:
                if exists(member_dir / "snap") or exists(member_dir / "wal"):
                    return member_dir
            except PermissionError:
                # etcd makes the directory private, and often runs as another user.
                return member_dir
        with suppress(OSError):
            return next((child / MEMBER_DIR for child in sorted(self.path.iterdir()) if _is_etcd_dir(child)), None)
        return None

    def etcd_data_error(self, member_dir: Path) -> ConfigInvalid:
        """The error for an attempt to create a store beside etcd's directory `member`."""
        return ConfigInvalid(
            f"data_dir = {str(self.path)!r} holds the data of etcd ({member_dir}), and a new store there would start "
            "without etcd's keys and users. To convert the data in place, stop etcd on all members and set "
            "convert_etcd_data. To convert a copy, stop etcd and run `danube-raft node recover --from "
            f"{shlex.quote(str(member_dir / ETCD_DATABASE))} --data-dir NEW_DIRECTORY` on one host, then start the "
            "node with that directory. If etcd has several members, convert a file from `etcdctl snapshot save` "
            "instead. For a node that joins a cluster, or for an empty store, choose an empty data_dir"
        )

    def _reject_etcd_data(self) -> None:
        """Raise ConfigInvalid if this directory, which holds no node, holds the data of etcd. For subclasses."""
        if (member_dir := self.etcd_member_dir()) is not None:
            raise ConfigInvalid(
                f"{self.path} holds the data of etcd ({member_dir}), not of a danube-raft node. To convert it, stop "
                f"etcd and run `danube-raft node recover --from {shlex.quote(str(member_dir / ETCD_DATABASE))} "
                "--data-dir NEW_DIRECTORY`. If etcd has several members, convert a file from `etcdctl snapshot save` "
                "instead"
            )

    def acquire(
        self, raft_address: str = "", client_address: str = "", *, wait_ms: int = 0, inheritable: bool = False
    ) -> None:
        """Lock the directory and check its format, creating the directory if it does not exist.

        If the directory is locked but the process named in the lock file is dead, its children are about to exit.
        `acquire` waits up to `wait_ms` for them.

        Raises DataDirInUse, ConfigInvalid, DiskFailed, NewerFormat or Corrupt.
        """
        assert self._lock_fd is None, "the data directory is already locked"
        with self._convert_errors("create or open it"):
            lock_fd = self._open_lock_file()
            self._status_when_locked = self.path.stat()
        with self._locked(lock_fd, wait_ms):
            os.set_inheritable(lock_fd, inheritable)
            self._node_addresses = raft_address, client_address
            self._check_format()
            self._write_lock_holder(0)

    def is_gone(self) -> bool:
        """Whether the directory was emptied, renamed or replaced since `acquire`. False if it is unreadable."""
        assert self._status_when_locked is not None, "the data directory is not locked"
        try:
            is_same_directory = os.path.samestat(self.path.stat(), self._status_when_locked)
            has_other_lock = exists(self.path / "lock") and not os.path.samestat(
                (self.path / "lock").stat(), os.fstat(self.lock_fd)
            )
            has_identity = any(exists(self.path / name) for name in ("identity.json", durable_mark.FILE_NAME))
        except OSError as error:
            return isinstance(error, FileNotFoundError | NotADirectoryError)
        return not is_same_directory or has_other_lock or not has_identity

    def read_identity(self) -> SavedIdentity | None:
        """Read the node's identity, or return None in a new directory. Raises Corrupt."""
        fields = self._read_json("identity.json")
        if fields is None:
            boot_epoch_json = self._read_json("boot_epoch.json")
            if exists(self.log_path) or (boot_epoch_json is not None and boot_epoch_json["boot_epoch"] != 0):
                raise self._corrupt_error("identity.json", "is missing, but the node was started before")
            return None
        previous_ids = tuple(fields["replaces"])
        id_change_times = tuple(fields["renewed_at"])
        return SavedIdentity(fields["node_id"], fields["cluster_id"], previous_ids, id_change_times, fields["key"])

    def load_or_create_identity(self, random_below: Callable[[int], int]) -> SavedIdentity:
        """Read the node's identity. In a new directory, create an identity with a random node ID.

        `random_below(n)` returns an unpredictable integer from 0 to n-1, such as `secrets.randbelow`.
        """
        identity = self.read_identity()
        if identity is None:
            identity = SavedIdentity(1 + random_below(NODE_ID_LIMIT - 1), key=self._generate_key(random_below))
            # Create the epoch and the mark first. If either is missing later while the identity exists, it was lost.
            self._write_json("boot_epoch.json", {"boot_epoch": 0})
            self._mark_file().create(durable_mark.initial_slots(DurableMark()))
            self._save_identity(identity)
        else:
            self._write_lock_holder(identity.node_id)
        return identity

    def read_secret_key(self) -> bytes:
        """Read the node's secret key. Requires an identity. Raises Corrupt."""
        fields = self._read_json("node.key")
        identity = self.read_identity()
        assert identity is not None, "a node key requires an identity"
        secret = b"" if fields is None else bytes.fromhex(fields["secret"])
        if not secret or public_key(secret) != identity.key:
            raise self._corrupt_error("node.key", "is missing or does not belong to this node")
        return secret

    def _generate_key(self, random_below: Callable[[int], int]) -> str:
        """Write a new secret key and return its public key. The caller then saves that in the identity."""
        secret = random_below(1 << 8 * KEY_BYTES).to_bytes(KEY_BYTES)
        self._write_json("node.key", {"secret": secret.hex()})
        return public_key(secret)

    def last_known_identity(self) -> SavedIdentity | None:
        """The node and cluster that this directory belongs to, from its identity or, failing that, its durable mark.

        Returns None if neither identifies them or the node has no cluster yet. Raises DiskFailed or NewerFormat.
        """
        with suppress(Corrupt):
            identity = self.read_identity()
            if identity is not None:
                return identity if identity.cluster_id else None
        mark = self._mark_file().read_mark()
        return SavedIdentity(mark.node_id, mark.cluster_id) if mark is not None and mark.cluster_id else None

    def assign_new_id(
        self,
        old_identity: SavedIdentity,
        configuration: Configuration,
        random_below: Callable[[int], int],
        wall_ms: int,
    ) -> SavedIdentity:
        """Assign a new node ID because the disk has lost votes or acknowledged entries of node `old_identity`.

        `configuration` is the latest known configuration. It is saved as the bootstrap record, so that consensus can
        reach the other members without a log and never initializes a log of its own. Durable on return. Raises
        DiskFailed if the disk has forced too many ID changes.
        """
        recent_id_changes = tuple(
            changed_at for changed_at in old_identity.renewed_at if abs(wall_ms - changed_at) < ID_CHANGE_WINDOW_MS
        )
        if len(recent_id_changes) >= MAX_ID_CHANGES:
            raise DiskFailed(
                f"the disk of {self.path} is faulty: it has lost this node's data {len(recent_id_changes) + 1} times "
                "within an hour. Start the node with an empty data directory on another disk"
            )

        new_identity = SavedIdentity(
            1 + random_below(NODE_ID_LIMIT - 1),
            old_identity.cluster_id,
            _list_previous_ids(old_identity, configuration),
            renewed_at=recent_id_changes,
            key=self._generate_key(random_below),
        )
        origin = configuration.keep_only_origin()
        packed_configuration = pack_configuration(origin._replace(members=configuration.members))
        is_learner = False
        with suppress(Corrupt):
            old_bootstrap_record = self.read_bootstrap_record()
            is_learner = old_bootstrap_record is not None and old_bootstrap_record.learner

        # Save the new ID first, because under the old ID this record would make the node initialize an empty log.
        self._save_identity(new_identity, has_bootstrap_record=True)
        self._write_bootstrap_record(
            BootstrapRecord(old_identity.cluster_id, old_identity.node_id, packed_configuration, wall_ms, is_learner)
        )

        # A mark with a previous ID signals to the log-writer that the new ID has not voted or acknowledged anything. If
        # a crash prevents this write, the next start finds no such mark and assigns yet another ID.
        mark = self._mark_file().read_mark()
        if mark is None or mark.node_id not in new_identity.replaces:
            mark = DurableMark(node_id=old_identity.node_id, cluster_id=old_identity.cluster_id)
            self._mark_file().create(durable_mark.initial_slots(mark))

        try:
            self.read_boot_epoch()
        except Corrupt:
            self._write_json("boot_epoch.json", {"boot_epoch": 0})
        with self._convert_errors("open it"):
            has_format_file = exists(self.path / "format.json")
        if not has_format_file:
            self._write_json("format.json", {"format": FORMAT})

        # Count the change last, because the retry of an interrupted change is not another data loss.
        new_identity = new_identity._replace(renewed_at=(wall_ms, *recent_id_changes))
        self._save_identity(new_identity, has_bootstrap_record=True)
        return new_identity

    def set_aside(self) -> None:
        """Set aside all persistent node state, so that the directory counts as new. Durable on return."""
        with self._convert_errors("read it"):
            state_file_names = {file.name for file in self.path.iterdir()} & STATE_FILES
        # While any of the last three remains, `read_identity` does not mistake the directory for a new one.
        names_to_move_last = [name for name in ("identity.json", "boot_epoch.json", "log") if name in state_file_names]
        set_aside(self.path, [*sorted(state_file_names.difference(names_to_move_last)), *names_to_move_last])

    def join_cluster(self, cluster_id: int) -> SavedIdentity:
        """Make the node a member of `cluster_id`; durable on return. A node never changes its cluster."""
        identity = self.read_identity()
        assert identity is not None, "a node has an identity before it joins a cluster"
        assert cluster_id > 0
        assert identity.cluster_id in (0, cluster_id), "a node never changes its cluster"
        bootstrap_record = self.read_bootstrap_record()
        assert bootstrap_record is None or bootstrap_record.cluster_id == cluster_id, (
            "a node joins only the cluster of its bootstrap record"
        )
        new_identity = identity._replace(cluster_id=cluster_id)
        if new_identity != identity:
            self._save_identity(new_identity, has_bootstrap_record=bootstrap_record is not None)
        return new_identity

    def read_undecided_restore(self) -> Configuration:
        """Return the configuration that a restore has written, if the node has neither served nor joined a sibling.

        Otherwise the result has no `backup_id`. Requires an identity. Raises Corrupt.
        """
        identity = self.read_identity()
        assert identity is not None, "a boot epoch requires an identity"
        record = self.read_bootstrap_record()
        if record is None or record.initialiser != identity.node_id or self.read_boot_epoch():
            return Configuration()
        return unpack_configuration(record.configuration)

    def join_sibling(self, bootstrap_record: BootstrapRecord) -> None:
        """Set the restored state aside, and join another restore of the same backup. Durable on return.

        The node keeps its ID, under which it has never voted or acknowledged anything. Saving the record is the commit
        point, after which `complete_sibling_join` repeats the remaining steps at the next start.
        """
        backup_id = self.read_undecided_restore().backup_id
        assert 0 != backup_id == unpack_configuration(bootstrap_record.configuration).backup_id, (
            "a node gives up only a restore that has not served, and only for a cluster from the same backup"
        )
        self._write_bootstrap_record(bootstrap_record)
        self.complete_sibling_join()

    def complete_sibling_join(self) -> None:
        """Complete an interrupted `join_sibling`, if there is one. Requires an identity. Raises Corrupt."""
        identity = self.read_identity()
        record = self.read_bootstrap_record()
        assert identity is not None, "a bootstrap record requires an identity"
        if record is None or identity.cluster_id in (0, record.cluster_id) or self.read_boot_epoch():
            return
        if not unpack_configuration(record.configuration).backup_id:
            return

        with self._convert_errors("read it"):
            names = [name for name in (auth_marker.FILE_NAME, SNAPSHOTS_DIR, "log") if exists(self.path / name)]
            is_move_interrupted = exists(self.path / TEMP_DIR_NAME)
        if names or is_move_interrupted:
            set_aside(self.path, names)
        self._mark_file().create(durable_mark.initial_slots(DurableMark()))
        self._save_identity(identity._replace(cluster_id=record.cluster_id), has_bootstrap_record=True)

    def read_bootstrap_record(self) -> BootstrapRecord | None:
        """Read the bootstrap record of this node, or return None if it has none. Raises Corrupt."""
        fields = self._read_json("founding.json")  # the file name is part of the stored format
        if fields is None:
            # Without this file, the node would assume that it bootstrapped its cluster alone, and could elect itself
            # before it discovers the other members.
            identity_fields = self._read_json("identity.json") or {}
            if identity_fields.get("promised"):
                raise self._corrupt_error(
                    "founding.json", "is missing, but this node bootstrapped its cluster with other nodes"
                )
            return None
        configuration = base64.b64decode(fields["configuration"])
        return BootstrapRecord(
            fields["cluster_id"], fields["initialiser"], configuration, fields["wall_ms"], fields["learner"]
        )

    def save_bootstrap_record(self, bootstrap_record: BootstrapRecord) -> None:
        """Save the bootstrap record, replacing any earlier record. Durable on return.

        The node must not belong to a cluster yet.
        """
        identity = self.read_identity()
        assert identity is not None, "a bootstrap record requires an identity"
        assert identity.cluster_id == 0, "a cluster member never saves a new bootstrap record"
        self._write_bootstrap_record(bootstrap_record)

    def _write_bootstrap_record(self, bootstrap_record: BootstrapRecord) -> None:
        assert len(bootstrap_record.configuration) <= MAX_BOOTSTRAP_RECORD_BYTES
        configuration_base64 = base64.b64encode(bootstrap_record.configuration).decode()
        self._write_json("founding.json", {**bootstrap_record._asdict(), "configuration": configuration_base64})

    def write_exit_marker(self, error: BaseException | None) -> None:
        """Record `error` if another start of this node would endanger a running cluster. Durable on return."""
        for error_class, file_name, _ in _EXIT_MARKERS:
            if isinstance(error, error_class):
                self._write_json(file_name, {"cluster_id": self._last_known_cluster_id(), "reason": error.message})

    def check_exit_markers(self) -> None:
        """Raise the error that `write_exit_marker` has recorded, unless `node recover` has run since, or Corrupt."""
        for error_class, file_name, condition in _EXIT_MARKERS:
            fields = self._read_json(file_name)
            if fields is not None and fields["cluster_id"] == self._last_known_cluster_id():
                raise error_class(
                    f"{fields['reason']}. The node stays down because an earlier start found this. {condition}, you "
                    f"can delete {self.path / file_name}"
                )

    def _last_known_cluster_id(self) -> int:
        identity = self.last_known_identity()
        return 0 if identity is None else identity.cluster_id

    def read_boot_epoch(self) -> int:
        """Read the number of times that the node has been started. Requires an identity. Raises Corrupt."""
        fields = self._read_json("boot_epoch.json")
        if fields is None:
            raise self._corrupt_error("boot_epoch.json", "is missing")
        return int(fields["boot_epoch"])

    def next_boot_epoch(self) -> int:
        """Increment the boot epoch and return the new value. Durable on return. Requires an identity."""
        assert self.read_identity() is not None, "a boot epoch requires an identity"
        epoch = self.read_boot_epoch() + 1
        self._write_json("boot_epoch.json", {"boot_epoch": epoch})
        return epoch

    def _mark_file(self) -> MarkFile:
        return MarkFile(self.path / durable_mark.FILE_NAME)

    def _save_identity(self, identity: SavedIdentity, has_bootstrap_record: bool = False) -> None:
        self._write_json("identity.json", {**identity._asdict(), "promised": has_bootstrap_record})
        self._write_lock_holder(identity.node_id)

    def _check_format(self) -> None:
        if any(exists(self.path / name) for name in (RECOVERY_STAGING_DIR, RECOVERY_TEMP_DIR)):
            raise Corrupt(f"`danube-raft node recover` was interrupted in {self.path}: run it again")
        if exists(self.path / FENCED_MARKER) and exists(self.path / COLLECTED_DIR):
            raise ConfigInvalid(f"the store in {self.path} is partly moved: start the node with convert_etcd_data")

        try:
            fields = self._read_json("format.json")
        except Corrupt as error:
            raise Corrupt(f"{error.message}; {_FORMAT_FILE_REMEDY}") from None
        if fields is None:
            existing_names = [name for name in ("identity.json", "boot_epoch.json", "log") if exists(self.path / name)]
            if existing_names:
                raise self._corrupt_error(
                    "format.json", f"is missing, but {existing_names[0]} exists; {_FORMAT_FILE_REMEDY}"
                )
            self._write_json("format.json", {"format": FORMAT})
            return

        version = fields["format"]
        if version < FORMAT:
            raise ConfigInvalid(
                f"data directory {self.path} has an unsupported pre-release format; choose an empty directory"
            )
        if version > FORMAT:
            raise newer_format_error(f"data directory {self.path}", version, FORMAT)

    def _open_lock_file(self) -> int:
        """Open the lock file, creating the directory if necessary.

        The directory is restricted to its owner unless it also contains unrelated files or is a system directory: a
        node that is started on `/srv` by mistake must not lock other users out. The node's own files are always
        private.
        """
        DISK.make_directory(self.path)
        names = {file.name for file in self.path.iterdir()}
        conflicting_names = names & {"log", "run", "ballast", SNAPSHOTS_DIR, SET_ASIDE}
        if conflicting_names and not names & FILES_IDENTIFYING_DATA_DIR:
            raise ConfigInvalid(
                f"data_dir = {str(self.path)!r} contains {min(conflicting_names)!r} but is not a node's data "
                "directory; choose a dedicated directory"
            )

        if names <= _KNOWN_DATA_DIR_ENTRIES and not is_system_or_home_dir(self.path):
            make_private(self.path)
        for name in names & {"log", SNAPSHOTS_DIR, SET_ASIDE}:
            make_private(self.path / name)
        return self._create_lock_file()

    def _create_lock_file(self) -> int:
        no_follow = 0 if self._check_lock_link() else os.O_NOFOLLOW
        return os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | no_follow, 0o600)

    def _check_lock_link(self) -> bool:
        """Return whether the lock file is a link. Raises ConfigInvalid if neither this user nor root owns the link.

        The holder overwrites the file. It cannot replace a link, because another node may have locked the target.
        """
        path = self.path / "lock"
        if file_type(path, follow_symlinks=False) != stat.S_IFLNK:
            return False
        if path.lstat().st_uid not in (0, os.geteuid()):
            raise ConfigInvalid(f"cannot lock {self.path}: {path} is a symbolic link of another user; remove the link")
        return True
