"""Moves a store from the top of the data directory into `member` (`converted_dir.py`).

A store is at the top if it was created without `convert_etcd_data`, or stored by 0.4.0, whose other files are:

    member          a text file, the old fence; `member.tmp` between two renames
    member.etcd/    etcd's directory `member`, which may be a link to another file system
    fenced          records that the store is outdated unless it is behind a fence
    converting/     an interrupted conversion, which has its own `fenced` if it has fenced etcd
    converted/      files of the current store, during a move

The migration fences the future `member`, collects the store in `converted/`, moves that directory as a whole, and then
gives the future `member` its name. After a crash at any point, the next start continues.
All functions raise OSError.
"""

from __future__ import annotations

import ctypes
import errno
import os
import re
import shlex
import shutil
import stat
from collections.abc import Iterable
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage import cluster_key_file, etcd_fence
from danube_raft.storage.data_dir import (
    COLLECTED_DIR,
    FENCED_MARKER,
    MEMBER_DIR,
    MEMBER_STORE_DIR,
    STORE_FILES,
    DataDir,
)
from danube_raft.storage.etcd_fence import has_etcd_data, has_fence
from danube_raft.storage.files import (
    DISK,
    exists,
    file_type,
    is_directory,
    move,
    move_aside,
    remove_link,
    remove_tree,
    sync_directory,
    sync_path,
)

STAGING_DIR = "converting"
FENCE_TEXT_FILE = "fence"
"""The file in the staging directory that holds the future text of the fence."""

_KEPT_MEMBER = "member.etcd"
_TEMP_FENCE = "member.tmp"
_REPLACED_DIR = "replaced"
_COPIED_DIRS = {name: f"{name}.copied" for name in (STAGING_DIR, MEMBER_STORE_DIR)}
"""The name that a directory gets once its copy on the other file system is durable, by the name of that copy."""
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_NO_EXCHANGE_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)


def has_old_fence(path: Path) -> bool:
    """Whether `member` is a regular file."""
    return file_type(path / MEMBER_DIR) == stat.S_IFREG


def is_interrupted(path: Path) -> bool:
    """Whether a migration, or a conversion by 0.4.0, is incomplete."""
    is_moved = _has_store(path / _KEPT_MEMBER) or any(is_directory(path / name) for name in _COPIED_DIRS.values())
    return is_moved or _is_converting(path) or _is_collecting(path)


def check_old_layout(data_dir: DataDir) -> None:
    """Raise ConfigInvalid if the store at the top, or the lack of one, may not be the member's current data."""
    path = data_dir.path
    member_dir = data_dir.path / MEMBER_DIR
    kept_member = data_dir.path / _KEPT_MEMBER
    member = shlex.quote(str(member_dir))
    wipe_remedy = "For a node that joins a cluster, or for an empty store, move everything out of the directory"

    if data_dir.is_new():
        if is_directory(kept_member) and not is_directory(member_dir):
            raise ConfigInvalid(
                f"data_dir = {str(path)!r} holds no store, but it holds data of etcd in {_KEPT_MEMBER}. If that data "
                f"is current, run `rm -f {member} && mv {shlex.quote(str(kept_member))} {member}`. {wipe_remedy}"
            )
        if has_old_fence(path) and b"danube-raft" in member_dir.read_bytes():
            raise ConfigInvalid(
                f"data_dir = {str(path)!r} holds no store: the file {MEMBER_DIR} holds no data, so "
                f"restore the whole data directory. {wipe_remedy}"
            )
    elif _has_store(member_dir):
        raise ConfigInvalid(
            f"data_dir = {str(path)!r} holds one store in {MEMBER_DIR} and another beside it, and either may be the "
            f"current one: move either {MEMBER_DIR} or everything else out of the directory"
        )
    elif exists(path / FENCED_MARKER) and not has_old_fence(path) and not has_fence(member_dir):
        if has_etcd_data(member_dir):
            raise ConfigInvalid(
                f"the store in {path} is outdated, because the directory was returned to etcd: start the node with "
                "convert_etcd_data to convert etcd's current data"
            )
        raise ConfigInvalid(
            f"the store in {path} may be outdated, because the file {MEMBER_DIR}, which kept etcd from running there, "
            f"was deleted. If etcd has not run since, run `touch {member}`. {wipe_remedy}"
        )


