"""Restores the mode of the secret files that a node has created in its data directory.

Operators run `chmod -R 777` on a volume, and Kubernetes opens a volume to the pod's `fsGroup`. etcd starts after both,
so the node repairs its files and warns. A file behind a link, or that a setting names, is the operator's and
is never changed.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterable
from pathlib import Path

from danube_raft.storage.files import DISK

_SECRET_FILE_PATTERNS = (
    "cluster.key",
    "cluster.key.[0-9]*",
    "node.key",
    "member/*/node.key",
    "fixtures/client/key.pem",
)


def repair_secret_files(data_dir: Path, supplied_paths: Iterable[str]) -> list[str]:
    """Restrict the secret files to this user, and return a warning for each that others could access.

    The caller holds the directory's lock. `supplied_paths` are the paths in the node's settings.
    """
    supplied_files = set(map(os.path.realpath, supplied_paths))
    real_dir = Path(os.path.realpath(data_dir))
    warnings = []
    for path in (path for pattern in _SECRET_FILE_PATTERNS for path in sorted(data_dir.glob(pattern))):
        real_path = real_dir / path.relative_to(data_dir)
        if os.path.realpath(path) != str(real_path) or str(real_path) in supplied_files:
            continue

        try:
            mode = path.lstat().st_mode
            if stat.S_ISREG(mode) and mode & 0o077:
                _restrict_file(path, real_path)
                warnings.append(
                    f"secret file {path} was accessible to other users (mode {stat.S_IMODE(mode):04o}): changed its "
                    "mode to 0600. Rotate the secret if an untrusted user could read it"
                )
        except OSError as error:
            warnings.append(f"cannot restrict secret file {path} to its owner: {error.strerror}; chmod 600 {path}")
    return warnings


def _restrict_file(path: Path, real_path: Path) -> None:
    # Another user may have replaced the file with a pipe, or any part of its path with a link.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        opened_path = Path(f"/proc/self/fd/{file.fileno()}").readlink()
        if opened_path != real_path or not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise OSError(errno.ESTALE, "the file was replaced")
        try:
            os.fchmod(file.fileno(), 0o600)
        except PermissionError:
            # Only the owner can change the mode, so a copy replaces the file.
            DISK.write_atomically(path, (0, file.read()))
