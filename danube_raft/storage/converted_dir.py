"""The steps that turn a data directory of etcd into the data directory of a node.

    converting/         a data directory of its own, in which the node bootstraps its cluster
    converting/store/   the converted state, on the node that converts
    converted/          the same files after the node has joined the cluster, while they are being moved into place
    replaced.ID/        an outdated store, which the cluster with that ID has replaced

1. While `member` is a directory, etcd can run on it. Every start therefore discards `converting/` and has a new node
   ID, so that nothing that the node has reported or agreed to survives a run of etcd.
2. The node fences etcd (`etcd_fence.py`) before it saves an agreement. From then on, a start resumes `converting/`.
3. Joining the cluster is the commit point. A start after it completes the move.

Until step 3, `roll_back` restores the directory, unless the node is bound by an agreement with another node.
"""

from __future__ import annotations

import os
import shutil
import stat
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage import cluster_key_file, etcd_fence
from danube_raft.storage.data_dir import STATE_FILES, DataDir
from danube_raft.storage.etcd_fence import KEPT_MEMBER, MARKER, MEMBER, has_fence
from danube_raft.storage.files import DISK, exists, file_type, is_directory, sync_directory
from danube_raft.wire.entry import FoundingRecord

STAGING_DIR, COMMITTED_DIR, STORE_DIR = "converting", "converted", "store"


