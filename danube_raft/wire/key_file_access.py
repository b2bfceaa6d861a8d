"""Explains why this process must not or cannot read a file with a secret.

A secret that is mounted into a container keeps its owner from the host. A remedy that changes only the mode therefore
leads from "Permission denied" to "accessible to all users" and back. Each text here names the owner, the mode and the
user of this process, and a remedy after which the file is both private and readable.
"""

from __future__ import annotations

import os
import shlex
import stat
import sys
from contextlib import suppress
from pathlib import Path

_CAP_DAC_OVERRIDE = 1 << 1


def describe_read_error(error: OSError, *paths: str | Path) -> str:
    """Return the cause of a failure to read one of these files, with the remedy if permissions are the cause."""
    if isinstance(error, PermissionError) and sys.platform != "win32":
        for path in (Path(name) for name in paths if name):
            if not os.access(path, os.R_OK, effective_ids=True):
                with suppress(OSError):
                    return f"{error.strerror}: {_describe_unreadable_file(path)}"
    return error.strerror or str(error)


def describe_public_file(path: Path, status: os.stat_result) -> str:
    """Return the remedy for a key file that all users can access."""
    if sys.platform == "win32" or status.st_uid == os.geteuid() or _can_read_any_file():
        return f"chmod 600 {shlex.quote(str(path))}"
    return f"{_describe_owner(path, status)}; {_describe_remedy(path, status)}"


def _describe_unreadable_file(path: Path) -> str:
    real_path = Path(os.path.realpath(path))
    for directory in reversed(real_path.parents):
        if not os.access(directory, os.X_OK, effective_ids=True):
            return (
                f"{_describe_owner(directory, directory.stat())}; move the file out of that directory, and give it to "
                f"user {os.geteuid()} with mode 0600"
            )
    status = path.stat()
    return f"{_describe_owner(path, status)}; {_describe_remedy(path, status)}"


def _describe_owner(path: Path, status: os.stat_result) -> str:
    # Names would mislead, because a container and its host have different names for an ID.
    return (
        f"{path} is owned by user {status.st_uid} and group {status.st_gid} (mode {stat.S_IMODE(status.st_mode):04o}), "
        f"and this process runs as user {os.geteuid()}"
    )


def _describe_remedy(path: Path, status: os.stat_result) -> str:
    quoted_path = shlex.quote(str(path))
    if status.st_uid == os.geteuid():
        return f"run `chmod 600 {quoted_path}`"
    if "KUBERNETES_SERVICE_HOST" in os.environ and os.statvfs(path).f_flag & os.ST_RDONLY:
        return f"set `defaultMode: 0440` on the secret's volume, and `fsGroup: {os.getegid()}` on the pod"
    return (
        f"run `chown {os.geteuid()} {quoted_path} && chmod 600 {quoted_path}` as root. If the file is mounted into a "
        "container, do that to its source on the host"
    )


def _can_read_any_file() -> bool:
    """Whether this process is root, and has not lost that capability in a container."""
    with suppress(OSError, ValueError, IndexError):
        capabilities = Path("/proc/self/status").read_bytes().partition(b"CapEff:")[2].split()[0]
        return bool(int(capabilities, 16) & _CAP_DAC_OVERRIDE)
    return os.geteuid() == 0
