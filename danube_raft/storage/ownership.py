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

ROOT_UID = 0
_SYSTEM_DIRS = frozenset(map(Path, ("/", "/usr", "/usr/local", "/var")))
"""These directories, and those directly in them, are shared by all users."""


def _passwd_entry(uid: int) -> struct_passwd:
    """The entry of a user in the system's user database. Raises KeyError."""
    import pwd  # noqa: PLC0415 -- Windows lacks it, and `snapshot save` imports this module there

    return pwd.getpwuid(uid)


def user_name(uid: int) -> str:
    """The name of a user, or its id if it has no name, as is common in containers."""
    try:
        return _passwd_entry(uid).pw_name
    except KeyError:
        return str(uid)


def is_system_or_home_dir(directory: Path) -> bool:
    """Whether an existing directory belongs to the system, or is a home directory. Raises OSError."""
    resolved_path = directory.resolve()
    if resolved_path in _SYSTEM_DIRS or resolved_path.parent in _SYSTEM_DIRS:
        return True
    with suppress(KeyError):
        return resolved_path == Path(_passwd_entry(resolved_path.stat().st_uid).pw_dir)
    return False


def find_path_denying_access(path: Path) -> Path | None:
    """Return the file or directory of another user that denies this process access to `path`, or None."""
    path = path.absolute()
    # The last reachable component is the file itself, or the directory in which the file cannot be looked up or
    # created.
    existing_ancestor = next(ancestor for ancestor in (path, *path.parents) if os.path.exists(ancestor))  # noqa: PTH110 -- Path.exists raises
    with suppress(OSError):
        access_mode = os.R_OK | os.W_OK | (os.X_OK if existing_ancestor.is_dir() else 0)
        is_of_other_user = existing_ancestor.stat().st_uid != os.geteuid()
        if is_of_other_user and not os.access(existing_ancestor, access_mode, effective_ids=True):
            return existing_ancestor
    return None


def describe_wrong_owner(path: Path) -> str:
    """Describe the owner that blocks access to `path`, and the user of this process. Empty if no owner does."""
    access_denying_path = find_path_denying_access(path)
    if access_denying_path is not None:
        with suppress(OSError):
            file_stat = access_denying_path.stat()
            return (
                f"{access_denying_path} is owned by user {user_name(file_stat.st_uid)} (mode "
                f"{stat.S_IMODE(file_stat.st_mode):04o}), but this process runs as user {user_name(os.geteuid())}"
            )
    return ""


def inherit_owner(path: Path) -> None:
    """If this process is root, give root's files at and below `path` to the owner of its parent directory.

    Symbolic links are not followed. A file with several hard links is skipped, because it may also exist outside
    `path`. Raises OSError.
    """
    parent_stat = path.parent.stat()
    if os.geteuid() != ROOT_UID or parent_stat.st_uid == ROOT_UID:
        return

    def change_owner(name: str | Path, directory: int | None = None) -> None:
        file_stat = os.lstat(name, dir_fd=directory)
        if file_stat.st_uid == ROOT_UID and (file_stat.st_nlink == 1 or stat.S_ISDIR(file_stat.st_mode)):
            os.chown(name, parent_stat.st_uid, parent_stat.st_gid, dir_fd=directory, follow_symlinks=False)

    # Root may lack CAP_CHOWN in a container. The files then stay root's, and the node reports that when it starts.
    with suppress(PermissionError):
        if path.is_dir():
            for _, directories, files, descriptor in os.fwalk(path, topdown=False):
                for name in (*files, *directories):
                    change_owner(name, descriptor)
        change_owner(path)
