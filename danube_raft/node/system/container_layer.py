"""Detects a directory on a container's writable layer, which the engine deletes together with the container.

A path is on that layer if no volume or other mount covers it, and a container engine has created the root file system.
The engine is recognized by the names that its storage driver leaves in /proc/PID/mountinfo. Other signs give false
alarms: routers and immutable distributions boot from a persistent overlay, and a virtual machine that was built from an
image keeps `/.dockerenv`. An unknown engine therefore counts as a host.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from danube_raft.node.system.cgroups import unescape_mount_path

MAX_SYMBOLIC_LINKS = 40
"""Linux follows as many in one path."""

_MOUNT_PATTERN = re.compile(r"^\S+ \S+ \S+ (\S+) (\S+) .*? - (.*)$", re.MULTILINE)
_LAYER_PATTERN = re.compile(
    r"""
      ^\S+\ overlay\ .*\bupperdir=[^,]*/(?:[0-9a-f]{64}/diff|snapshots/\d+/fs)(?:,|$)  # Docker, Podman, containerd
    | ^\S+\ (?:fuse\.fuse-overlayfs|aufs)\                                             # rootless engines, old Docker
    | ^\S*/(?:vfs/dir|btrfs/subvolumes)/[0-9a-f]{64}\                                  # drivers without an overlay
    | ^\S*/io\.containerd\.snapshotter\.[^/]+/(?:snapshots|active)/\d+\                # the same in containerd
    | ^\S+\ zfs\ \S+/[0-9a-f]{64}\                                                     # a dataset for each container
    | ^\S+\ \S+\ /dev/mapper/(?:docker-\S+-[0-9a-f]{64}|\S+-snap-\d+)\                 # one thin device each
    """,
    re.VERBOSE,
)
"""Matches the mounted directory, type, source and options of a root file system, with spaces between them."""


def is_on_container_layer(path: str | Path, pid: int = 0, *, mountinfo: str | None = None) -> bool:
    """Whether `path`, as process `pid` sees it, is on a container's writable layer. False if that is unknown.

    The `pid` 0 is this process. The path need not exist. With `mountinfo`, which is the text of /proc/PID/mountinfo, no
    file is read, so the path must be absolute and free of symbolic links.
    """
    if mountinfo is None:
        process_dir = Path("/proc", str(pid or "self"))
        try:
            mountinfo = os.fsdecode((process_dir / "mountinfo").read_bytes())
            absolute_path = Path(path) if Path(path).is_absolute() else (process_dir / "cwd").readlink() / path
            path = _resolve(process_dir / "root", absolute_path)
        except OSError:
            return False

    root_mount = ""
    for directory, mount_point, file_system in _MOUNT_PATTERN.findall(mountinfo):
        if mount_point == "/":
            root_mount = f"{directory} {file_system}"
        elif Path(path).is_relative_to(unescape_mount_path(mount_point)):
            return False
    return _LAYER_PATTERN.search(root_mount) is not None


def _resolve(root: Path, path: Path) -> Path:
    """Follow symbolic links as a process with this root directory does. `os.path.realpath` would leave that root."""
    resolved = Path("/")
    remaining_parts = list(path.parts)
    link_count = 0
    while remaining_parts:
        part = remaining_parts.pop(0)
        if part == "..":
            resolved = resolved.parent
        elif part[0] == "/":
            resolved = Path("/")
        else:
            resolved /= part

        with suppress(OSError, ValueError):
            if resolved.name and link_count < MAX_SYMBOLIC_LINKS:
                remaining_parts[:0] = (root / resolved.relative_to("/")).readlink().parts
                resolved = resolved.parent
                link_count = link_count + 1
    return resolved
