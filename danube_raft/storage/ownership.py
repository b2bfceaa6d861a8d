"""File ownership: explains a permission error, and keeps a command that runs as root from locking the node out.

A node runs as its own user, and its files are private. A file that root has created in the data directory therefore
stops the node with "Permission denied", which names neither the owner nor the file that is in the way.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pwd import struct_passwd

ROOT = 0
_SYSTEM = frozenset(map(Path, ("/", "/usr", "/usr/local", "/var")))
"""These directories, and those directly in them, are shared by all users."""


def _account(uid: int) -> struct_passwd:
    """The entry of a user in the system's user database. Raises KeyError."""
    import pwd  # noqa: PLC0415 -- Windows lacks it, and `snapshot save` imports this module there

    return pwd.getpwuid(uid)


def user_name(uid: int) -> str:
    """The name of a user, or its id if it has no name, as is common in containers."""
    try:
        return _account(uid).pw_name
    except KeyError:
        return str(uid)


def is_shared(directory: Path) -> bool:
    """Whether an existing directory belongs to the system, or is a home directory. Raises OSError."""
    place = directory.resolve()
    if place in _SYSTEM or place.parent in _SYSTEM:
        return True
    with suppress(KeyError):
        return place == Path(_account(place.stat().st_uid).pw_dir)
    return False


def foreign_obstacle(path: Path) -> Path | None:
    """The file or directory of another user that denies this process access to `path`; None if ownership is not the cause."""
    path = path.absolute()
    # The last reachable component is the file itself, or the directory in which the file cannot be looked up or
    # created.
    reachable = next(each for each in (path, *path.parents) if os.path.exists(each))  # noqa: PTH110 -- Path.exists raises
    with suppress(OSError):
        wanted = os.R_OK | os.W_OK | (os.X_OK if reachable.is_dir() else 0)
        if reachable.stat().st_uid != os.geteuid() and not os.access(reachable, wanted, effective_ids=True):
            return reachable
    return None


def wrong_owner(path: Path) -> str:
    """Describe the `foreign_obstacle` of `path` with its owner and the user of this process; empty if there is none."""
    obstacle = foreign_obstacle(path)
    if obstacle is not None:
        with suppress(OSError):
            found = obstacle.stat()
            return (
                f"{obstacle} is owned by user {user_name(found.st_uid)} (mode {stat.S_IMODE(found.st_mode):04o}), "
                f"but this process runs as user {user_name(os.geteuid())}"
            )
    return ""


def inherit_owner(path: Path) -> None:
    """If this process is root, give root's files at and below `path` to the owner of the directory that contains `path`.

    Symbolic links are not followed. A file with several hard links is skipped, because it may also exist outside
    `path`. Raises OSError.
    """
    parent = path.parent.stat()
    if os.geteuid() != ROOT or parent.st_uid == ROOT:
        return

    def give(name: str | Path, directory: int | None = None) -> None:
        found = os.lstat(name, dir_fd=directory)
        if found.st_uid == ROOT and (found.st_nlink == 1 or stat.S_ISDIR(found.st_mode)):
            os.chown(name, parent.st_uid, parent.st_gid, dir_fd=directory, follow_symlinks=False)

    # Root may lack CAP_CHOWN in a container. The files then stay root's, and the node reports that when it starts.
    with suppress(PermissionError):
        if path.is_dir():
            for _, directories, files, descriptor in os.fwalk(path, topdown=False):
                for name in (*files, *directories):
                    give(name, descriptor)
        give(path)