def migrate(data_dir: DataDir) -> None:
    """Bring the locked directory into the current layout. Idempotent. Also raises ConfigInvalid."""
    path = data_dir.path
    member_dir = data_dir.path / MEMBER_DIR
    kept_member = data_dir.path / _KEPT_MEMBER

    if _is_between_renames(path):
        DISK.rename(path / _TEMP_FENCE, member_dir)
    target = kept_member if has_old_fence(path) else member_dir
    _finish_copies(path, target)

    if has_etcd_data(member_dir):
        _retire_store_beside_etcd_data(data_dir)
    elif _is_converting(path):
        _clear_target(path, target)
        _retire_store(path, f"{_REPLACED_DIR}.tmp")
        DISK.write_atomically(path / STAGING_DIR / FENCE_TEXT_FILE, (0, _translate_text(path)))
        _move_directory(path / STAGING_DIR, target / STAGING_DIR)
    elif not data_dir.is_new():
        check_old_layout(data_dir)
        _move_store(path, target)
    elif _is_collecting(path):
        _move_store(path, target)
    elif not _has_store(target):
        return

    for directory in (target / STAGING_DIR, target / MEMBER_STORE_DIR, path):
        _delete_files(directory, FENCED_MARKER)
    if target == kept_member:
        etcd_fence.fence_wal(kept_member)
        if not _exchange_names(member_dir, kept_member):
            DISK.rename(member_dir, path / _TEMP_FENCE)
            DISK.rename(kept_member, member_dir)
    _delete_files(path, _KEPT_MEMBER, f"{_KEPT_MEMBER}.tmp", _TEMP_FENCE)


def _is_between_renames(path: Path) -> bool:
    return not exists(path / MEMBER_DIR) and exists(path / _TEMP_FENCE) and is_directory(path / _KEPT_MEMBER)


def _is_converting(path: Path) -> bool:
    return exists(path / STAGING_DIR / FENCED_MARKER) and (has_old_fence(path) or _is_between_renames(path))


def _is_collecting(path: Path) -> bool:
    is_fenced = has_old_fence(path) or (exists(path / FENCED_MARKER) and has_fence(path / MEMBER_DIR))
    return is_fenced and is_directory(path / COLLECTED_DIR)


def _has_store(member_dir: Path) -> bool:
    return is_directory(member_dir / MEMBER_STORE_DIR) or is_directory(member_dir / STAGING_DIR)


def check_etcd_data_is_current(data_dir: DataDir) -> None:
    """Raise ConfigInvalid if a store beside etcd's data may be newer than that data. Changes nothing."""
    path = data_dir.path
    if is_directory(path / _KEPT_MEMBER) and (path / _KEPT_MEMBER).samefile(path / MEMBER_DIR):
        raise ConfigInvalid(
            f"{path / MEMBER_DIR} and {_KEPT_MEMBER} are the same directory, so either etcd's data or the store may be "
            f"current. To keep the store, replace {MEMBER_DIR} with an empty file. To convert etcd's data, remove the "
            f"link {_KEPT_MEMBER}"
        )
    if not exists(path / FENCED_MARKER) and data_dir.has_store():
        raise ConfigInvalid(
            f"data_dir = {str(path)!r} holds both a store and the data of etcd, and either may be the current one. To "
            f"keep the store, move {MEMBER_DIR} out of the directory. To convert etcd's data, move everything else out"
        )


def _retire_store_beside_etcd_data(data_dir: DataDir) -> None:
    path = data_dir.path
    check_etcd_data_is_current(data_dir)
    remove_tree(path / STAGING_DIR)
    has_store = exists(path / FENCED_MARKER) or exists(path / COLLECTED_DIR / FENCED_MARKER) or not data_dir.is_new()
    if is_directory(path / _KEPT_MEMBER) and (has_store or _has_store(path / _KEPT_MEMBER)):
        move_aside(path / _KEPT_MEMBER)
    if has_store:
        _retire_store(path, COLLECTED_DIR)


