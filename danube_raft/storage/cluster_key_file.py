"""The file in which a node with peer certificates keeps the cluster key (`node/key_delivery/`).

It is an ordinary key file, so the `danube-raft key` commands work on it. It is not part of the node's state: a
directory that holds only this file counts as new, and the file remains when the state is set aside.
"""

from __future__ import annotations

import stat
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage.files import DISK, convert_os_errors, exists, file_type
from danube_raft.wire.credentials import ClusterKey, encode_key_file, read_file

FILE_NAME = "cluster.key"


def has_delivered_keys(directory: Path) -> bool:
    """Whether the data directory holds a cluster key. Raises DiskFailed."""
    with convert_os_errors(directory / FILE_NAME, "read"):
        return exists(directory / FILE_NAME)


def read_delivered_keys(directory: Path) -> tuple[ClusterKey, ...]:
    """Read the cluster keys; empty if the node has none yet. Raises ConfigInvalid or DiskFailed."""
    path = directory / FILE_NAME
    with convert_os_errors(path, "read"):
        # The node repairs the mode of its own file (`secret_files.py`), but not of a link's target.
        is_link = file_type(path, follow_symlinks=False) == stat.S_IFLNK
    try:
        return read_file(path, ClusterKey, check_mode=is_link) if has_delivered_keys(directory) else ()
    except ConfigInvalid as error:
        raise ConfigInvalid(f"{error.message}. If you delete the file, another member delivers the key again") from None


def save_delivered_keys(directory: Path, keys: tuple[ClusterKey, ...]) -> None:
    """Write the cluster keys, readable only by the owner. Durable on return. Raises DiskFailed."""
    with convert_os_errors(directory / FILE_NAME, "write"):
        DISK.write_atomically(directory / FILE_NAME, (0, encode_key_file(keys).encode()))
