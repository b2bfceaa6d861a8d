"""A data directory of etcd's kind, in which `member` holds all data of the member, and the steps that convert it.

    lock, run/, cluster.key     what a node can recreate or receive again
    member/                     a directory, a link or a mount point; it is never renamed
        snap/, wal/             the fence (`etcd_fence.py`), and etcd's files
        danube-raft/            the store: the files of `data_dir.py`
        danube-raft.N/          an outdated store, which a later conversion has replaced
        converting/             the future store, in which the node bootstraps its cluster
        converting/store/       the converted state, on the node that converts

1. Without the fence, etcd can run. Every start therefore discards `converting/` and has a new node ID, so that nothing
   that the node has reported or agreed to survives a run of etcd.
2. The node fences etcd before it saves an agreement. From then on, a start resumes `converting/`.
3. Joining the cluster is the commit point. A start after it completes the fence and renames `converting/`.

Until step 3, `roll_back` restores the directory, unless the node is bound by an agreement with another node.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shlex
from pathlib import Path

from danube_raft.config.addresses import RUN_DIR
from danube_raft.errors import ConfigInvalid, DataDirInUse
from danube_raft.storage import cluster_key_file, etcd_fence, store_migration
from danube_raft.storage.data_dir import (
    FENCED_MARKER,
    FILES_IDENTIFYING_DATA_DIR,
    MEMBER_DIR,
    MEMBER_STORE_DIR,
    DataDir,
)
from danube_raft.storage.etcd_fence import has_etcd_data, has_fence
from danube_raft.storage.files import (
    DISK,
    convert_os_errors,
    exists,
    is_directory,
    move,
    move_aside,
    remove_tree,
    sync_directory,
)
from danube_raft.storage.store_migration import FENCE_TEXT_FILE, STAGING_DIR
from danube_raft.wire.entry import BootstrapRecord

_FILES_IDENTIFYING_STORE = FILES_IDENTIFYING_DATA_DIR | {FENCED_MARKER, "node.key", "log/CURRENT"}
"""Without any of these beside `member`, names such as `log` and `snapshots` belong to etcd's operator."""


def nearest_existing_path(path: Path) -> Path:
    """Return `path`, or else the directory below which it would be created. Raises OSError."""
    return next(filter(exists, (path, *path.parents)))


class StagingDir(DataDir):
    """The directory `converting/`. Saving an agreement in it fences etcd first."""

    def __init__(self, member_dir: Path, wal_dir: Path | None) -> None:
        super().__init__(member_dir / STAGING_DIR)
        self._wal_dir = wal_dir
        self.store_path = self.path / "store"
        self.converted_revision = 0
        """The revision that the text of the fence states."""

    def save_bootstrap_record(self, bootstrap_record: BootstrapRecord) -> None:
        """Fence etcd, then save the bootstrap record. Durable on return."""
        with self._convert_errors("keep etcd from starting"):
            DISK.write_atomically(self.path / FENCE_TEXT_FILE, (0, etcd_fence.format_text(self.converted_revision)))
            etcd_fence.fence_wal(self.path.parent, self._wal_dir)
        super().save_bootstrap_record(bootstrap_record)

    def discard_bootstrap_record(self) -> None:
        """Forget an agreement that cannot lead to a cluster. Durable on return."""
        with self._convert_errors("delete founding.json"):
            (self.path / "founding.json").unlink(missing_ok=True)
            sync_directory(self.path)

    def has_joined(self) -> bool:
        """Whether the conversion is committed."""
        identity = self.read_identity()
        return identity is not None and identity.cluster_id != 0

    def is_bound(self) -> bool:
        """Whether a cluster may exist that relies on this node's fence."""
        identity = self.read_identity()
        bootstrap_record = self.read_bootstrap_record()
        if identity is None or bootstrap_record is None:
            return False
        return identity.cluster_id != 0 or bootstrap_record.initialiser != identity.node_id

    def take_or_discard_store(self) -> None:
        """Keep the converted state if the cluster is this node's plan. Otherwise it is from an abandoned plan."""
        identity = self.read_identity()
        bootstrap_record = self.read_bootstrap_record()
        assert identity is not None
        assert bootstrap_record is not None
        if is_directory(self.store_path) and bootstrap_record.initialiser == identity.node_id:
            for name in sorted(DISK.list_names(self.store_path)):
                move(self.store_path / name, self.path / name)
        remove_tree(self.store_path)