class StagingDir(DataDir):
    """The directory `converting/`. Saving an agreement in it fences etcd first."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(data_dir / STAGING_DIR)
        self.store_path = self.path / STORE_DIR
        self.converted_revision = 0
        """The revision that the text of the fence states."""

    def save_founding_record(self, founding_record: FoundingRecord) -> None:
        """Fence etcd, then save the founding record. Durable on return."""
        data_dir = self.path.parent
        with self._convert_errors("keep etcd from starting"):
            if not has_fence(data_dir):
                etcd_fence.free_kept_name(data_dir)
                DISK.write_atomically(self.path / MARKER)
            etcd_fence.fence_etcd_data(data_dir, self.converted_revision)
        super().save_founding_record(founding_record)

    def discard_founding_record(self) -> None:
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
        identity, founding_record = self.read_identity(), self.read_founding_record()
        if identity is None or founding_record is None:
            return False
        return identity.cluster_id != 0 or founding_record.initialiser != identity.node_id


class ConvertedDir(DataDir):
    """A data directory to convert. If `needs_conversion`, call `acquire_for_conversion` first, and `release` last."""

    def __init__(self, path: str | Path) -> None:
        super().__init__(path)
        self.staging_dir = StagingDir(self.path)
        self._has_created_lock_file = False

    def needs_conversion(self) -> bool:
        """Whether the directory holds etcd's current data or an interrupted conversion. Needs no lock."""
        with self._convert_errors("open it"):
            return is_directory(self.path / MEMBER) or self._is_interrupted()

    def has_empty_member_dir(self) -> bool:
        """Whether `member` has no file, so that etcd would start as a new member, and there is no store. Needs no lock.

        Provisioning tools create such a directory, and `rm -r member/*` leaves it.
        """
        return self.is_new() and _list_empty_tree(self.path / MEMBER) is not None

    def remove_empty_member_dir(self) -> None:
        """Remove `member` if `has_empty_member_dir`, because the fence needs its name. Never deletes a file."""
        with self._convert_errors(f"remove the empty directory {MEMBER}"):
            if self.is_new() and (directories := _list_empty_tree(self.path / MEMBER)):
                for directory in directories:
                    directory.rmdir()
                sync_directory(self.path)

    def check_can_serve(self) -> None:
        """Raise ConfigInvalid if a node that does not convert would serve outdated data or none. Needs no lock."""
        with self._convert_errors("open it"):
            if self._is_interrupted():
                raise ConfigInvalid(
                    f"the conversion of etcd's data in {self.path} is incomplete: start the node with convert_etcd_data"
                )
            if not (self.is_new() and is_directory(self.path / MEMBER)):
                etcd_fence.check_store_is_current(self.path, is_new=self.is_new())

    def _is_interrupted(self) -> bool:
        if exists(self.staging_dir.path / MARKER):
            return has_fence(self.path) or etcd_fence.is_between_renames(self.path)
        return has_fence(self.path) and is_directory(self.path / COMMITTED_DIR)

    def fence_store(self) -> None:
        """Keep etcd from starting on a store that the caller has locked. Raises ConfigInvalid or DiskFailed."""
        with self._convert_errors("keep etcd from starting"):
            if not exists(self.path / MEMBER):
                # Behind the new fence, the next start would resume a conversion that the operator has abandoned.
                self._discard_staging_dirs()
        etcd_fence.fence_store(self.path)

    @property
    def member_dir(self) -> Path:
        """The current path of etcd's directory."""
        with self._convert_errors("open it"):
            return self.path / (KEPT_MEMBER if has_fence(self.path) else MEMBER)

    def acquire_for_conversion(self, wait_ms: int) -> None:
        """Lock the directory. `wait_ms` is as in `acquire`. Raises ConfigInvalid, DataDirInUse or DiskFailed."""
        with self._convert_errors("open it"):
            if os.path.ismount(self.path / MEMBER):
                raise ConfigInvalid(
                    f"cannot convert etcd's data, because {self.path / MEMBER} is a mount point and cannot be renamed: "
                    f"move its content into a subdirectory {MEMBER}, and mount the volume at {self.path}"
                )
            is_lock_file_new = not exists(self.path / "lock")
            descriptor = self._open_lock_file()
        with self._locked(descriptor, wait_ms):
            self._has_created_lock_file = is_lock_file_new or self.is_new()
            self._write_lock_holder(0)

    def open_staging_dir(self) -> bool:
        """Create or resume the staging directory. Returns False if only `install` remains to be done.

        Raises ConfigInvalid if the directory also holds a store that may be newer than etcd's data.
        """
        with self._convert_errors("prepare the conversion"):
            if not has_fence(self.path):
                etcd_fence.remove_fence(self.path)
                if not exists(self.path / MARKER) and self.has_store():
                    raise ConfigInvalid(
                        f"data_dir = {str(self.path)!r} holds both a store and the data of etcd, and either may be the "
                        f"current one. To keep the store, move {MEMBER} out of the directory. To convert etcd's data, "
                        f"move everything else out"
                    )
                self._discard_staging_dirs()
            elif is_directory(self.path / COMMITTED_DIR):
                return False
        self.staging_dir.acquire()
        return not self.staging_dir.has_joined()

    def roll_back(self) -> bool:
        """Return the directory to etcd. Returns False if the fence must stay."""
        with self._convert_errors("return it to etcd"):
            if has_fence(self.path) and (not self.staging_dir.is_locked or self.staging_dir.is_bound()):
                return False
            self.staging_dir.release()
            etcd_fence.remove_fence(self.path)
            self._discard_staging_dirs()
            if self._has_created_lock_file:
                (self.path / "lock").unlink(missing_ok=True)
        return True

    def install(self) -> None:
        """Move the files of the committed conversion into place. Safe to rerun after a crash at any point."""
        committed_dir = self.path / COMMITTED_DIR
        with self._convert_errors("move the converted files into place"):
            assert has_fence(self.path), "a node joins only behind the fence"
            if not is_directory(committed_dir):
                self._take_or_discard_store()
                self._move_old_store()
                DISK.rename(self.staging_dir.path, committed_dir)
            (committed_dir / "lock").unlink(missing_ok=True)
            # The marker comes first, so that no part of the store is ever without it.
            _move_files(committed_dir, first_name=MARKER)

    def release(self) -> None:
        """Release the locks. Idempotent."""
        self.staging_dir.release()
        super().release()

    def _take_or_discard_store(self) -> None:
        """Keep the converted state if the cluster is this node's plan. Otherwise it is from an abandoned plan."""
        staging_dir = self.staging_dir
        identity, founding_record = staging_dir.read_identity(), staging_dir.read_founding_record()
        assert identity is not None
        assert founding_record is not None
        if not is_directory(staging_dir.store_path):
            return
        if founding_record.initialiser == identity.node_id:
            _move_files(staging_dir.store_path)
        else:
            shutil.rmtree(staging_dir.store_path)
            sync_directory(staging_dir.path)

    def _move_old_store(self) -> None:
        """Keep an outdated store permanently, because an operator may have returned to etcd by mistake."""
        identity = self.staging_dir.read_identity()
        assert identity is not None
        names = {*STATE_FILES, cluster_key_file.FILE_NAME, *DISK.list_names(self.staging_dir.path)} - {MARKER, "lock"}
        replaced_dir = self.path / f"replaced.{identity.cluster_id}"
        for name in sorted(names.intersection(DISK.list_names(self.path))):
            DISK.make_directory(replaced_dir)
            DISK.rename(self.path / name, replaced_dir / name)
            sync_directory(self.path)

    def _discard_staging_dirs(self) -> None:
        for path in (self.staging_dir.path, self.path / COMMITTED_DIR):
            if file_type(path, follow_symlinks=False) == stat.S_IFDIR:
                shutil.rmtree(path)
        sync_directory(self.path)


def _list_empty_tree(path: Path) -> list[Path] | None:
    """Return the directories of a tree, children first. None if it has a file or a link, or is unreadable."""
    try:
        if file_type(path, follow_symlinks=False) != stat.S_IFDIR:
            return None
        children = list(path.iterdir())
    except OSError:
        return None
    directories = []
    for child in children:
        if (subtree := _list_empty_tree(child)) is None:
            return None
        directories += subtree
    return [*directories, path]


def _move_files(directory: Path, first_name: str = "") -> None:
    """Move all files of `directory` into its parent, and delete it. Durable on return."""
    for name in sorted(DISK.list_names(directory), key=lambda name: (name != first_name, name)):
        DISK.rename(directory / name, directory.parent / name)
        sync_directory(directory)
    directory.rmdir()
    sync_directory(directory.parent)
