"""The fence: a regular file `member` in the data directory, because of which etcd exits instead of starting there.

    member          a directory: etcd's data is current. A regular file, the fence: the node's store is current
    member.etcd/    etcd's directory, unchanged, while the fence has its name
    fenced          records that the store was created or served behind a fence

The fence and etcd's directory exchange their names atomically, so etcd finds either its data or the fence. A file
system that cannot do that needs two renames, between which the fence is named `member.tmp` (`is_between_renames`).

If the fence of a store is gone, etcd may have accepted writes since, so that store is never served again
(`check_store_is_current`).

`converted_dir.py` has the steps of a conversion.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import os
import shlex
import stat
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage.files import DISK, convert_os_errors, exists, file_type, is_directory, sync_directory

MEMBER = "member"
KEPT_MEMBER = "member.etcd"
MARKER = "fenced"

_TEMP_FENCE = f"{MEMBER}.tmp"
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_NO_EXCHANGE_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)
_TEXT = """\
This directory holds the data of danube-raft, which runs in the place of etcd.
This file keeps etcd from starting here, because it would serve outdated data or none.
{conversion}\
Do not delete this file: neither danube-raft nor etcd would then serve your data.
To return to etcd, follow docs/guides/etcd-data.md in the documentation of danube-raft.
"""
_CONVERSION_TEXT = f"The data of etcd was converted at revision {{}}. Its files are unchanged in {KEPT_MEMBER}.\n"
_LATE_JOIN_TEXT = (
    f"This node joined after the conversion, whose revision it does not know. {KEPT_MEMBER} is unchanged.\n"
)


def has_fence(data_dir: Path) -> bool:
    """Whether the fence is in place. Raises OSError."""
    return file_type(data_dir / MEMBER) == stat.S_IFREG


def is_between_renames(data_dir: Path) -> bool:
    """Whether an interrupted fencing or rollback has left no `member` at all. Raises OSError."""
    return not exists(data_dir / MEMBER) and exists(data_dir / _TEMP_FENCE) and is_directory(data_dir / KEPT_MEMBER)


def fence_store(data_dir: Path) -> None:
    """Fence a store whose directory holds no data of etcd. Idempotent, and durable on return. Raises DiskFailed."""
    with convert_os_errors(data_dir / MEMBER, "create"):
        if not exists(data_dir / MEMBER):
            DISK.write_atomically(data_dir / MEMBER, (0, _TEXT.format(conversion="").encode()))
        if has_fence(data_dir) and not exists(data_dir / MARKER):
            DISK.write_atomically(data_dir / MARKER)


def free_kept_name(data_dir: Path) -> None:
    """Append a number to the name of a directory that an earlier conversion has kept. Raises OSError."""
    if is_directory(data_dir / KEPT_MEMBER):
        paths = (data_dir / f"{KEPT_MEMBER}.{number}" for number in itertools.count(1))
        DISK.rename(data_dir / KEPT_MEMBER, next(path for path in paths if not os.path.lexists(path)))


def fence_etcd_data(data_dir: Path, revision: int) -> None:
    """Put the fence in the place of etcd's directory, or update its text. Durable on return. Raises OSError.

    `revision` is the revision of the conversion, or 0 if it is unknown.
    """
    text = _TEXT.format(conversion=_CONVERSION_TEXT.format(revision) if revision else _LATE_JOIN_TEXT).encode()
    if has_fence(data_dir):
        DISK.write_atomically(data_dir / MEMBER, (0, text))
        return
    DISK.write_atomically(data_dir / KEPT_MEMBER, (0, text))
    if not _exchange_names(data_dir):
        DISK.rename(data_dir / KEPT_MEMBER, data_dir / _TEMP_FENCE)
        DISK.rename(data_dir / MEMBER, data_dir / KEPT_MEMBER)
        DISK.rename(data_dir / _TEMP_FENCE, data_dir / MEMBER)


def remove_fence(data_dir: Path) -> None:
    """Give etcd's directory its name back, and delete what an interrupted fencing has left. Raises OSError."""
    if has_fence(data_dir) and not _exchange_names(data_dir):
        DISK.rename(data_dir / MEMBER, data_dir / _TEMP_FENCE)
    if is_between_renames(data_dir):
        DISK.rename(data_dir / KEPT_MEMBER, data_dir / MEMBER)
    for name in (KEPT_MEMBER, f"{KEPT_MEMBER}.tmp", _TEMP_FENCE):
        if file_type(data_dir / name) == stat.S_IFREG:
            (data_dir / name).unlink()


def _exchange_names(data_dir: Path) -> bool:
    """Exchange `member` and `member.etcd` atomically and durably. False if the file system cannot, such as NFS."""
    renameat2 = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if renameat2 is None:
        return False
    if renameat2(_AT_FDCWD, bytes(data_dir / MEMBER), _AT_FDCWD, bytes(data_dir / KEPT_MEMBER), _RENAME_EXCHANGE):
        error_number = ctypes.get_errno()
        if error_number in _NO_EXCHANGE_ERRNOS:
            return False
        raise OSError(error_number, os.strerror(error_number), str(data_dir / MEMBER))
    sync_directory(data_dir)
    return True


def check_store_is_current(data_dir: Path, *, is_new: bool) -> None:
    """Raise ConfigInvalid if etcd may have newer data than the store, or than the empty store that `is_new` implies.

    Also raises OSError.
    """
    member, kept_member = shlex.quote(str(data_dir / MEMBER)), shlex.quote(str(data_dir / KEPT_MEMBER))
    if is_new:
        if is_directory(data_dir / KEPT_MEMBER):
            raise ConfigInvalid(
                f"data_dir = {str(data_dir)!r} holds no store, but it holds data of etcd in {KEPT_MEMBER}. If that "
                f"data is current, run `rm -f {member} && mv {kept_member} {member}`. For a node that joins a cluster, "
                "or for an empty store, move everything out of the directory"
            )
    elif exists(data_dir / MARKER) and not has_fence(data_dir):
        if is_directory(data_dir / MEMBER):
            raise ConfigInvalid(
                f"the store in {data_dir} is outdated, because the directory was returned to etcd: start the node with "
                "convert_etcd_data to convert etcd's current data"
            )
        raise ConfigInvalid(
            f"the store in {data_dir} may be outdated, because the file {MEMBER}, which kept etcd from running there, "
            f"was deleted. If etcd has not run since, run `touch {member}`. For a node that joins a cluster, or for an "
            "empty store, move everything out of the directory"
        )