def _retire_store(path: Path, temp_name: str) -> None:
    """Keep an outdated store as `replaced.N`."""
    _collect_store(path, temp_name)
    move_aside(path / temp_name, _REPLACED_DIR)


def _collect_store(path: Path, name: str) -> None:
    if names := STORE_FILES.intersection(DISK.list_names(path)):
        remove_link(path / name)
        DISK.make_directory(path / name)
        _move_files(path, names, path / name)


def _clear_target(path: Path, target: Path) -> None:
    """Free the names in the future `member`. A store there is outdated only if etcd could run beside it."""
    if _has_store(target) and has_fence(target):
        raise ConfigInvalid(
            f"data_dir = {str(path)!r} holds one store in {target.name} and another beside it, and either may be the "
            f"current one. To keep the first, make {target.name} the directory {MEMBER_DIR} of an empty data_dir. To "
            f"keep the second, move {target.name} out of the directory"
        )
    remove_tree(target / STAGING_DIR)
    move_aside(target / MEMBER_STORE_DIR)


def _move_store(path: Path, target: Path) -> None:
    _clear_target(path, target)
    etcd_fence.fence_wal(target)
    etcd_fence.keep_database(target)
    etcd_fence.complete_fence(target, _translate_text(path))
    if not exists(path / FENCED_MARKER):
        DISK.write_atomically(path / FENCED_MARKER)
    _collect_store(path, COLLECTED_DIR)
    if exists(path / COLLECTED_DIR / cluster_key_file.FILE_NAME):
        _move_files(path / COLLECTED_DIR, [cluster_key_file.FILE_NAME], path)
    # `node verify` needs the file.
    DISK.write_atomically(path / COLLECTED_DIR / "lock")
    _move_directory(path / COLLECTED_DIR, target / MEMBER_STORE_DIR)


def _translate_text(path: Path) -> bytes:
    """The text of the new fence, with the revision that the old fence states."""
    old_text = (path / MEMBER_DIR).read_bytes() if has_old_fence(path) else b""
    if match := re.search(rb"at revision (\d+)", old_text):
        return etcd_fence.format_text(int(match[1]))
    return etcd_fence.format_text(0 if b"joined after the conversion" in old_text else None)


def _move_files(source: Path, names: Iterable[str], target: Path) -> None:
    for name in sorted(names):
        if os.path.lexists(target / name):
            raise ConfigInvalid(f"cannot move {source / name}, because {target / name} exists: move one of them away")
        move(source / name, target / name)


def _move_directory(source: Path, target: Path) -> None:
    """Rename a directory. Across file systems, copy it: the rename of the source is then the commit point."""
    copy = target.with_name(f"{target.name}.tmp")
    remove_tree(copy)
    try:
        DISK.rename(source, target)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        shutil.copytree(source, copy, symlinks=True)
        for path in (*copy.rglob("*"), copy, copy.parent):
            sync_path(path)
        DISK.rename(source, source.with_name(_COPIED_DIRS[target.name]))
        _finish_copies(source.parent, target.parent)
    sync_directory(source.parent)


def _finish_copies(path: Path, target: Path) -> None:
    for name, copied_name in _COPIED_DIRS.items():
        if is_directory(path / copied_name):
            if not is_directory(target / name):
                DISK.rename(target / f"{name}.tmp", target / name)
            remove_tree(path / copied_name)


def _delete_files(directory: Path, *names: str) -> None:
    """Delete those of the names that are regular files."""
    for name in names:
        if file_type(directory / name) == stat.S_IFREG:
            (directory / name).unlink()
            sync_directory(directory)


def _exchange_names(first: Path, second: Path) -> bool:
    """Exchange two names atomically, so that etcd always finds a fence. False if the file system cannot, like NFS."""
    renameat2 = getattr(ctypes.CDLL(None, use_errno=True), "renameat2", None)
    if renameat2 is None:
        return False
    if renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE):
        error_number = ctypes.get_errno()
        if error_number in _NO_EXCHANGE_ERRNOS:
            return False
        raise OSError(error_number, os.strerror(error_number), str(first))
    sync_directory(first.parent)
    return True
