"""Finds the cgroups whose limits apply to a process, in either cgroup version.

- A limit applies to all processes in a cgroup and below it, so every ancestor counts.
- A controller belongs to one hierarchy: a v1 hierarchy that names it, or else the v2 hierarchy.
- The kernel states a process's cgroup, and the root of each mount, relative to the reader's cgroup namespace. A path
  outside that namespace starts with `/..`.
- A container usually mounts only its own cgroup. The cgroup of a process in another container is then read through
  that process's root directory, which does not show the ancestors.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path, PurePosixPath
from typing import NamedTuple


class Visibility(Enum):
    """Which of the cgroups of a process can be read."""

    ALL = auto()
    UP_TO_OWN_CONTAINER = auto()
    """The reader and the process are in one container, which hides the cgroups around it."""
    WITHOUT_ANCESTORS = auto()
    """The process is in another container, and only that container's cgroups can be read."""
    NONE = auto()


class Cgroups(NamedTuple):
    """The cgroup of a process, followed by its visible ancestors."""

    directories: list[Path]
    visibility: Visibility


class TaskLimit(NamedTuple):
    """A cgroup's limit on the number of processes and threads."""

    max_count: int
    used_count: int


def read_kernel_text(path: Path) -> str:
    """Return the content of a file in procfs or a cgroup; empty if it is unreadable."""
    with suppress(OSError):
        return path.read_text(errors="replace")
    return ""


def read_kernel_number(path: Path) -> int | None:
    """Read a file with one number. Returns None if the file is missing or says "max"."""
    text = read_kernel_text(path).strip()
    return int(text) if text.isdecimal() else None


def find_cgroups(controller: str, pid: int = 0, proc_dir: Path = Path("/proc")) -> Cgroups:
    """Return the cgroups of a process for a controller, such as `memory`. The `pid` 0 is this process."""
    process_dir = proc_dir / str(pid or "self")
    lines = re.findall(r"^\d+:([^:]*):(.*)$", read_kernel_text(process_dir / "cgroup"), re.MULTILINE)
    path_by_controller = {name: PurePosixPath(path) for names, path in lines for name in names.split(",")}
    v1_controller = controller if controller in path_by_controller else ""
    cgroup = path_by_controller.get(v1_controller)
    if cgroup is None:
        return Cgroups([], Visibility.ALL)

    views = [(proc_dir / "self", Path("/"), Visibility.UP_TO_OWN_CONTAINER)]
    if pid:
        views.append((process_dir, process_dir / "root", Visibility.WITHOUT_ANCESTORS))
    for viewer_dir, root_dir, partial_visibility in views:
        for mount_point, relative_path in _list_mounts(viewer_dir, v1_controller, cgroup):
            top = root_dir / mount_point.relative_to("/")
            # A later mount may cover this one, and the root directory of another user's process is private.
            if not pid or _is_visible(top / relative_path):
                is_root = _is_visible(top / "release_agent") if v1_controller else not _is_visible(top / "cgroup.type")
                directories = [top / each for each in (relative_path, *relative_path.parents)]
                return Cgroups(directories, Visibility.ALL if is_root else partial_visibility)
    return Cgroups([], Visibility.NONE if cgroup.name else Visibility.UP_TO_OWN_CONTAINER)


def _is_visible(path: Path) -> bool:
    """Unlike `Path.exists`, this never raises PermissionError."""
    return os.access(path, os.F_OK, effective_ids=True)


def _list_mounts(process_dir: Path, v1_controller: str, cgroup: PurePosixPath) -> list[tuple[Path, PurePosixPath]]:
    """Return each mount point that contains the cgroup, with its path there. Those with more ancestors come first."""
    pattern = r"^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S+ (\S+)$"
    mountinfo = read_kernel_text(process_dir / "mountinfo")
    mounts = []
    for escaped_root, mount_point, file_system, options in re.findall(pattern, mountinfo, re.MULTILINE):
        root = unescape_mount_path(escaped_root)
        has_controller = v1_controller in options.split(",") if v1_controller else file_system == "cgroup2"
        if has_controller and cgroup.is_relative_to(root) and ".." not in cgroup.relative_to(root).parts:
            mounts.append((Path(unescape_mount_path(mount_point)), cgroup.relative_to(root)))
    return sorted(mounts, key=lambda mount: -len(mount[1].parts))


def unescape_mount_path(path: str) -> str:
    """Decode a path in /proc/PID/mountinfo."""
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), path)


def read_task_limit(cgroups: Cgroups) -> TaskLimit | None:
    """Return the limit of the controller `pids` that leaves the least room; None if there is no limit."""
    limits = [
        TaskLimit(max_count, read_kernel_number(directory / "pids.current") or 0)
        for directory in cgroups.directories
        if (max_count := read_kernel_number(directory / "pids.max")) is not None
    ]
    return min(limits, key=lambda limit: limit.max_count - limit.used_count, default=None)
