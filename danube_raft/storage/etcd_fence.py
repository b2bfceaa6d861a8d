"""The fence: two entries of etcd's directory `member`, each of which makes etcd exit instead of starting there.

    wal/ffffffffffffffff-0000000000000000.wal/   a directory. etcd takes it for its newest WAL segment, and fails on it
    snap/.touch/                                 a directory with a README. etcd writes a file of that name to test
                                                 `snap/`, before it would create an empty database there
    snap/db.etcd                                 etcd's database, unchanged. Its other files keep their names

The first entry is the fence of a conversion: one atomic step creates or removes it, and etcd's files stay readable. The
second precedes the first write to the store. From then on nothing is named `snap/db`, because `cp -a`, `rsync` and
`tar` would copy a file of any type, and the copy would pass for a backup.

Up to release 0.12.0, the second entry was a text file `snap/db`. It still counts, until a start makes it the README.

While either entry exists, etcd has not run, and a start restores the other. If both are gone, etcd may have accepted
writes since, so the store is not served again.

With `--wal-dir`, etcd ignores `member/wal`, so that directory (`wal_dir`) gets the first entry too. It is created
before the entry in `member/wal` and removed after it, so `member` alone still shows that etcd cannot start.

Every function is durable on return, and raises OSError.
"""

from __future__ import annotations

import stat
from contextlib import suppress
from pathlib import Path

from danube_raft.errors import ConfigInvalid
from danube_raft.storage.files import DISK, exists, file_type, is_directory, move_aside, sync_directory

DATABASE = "snap/db"
KEPT_DATABASE = "snap/db.etcd"
FENCE_SEGMENT = "ffffffffffffffff-0000000000000000.wal"
WAL_FENCE = f"wal/{FENCE_SEGMENT}"
SNAP_FENCE = "snap/.touch"
README = f"{SNAP_FENCE}/README"
TEXT_START = b"danube-raft runs here"
"""The start of the README, and of the text file `snap/db`."""

_TEXT = """\
danube-raft runs here in the place of etcd.
This directory keeps etcd from starting, because etcd would serve outdated data or none.
{conversion}\
To back up the data, run `etcdctl snapshot save`.
To return to etcd, follow docs/from-etcd/move.md in the documentation of danube-raft.
"""


def format_text(revision: int | None = None) -> bytes:
    """The text of the README. `revision` is the converted revision, 0 if unknown, and None without a conversion."""
    if revision is None:
        conversion = ""
    elif revision:
        conversion = f"The data of etcd was converted at revision {revision}.\n"
    else:
        conversion = "This node joined after the conversion, whose revision it does not know.\n"
    return _TEXT.format(conversion=conversion).encode()


def has_fence(member_dir: Path) -> bool:
    """Whether etcd would exit."""
    return is_directory(member_dir / WAL_FENCE) or is_directory(member_dir / SNAP_FENCE) or _has_text(member_dir)


def has_etcd_data(member_dir: Path) -> bool:
    """Whether etcd has files in the directory and can run on them."""
    directories = (member_dir / "snap", member_dir / "wal")
    return not has_fence(member_dir) and any(is_directory(path) and DISK.list_names(path) for path in directories)


def has_wal_segments(wal_dir: Path) -> bool:
    """Whether etcd has written a WAL to the directory."""
    names = DISK.list_names(wal_dir) if is_directory(wal_dir) else ()
    return any(name.endswith(".wal") and name != FENCE_SEGMENT for name in names)


def fence_wal(member_dir: Path, wal_dir: Path | None = None) -> None:
    """Keep etcd from starting, and leave its files readable. Idempotent."""
    if not has_fence(member_dir):
        # The way back to etcd restores this file, so it must not hold the database of an earlier conversion.
        move_aside(member_dir / KEPT_DATABASE)
    if wal_dir:
        DISK.make_directory(wal_dir)
        DISK.make_directory(wal_dir / FENCE_SEGMENT)
    for path in (member_dir, member_dir / "wal", member_dir / WAL_FENCE):
        DISK.make_directory(path)


def unfence_wal(member_dir: Path, wal_dir: Path | None = None) -> None:
    """Undo `fence_wal`. Idempotent."""
    default_dir = member_dir / "wal"
    for directory in filter(None, (default_dir, wal_dir)):
        if is_directory(directory / FENCE_SEGMENT):
            (directory / FENCE_SEGMENT).rmdir()
            sync_directory(directory)
    if wal_dir:
        # This fails unless the directory has held only the fence.
        with suppress(OSError):
            default_dir.rmdir()


def keep_database(member_dir: Path) -> None:
    """Free the name of etcd's database, after `fence_wal`. Idempotent."""
    if _has_database(member_dir) and not exists(member_dir / KEPT_DATABASE):
        DISK.rename(member_dir / DATABASE, member_dir / KEPT_DATABASE)


def complete_fence(member_dir: Path, text: bytes, wal_dir: Path | None = None) -> None:
    """Create the entries that are missing. Raises ConfigInvalid instead of overwriting a database."""
    check_has_no_database(member_dir)
    fence_wal(member_dir, wal_dir)
    if file_type(member_dir / SNAP_FENCE) == stat.S_IFREG:
        # etcd was killed during its test.
        DISK.unlink(member_dir / SNAP_FENCE)
    for path in (member_dir / "snap", member_dir / SNAP_FENCE):
        DISK.make_directory(path)

    has_text = _has_text(member_dir)
    if not exists(member_dir / README):
        DISK.write_atomically(member_dir / README, (0, (member_dir / DATABASE).read_bytes() if has_text else text))
    if has_text:
        DISK.unlink(member_dir / DATABASE)
        sync_directory(member_dir / "snap")


def check_has_no_database(member_dir: Path) -> None:
    """Raise ConfigInvalid if etcd or an operator has put a database behind the fence."""
    if _has_database(member_dir):
        raise ConfigInvalid(
            f"{member_dir / DATABASE} was created after the swap, but the node does not read that file. To serve the "
            "node's data, move the file away. To restore a snapshot or to return to etcd, follow docs/from-etcd/move.md"
        )


def _has_database(member_dir: Path) -> bool:
    return exists(member_dir / DATABASE) and not _has_text(member_dir)


def _has_text(member_dir: Path) -> bool:
    if file_type(member_dir / DATABASE) != stat.S_IFREG:
        return False
    with (member_dir / DATABASE).open("rb") as file:
        return file.read(len(TEXT_START)) == TEXT_START
