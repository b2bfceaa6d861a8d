"""Moves files that a node can no longer use to `<data_dir>/set-aside/`, where an operator can inspect them.

The directory holds only the most recently moved files, and the node deletes it when it needs the disk space. Files are
first moved to `set-aside.tmp/`, which is renamed once it is complete. If a crash interrupts a move, the next move
resumes it.
"""

from __future__ import annotations

import shutil
import stat
from collections.abc import Iterable
from pathlib import Path

from danube_raft.storage.files import DISK, convert_os_errors, file_type, remove_link, sync_directory

DIR_NAME = "set-aside"
TEMP_DIR_NAME = "set-aside.tmp"


def set_aside(data_dir: Path, names: Iterable[str]) -> None:
    """Move the named files and directories of `data_dir`, in order, replacing whatever was set aside before.

    A name is a path relative to `data_dir`. Durable on return. Raises DiskFailed.
    """
    temp_dir = data_dir / TEMP_DIR_NAME
    with convert_os_errors(data_dir / DIR_NAME, "move unusable files to"):
        remove_link(temp_dir)
        temp_dir.mkdir(mode=0o700, exist_ok=True)
        for name in names:
            source = data_dir / name
            target = temp_dir / name
            DISK.make_directory(target.parent)
            _delete(target)
            source.rename(target)
            sync_directory(target.parent)
            sync_directory(source.parent)

        _delete(data_dir / DIR_NAME)
        temp_dir.rename(data_dir / DIR_NAME)
        sync_directory(data_dir)


def _delete(path: Path) -> None:
    if file_type(path, follow_symlinks=False) == stat.S_IFDIR:
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
