"""A data directory whose files `danube-raft node recover` replaces by those of a new cluster: all of them, or none.

    recovered.tmp/   the new files, while they are being written
    recovered/       all new files, while they are being moved into place
    set-aside/       the files that they have replaced (`set_aside.py`)

The rename of `recovered.tmp` to `recovered` decides. If `recover` is interrupted before it, the old files are untouched, and the
next `recover` begins again. If it is interrupted later, the next one moves the rest. Meanwhile no node starts on the directory
(`data_dir.py`).

If root runs `recover`, the new files get the owner of the directory, so that the node can open them.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage import durable_mark, set_aside
from danube_raft.storage.data_dir import RECOVERED, RECOVERED_UNFINISHED, DataDir
from danube_raft.storage.files import sync_directory
from danube_raft.storage.ownership import inherit_owner

_IGNORED = frozenset(("lock", "lost+found", RECOVERED_UNFINISHED))
"""What an empty directory may have."""
_NEVER_LINKS = ("lock", RECOVERED, RECOVERED_UNFINISHED, set_aside.UNFINISHED)
"""`recover` overwrites or moves their content, so a link would make it destroy files outside the data directory."""


class RecoveredDir(DataDir):
    """A data directory to recover. Call `hold` first, and `release` last."""

    def hold(self, *, empty: bool) -> bool:
        """Lock the directory. If an earlier `recover` was interrupted, finish it, or delete what it has left.

        Returns True if the directory holds a new cluster now, because an earlier `recover` was finished.

        `empty`: it must be new or empty; else it must be the data directory of a node. Raises ConfigInvalid if it is not,
        DataDirInUse, DiskFailed, Corrupt or NewerFormat.
        """
        with self._disk("create or open it"):
            # Check before the lock file is created: the directory may belong to something else.
            self._check_names(empty)
            self._check_links()
            descriptor = self._open_lock()
        with self._locked(descriptor):
            with self._disk("set the owner of its lock"):
                inherit_owner(self.path / "lock")
            self._describe_holder(0)
            finished = (self.path / RECOVERED).is_dir()
            if finished:
                self._move_in()
            self._discard()
            if not empty:
                self._check_format()
        return finished

    @contextmanager
    def replaced(self) -> Iterator[Path]:
        """Provide a directory to fill. At the end of the `with` block its files replace the old ones, durably.

        If the block raises an error, nothing changes.
        """
        new = self.path / RECOVERED_UNFINISHED
        try:
            yield new
            with self._disk("replace its files"):
                (new / "lock").unlink(missing_ok=True)
                inherit_owner(new)
                sync_directory(new)
                _move(new, self.path / RECOVERED)
        finally:
            # It has another name now, unless there was an error.
            self._discard()
        self._move_in()

    def _check_names(self, empty: bool) -> None:
        names = {file.name for file in self.path.iterdir()} - _IGNORED if self.path.exists() else set()
        if RECOVERED in names:
            return
        if empty and names:
            found = ", ".join(sorted(names)[:3])
            raise ConfigInvalid(
                f"data directory {self.path} is not empty (it has {found}): recover a snapshot into a new or empty directory"
            )
        if not empty and not names & {"identity.json", durable_mark.NAME}:
            raise ConfigInvalid(f"{self.path} is not the data directory of a node: it has no identity.json")

    def _check_links(self) -> None:
        for path in (self.path / name for name in _NEVER_LINKS):
            if path.is_symlink():
                raise ConfigInvalid(
                    f"cannot recover into {self.path}: {path} is a symbolic link; remove the link"
                )

    def _move_in(self) -> None:
        """Set the old files aside and move the new ones to their places. May be repeated after a crash at any point."""
        new = self.path / RECOVERED
        with self._disk("replace its files"):
            names = sorted(file.name for file in new.iterdir())
            old = [name for name in names if (self.path / name).exists()]
            # If all were moved before a crash, the directory for them has yet to get its name.
            if old or (self.path / set_aside.UNFINISHED).exists():
                set_aside.set_aside(self.path, old)
                inherit_owner(self.path / set_aside.NAME)
            for name in names:
                _move(new / name, self.path / name)
            new.rmdir()
            sync_directory(self.path)

    def _discard(self) -> None:
        with self._disk("delete what an interrupted `recover` left in it"):
            if (self.path / RECOVERED_UNFINISHED).exists():
                shutil.rmtree(self.path / RECOVERED_UNFINISHED)


def _move(old: Path, new: Path) -> None:
    """Rename a file or directory. Durable on return, so that no later step can survive a power failure without this one."""
    old.replace(new)
    sync_directory(new.parent)
    sync_directory(old.parent)