class ConvertedDir(DataDir):
    """The data directory of a node with `convert_etcd_data`. Call `acquire_for_conversion` first, `release` last."""

    def __init__(self, path: str | Path, etcd_wal_dir: str = "") -> None:
        super().__init__(path)
        self.member_dir = self.path / MEMBER_DIR
        self.store = DataDir(self.member_dir / MEMBER_STORE_DIR)
        is_separate = etcd_wal_dir and os.path.realpath(etcd_wal_dir) != os.path.realpath(self.member_dir / "wal")
        self.wal_dir = Path(etcd_wal_dir) if is_separate else None
        """etcd's `--wal-dir`, unless that is `member/wal`."""
        self.staging_dir = StagingDir(self.member_dir, self.wal_dir)
        self._has_created_lock_file = False
        self._member_lock_fd: int | None = None

    def is_new(self) -> bool:
        """Whether there is no store beside `member`. Needs no lock."""
        with self._convert_errors("open it"):
            return super().is_new() or not any(exists(self.path / name) for name in _FILES_IDENTIFYING_STORE)

    def has_log(self) -> bool:
        """Whether a store beside `member` has a log. Needs no lock."""
        return not self.is_new() and super().has_log()

    def is_new_member(self) -> bool:
        """Whether neither etcd nor a node has served from the directory. Needs no lock."""
        with self._convert_errors("open it"):
            has_data = self.has_log() or self.store.has_log() or store_migration.has_old_fence(self.path)
            return not (has_data or has_fence(self.member_dir) or has_etcd_data(self.member_dir))

    def needs_conversion(self) -> bool:
        """Whether the directory holds etcd's current data or an interrupted conversion. Needs no lock."""
        with self._convert_errors("open it"):
            return has_etcd_data(self.member_dir) or self._is_interrupted()

    def check_can_serve(self) -> None:
        """Raise ConfigInvalid if the store may be outdated, incomplete or missing. Needs no lock."""
        with self._convert_errors("open it"):
            is_unreadable = is_directory(self.member_dir) and not os.access(self.member_dir, os.X_OK)
            if is_unreadable and not exists(self.path / FENCED_MARKER):
                return  # `etcd_member_dir` reports it
            if self._is_interrupted() or store_migration.is_interrupted(self.path):
                raise ConfigInvalid(
                    f"the conversion of etcd's data in {self.path} is incomplete: start the node with convert_etcd_data"
                )
            store_migration.check_old_layout(self)
            if self.is_new():
                self._check_member_dir()

    def check_wal_dir(self) -> None:
        """Raise ConfigInvalid if only one of `member` and `wal_dir` was wiped, restored or returned. Needs no lock."""
        if self.wal_dir is None:
            return
        fence_path = self.wal_dir / etcd_fence.FENCE_SEGMENT
        wal = shlex.quote(str(self.wal_dir))
        member = shlex.quote(str(self.member_dir))
        fence = shlex.quote(str(fence_path))
        with convert_os_errors(self.wal_dir, "read"):
            is_fenced = is_directory(fence_path)
            has_wal = etcd_fence.has_wal_segments(self.wal_dir)

        with self._convert_errors("open it"):
            if has_wal and self.is_new_member():
                raise ConfigInvalid(
                    f"{self.wal_dir} holds a WAL of etcd, but {self.path} holds no data: check the data directory and "
                    f"its volume. For a node that joins a cluster, or for an empty store, run `rm -r {wal}/*.wal`"
                )
            if not is_fenced and self._is_interrupted():
                raise ConfigInvalid(
                    f"the interrupted conversion in {self.path} may be outdated, because {fence_path}, which kept etcd "
                    "from running, is missing: check that its volume is mounted. If the member was returned to etcd, "
                    f"run `rmdir {member}/{etcd_fence.WAL_FENCE}`"
                )
            if has_wal and is_fenced and has_etcd_data(self.member_dir) and not is_directory(self.staging_dir.path):
                is_restored = etcd_fence.has_wal_segments(self.member_dir / "wal")
                restore_remedy = f" After a restore without --wal-dir, run `rm -r {wal}/*.wal`." if is_restored else ""
                raise ConfigInvalid(
                    f"the WAL in {self.wal_dir} was already converted, so it may not belong to etcd's database in "
                    f"{self.member_dir}.{restore_remedy} If the two belong together, run `rmdir {fence}`"
                )

    def _is_interrupted(self) -> bool:
        return is_directory(self.staging_dir.path) and has_fence(self.member_dir)

    def _check_member_dir(self) -> None:
        member = shlex.quote(str(self.member_dir))
        wipe_remedy = f"For a node that joins a cluster, or for an empty store, run `rm -r {member}/*`"

        if has_fence(self.member_dir):
            if not any(exists(self.store.path / name) for name in ("format.json", "identity.json", "log")):
                raise ConfigInvalid(
                    f"the store {self.store.path} is missing, and the files beside it do not hold its data: restore "
                    f"all of {self.member_dir}. {wipe_remedy}"
                )
            etcd_fence.check_has_no_database(self.member_dir)
        elif has_etcd_data(self.member_dir):
            if is_directory(self.store.path):
                raise ConfigInvalid(
                    f"the store in {self.path} is outdated, because the directory was returned to etcd: start the node "
                    "with convert_etcd_data to convert etcd's current data"
                )
        elif self.store.has_log():
            raise ConfigInvalid(
                f"the store in {self.path} may be outdated, because snap/ and wal/, which kept etcd from running in "
                f"{self.member_dir}, were deleted. If etcd has not run since, run "
                f"`mkdir -p {member}/{etcd_fence.WAL_FENCE}`. {wipe_remedy}"
            )

    def acquire_for_conversion(self, wait_ms: int) -> None:
        """Lock the directory. `wait_ms` is as in `acquire`. Raises ConfigInvalid, DataDirInUse or DiskFailed."""
        with self._convert_errors("create or open it"):
            DISK.make_directory(self.path)
            is_lock_file_new = not exists(self.path / "lock")
            descriptor = self._create_lock_file()
        with self._locked(descriptor, wait_ms):
            self._has_created_lock_file = is_lock_file_new or self.is_new()
            self._write_lock_holder(0)
            with self._convert_errors("open it"):
                if is_directory(self.member_dir):
                    self._lock_member_dir(wait_ms)

    def _lock_member_dir(self, wait_ms: int) -> None:
        """Exclude a node that serves from `member`, or that converts it through another data directory."""
        self.store.check_is_unused(wait_ms)
        descriptor = os.open(self.member_dir, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if isinstance(error, BlockingIOError):
                raise DataDirInUse(
                    f"{self.member_dir} is in use by a node with another data_dir; stop that node, or give each node "
                    f"its own directory {MEMBER_DIR}"
                ) from None
            raise
        self._member_lock_fd = descriptor

    def migrate_store(self) -> bool:
        """Move a store that is outside `member` into it. False if there is none. Raises ConfigInvalid or DiskFailed."""
        with self._convert_errors(f"move the store into {MEMBER_DIR}"):
            had_log = self.has_log()
            store_migration.migrate(self)
            return had_log

    def check_is_writable(self) -> None:
        """Raise ConfigInvalid if this user cannot change what a start changes. Needs no lock."""
        with self._convert_errors("write to it"):
            directories = [*map(nearest_existing_path, filter(None, (self.path, self.wal_dir))), self.path / RUN_DIR]
            if not store_migration.has_old_fence(self.path):
                directories += self.member_dir, self.member_dir / "snap", self.member_dir / "wal"
                directories += self.staging_dir.path, self.store.path

            self._check_lock_link()
            for path in filter(exists, (*directories, self.path / "lock")):
                if is_directory(path) != (path in directories):
                    code = errno.EISDIR if is_directory(path) else errno.ENOTDIR
                    raise ConfigInvalid(f"cannot use {path}: {os.strerror(code)}; move it away")
                access_mode = os.W_OK | os.X_OK if path in directories else os.W_OK
                if not os.access(path, access_mode, effective_ids=True):
                    code = errno.EROFS if os.statvfs(path).f_flag & os.ST_RDONLY else errno.EACCES
                    raise OSError(code, f"{os.strerror(code)}: {path}", path)

    def check_can_create_store_dir(self) -> None:
        """Raise ConfigInvalid if a new store would hide data, or if the store must not be served. Needs no lock."""
        self.check_can_serve()
        with self._convert_errors("open it"):
            if is_directory(self.store.path):
                return
            if os.path.lexists(self.member_dir) and not exists(self.member_dir):
                raise ConfigInvalid(
                    f"{self.member_dir} is a link to {self.member_dir.readlink()}, which does not exist: mount the "
                    "volume that holds the member's data"
                )
            etcd_member_dir = self.etcd_member_dir()
            if etcd_member_dir not in (None, self.member_dir):
                raise self.etcd_data_error(etcd_member_dir)

    def create_store_dir(self) -> None:
        """Create the directory of the store for a new member. Raises ConfigInvalid or DiskFailed."""
        self.check_can_create_store_dir()
        with self._convert_errors(f"create {MEMBER_DIR}/{MEMBER_STORE_DIR}"):
            # Behind the new fence, the next start would resume a conversion that the operator has abandoned.
            remove_tree(self.staging_dir.path)
            if is_directory(self.store.path):
                return
            if is_directory(self.path / RUN_DIR):
                # The member was wiped, and may now join a cluster that has another key.
                move_aside(self.path / cluster_key_file.FILE_NAME)
            DISK.make_directory(self.member_dir)
            DISK.make_directory(self.store.path)

    def fence_store(self) -> None:
        """Keep etcd from starting beside a store that the caller has locked. Raises ConfigInvalid or DiskFailed."""
        with self._convert_errors("keep etcd from starting"):
            etcd_fence.complete_fence(self.member_dir, etcd_fence.format_text(), self.wal_dir)

    def open_staging_dir(self) -> bool:
        """Create or resume the staging directory. Returns False if only `install` remains to be done."""
        with self._convert_errors("prepare the conversion"):
            if not has_fence(self.member_dir):
                etcd_fence.unfence_wal(self.member_dir, self.wal_dir)
                remove_tree(self.staging_dir.path)
        self.staging_dir.acquire()
        return not self.staging_dir.has_joined()

    def roll_back(self) -> bool:
        """Return the directory to etcd. Returns False if the fence must stay."""
        with self._convert_errors("return it to etcd"):
            if has_fence(self.member_dir) and (not self.staging_dir.is_locked or self.staging_dir.is_bound()):
                return False
            self.staging_dir.release()
            etcd_fence.unfence_wal(self.member_dir, self.wal_dir)
            remove_tree(self.staging_dir.path)
            if self._has_created_lock_file:
                (self.path / "lock").unlink(missing_ok=True)
        return True

    def install(self) -> None:
        """Make the committed conversion the store. Safe to rerun after a crash at any point."""
        with self._convert_errors("move the converted files into place"):
            assert has_fence(self.member_dir), "a node joins only behind the fence"
            self.staging_dir.take_or_discard_store()
            self._install_cluster_key()
            text_path = self.staging_dir.path / FENCE_TEXT_FILE
            if exists(text_path):
                etcd_fence.keep_database(self.member_dir)
                etcd_fence.complete_fence(self.member_dir, text_path.read_bytes())
                text_path.unlink()
                sync_directory(self.staging_dir.path)
            # An outdated store is kept, because an operator may have returned to etcd by mistake.
            move_aside(self.store.path)
            DISK.rename(self.staging_dir.path, self.store.path)

    def _install_cluster_key(self) -> None:
        """Copy the key instead of renaming it, because `member` may be on another file system."""
        source = self.staging_dir.path / cluster_key_file.FILE_NAME
        target = self.path / cluster_key_file.FILE_NAME
        if exists(source):
            if not exists(target) or target.read_bytes() != source.read_bytes():
                move_aside(target)
                DISK.write_atomically(target, (0, source.read_bytes()))
            source.unlink()
            sync_directory(source.parent)

    def release(self) -> None:
        """Release the locks. Idempotent."""
        self.staging_dir.release()
        descriptor = self._member_lock_fd
        self._member_lock_fd = None
        if descriptor is not None:
            os.close(descriptor)
        super().release()
