"""Atomic replacement of a data directory's files with the files of a new cluster, for `danube-raft node recover`.

    recovered.tmp/   the new files, while they are being written
    recovered/       all new files, while they are being moved into place
    set-aside/       the files that they have replaced (`set_aside.py`), including any earlier `set-aside/`

The rename of `recovered.tmp` to `recovered` is the commit point. If `recover` is interrupted before it, the old files
are untouched and the next run starts over. If it is interrupted later, the next run moves the remaining files. No node
can start on the directory in the meantime (`data_dir.py`).

If root runs `recover`, the new files get the owner of the directory, so that the node can open them.
"""

from __future__ import annotations

import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage import durable_mark, set_aside
from danube_raft.storage.data_dir import RECOVERY_STAGING_DIR, RECOVERY_TEMP_DIR, DataDir
from danube_raft.storage.files import exists, file_type, is_directory, move, sync_directory
from danube_raft.storage.ownership import inherit_owner

_IGNORED_NAMES = frozenset(("lock", "lost+found", RECOVERY_TEMP_DIR))
"""Names that may exist in a directory that counts as empty."""
_NAMES_FORBIDDEN_AS_SYMLINKS = ("lock", RECOVERY_STAGING_DIR, RECOVERY_TEMP_DIR, set_aside.TEMP_DIR_NAME)
"""`recover` overwrites or moves their content, so a link would make it destroy files outside the data directory."""


class RecoveredDir(DataDir):
    """A data directory to recover. Call `acquire_for_recovery` first, and `release` last."""

    def acquire_for_recovery(self, *, expect_empty: bool) -> bool:
        """Lock the directory, and complete or roll back an interrupted `recover`.

        Returns True if an earlier `recover` was completed, so that the directory now holds a new cluster.

        With `expect_empty`, the directory must be new or empty; otherwise it must be a node's data directory. Raises
        ConfigInvalid if it is not. Also raises DataDirInUse, DiskFailed, Corrupt or NewerFormat.
        """
        with self._convert_errors("create or open it"):
            # Check before the lock file is created: the directory may belong to something else.
            self._check_dir_contents(expect_empty)
            self._reject_symlinks()
            descriptor = self._open_lock_file()

        with self._locked(descriptor):
            with self._convert_errors("set the owner of its lock"):
                inherit_owner(self.path / "lock")
            self._write_lock_holder(0)
            has_committed_recovery = is_directory(self.path / RECOVERY_STAGING_DIR)
            if has_committed_recovery:
                self._install_files()
            self._discard_staging_dir()
            if not expect_empty:
                self._check_format()
        return has_committed_recovery

    @contextmanager
    def replace_files(self) -> Iterator[Path]:
        """Provide a directory to fill. At the end of the `with` block its files replace the old ones, durably.

        If the block raises an error, nothing changes.
        """
        staging_dir = self.path / RECOVERY_TEMP_DIR
        try:
            yield staging_dir
            with self._convert_errors("replace its files"):
                (staging_dir / "lock").unlink(missing_ok=True)
                inherit_owner(staging_dir)
                sync_directory(staging_dir)
                move(staging_dir, self.path / RECOVERY_STAGING_DIR)
        finally:
            # On success the directory has been renamed, and there is nothing to discard.
            self._discard_staging_dir()
        self._install_files()

    def _check_dir_contents(self, expect_empty: bool) -> None:
        names = {file.name for file in self.path.iterdir()} - _IGNORED_NAMES if exists(self.path) else set()
        if RECOVERY_STAGING_DIR in names:
            return
        if expect_empty and names:
            first_file_names_text = ", ".join(sorted(names)[:3])
            raise ConfigInvalid(
                f"data directory {self.path} is not empty (it contains {first_file_names_text}): restore the snapshot "
                "into a new or empty directory"
            )
        if not expect_empty and not names & {"identity.json", durable_mark.FILE_NAME}:
            self._reject_etcd_data()
            raise ConfigInvalid(f"{self.path} is not the data directory of a node: it has no identity.json")

    def _reject_symlinks(self) -> None:
        for path in (self.path / name for name in _NAMES_FORBIDDEN_AS_SYMLINKS):
            if file_type(path, follow_symlinks=False) == stat.S_IFLNK:
                raise ConfigInvalid(f"cannot recover into {self.path}: {path} is a symbolic link; remove the link")

    def _install_files(self) -> None:
        """Set the old files aside and move the new files into place. Safe to rerun after a crash at any point."""
        staging_dir = self.path / RECOVERY_STAGING_DIR
        with self._convert_errors("replace its files"):
            names = sorted(file.name for file in staging_dir.iterdir())
            old_names = [name for name in names if exists(self.path / name)]
            # If a crash came after all old files were moved, `set-aside.tmp` still has to be renamed.
            if old_names or exists(self.path / set_aside.TEMP_DIR_NAME):
                # A repeated recovery must not delete the last copy of the old cluster's files.
                earlier_names = [set_aside.DIR_NAME] if exists(self.path / set_aside.DIR_NAME) else []
                set_aside.set_aside(self.path, [*earlier_names, *old_names])
                inherit_owner(self.path / set_aside.DIR_NAME)

            for name in names:
                move(staging_dir / name, self.path / name)
            staging_dir.rmdir()
            sync_directory(self.path)

    def _discard_staging_dir(self) -> None:
        with self._convert_errors("delete the files left by an interrupted `recover`"):
            if exists(self.path / RECOVERY_TEMP_DIR):
                shutil.rmtree(self.path / RECOVERY_TEMP_DIR)
