"""Which files in a location are backups, which backup is the latest, and which files retention deletes.

    danube-raft-7942729223882547-20261225T191109Z.snap        cluster ID, start time in UTC
    danube-raft-7942729223882547-20261225T191109Z.snap.age    encrypted
    danube-raft-7942729223882547-node-1165865079724141.tmp    unfinished

A backup that is dated in the future was named by a wrong clock, so its age is unknown. It ranks below all other
backups: it is not the latest, and retention deletes it first. It is not deleted outright, because the wrong clock may
be the reader's own. Whatever the clocks say, retention keeps the new backup and never leaves fewer than `keep_count`.

Retention goes by names alone. A backup that the node cannot read, or that has changed, counts like any other.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from danube_raft.backup.location import NAME_PREFIX, StoredFile
from danube_raft.storage.snapshot_file import SUFFIX, TEMP_SUFFIX

ENCRYPTED_SUFFIX = ".age"
CLOCK_TOLERANCE_S = 60
"""A backup counts as dated in the future if it is further ahead than this."""
ABANDONED_FILE_AGE_S = 86_400
"""An unfinished file that has not been modified for this long was left by a writer that crashed and never returned."""
_TIME_FORMAT = "%Y%m%dT%H%M%SZ"
_BACKUP_NAME_PATTERN = re.compile(rf"{NAME_PREFIX}([1-9]\d*)-(\d{{8}}T\d{{6}}Z)\.snap(\.age)?", re.ASCII)


class BackupFile(NamedTuple):
    """A backup in a location. `started_at` is the Unix time in its name."""

    name: str
    cluster_id: int
    started_at: float
    size_bytes: int
    is_future_dated: bool

    @property
    def is_encrypted(self) -> bool:
        return self.name.endswith(ENCRYPTED_SUFFIX)


def backup_name(cluster_id: int, started_at: float, is_encrypted: bool = False) -> str:
    """Return the file name of a backup that started at the Unix time `started_at`."""
    name = f"{NAME_PREFIX}{cluster_id}-{time.strftime(_TIME_FORMAT, time.gmtime(started_at))}{SUFFIX}"
    return name + ENCRYPTED_SUFFIX if is_encrypted else name


def is_backup_name(name: str) -> bool:
    """Whether listings and retention treat a file with this name as a backup."""
    return _BACKUP_NAME_PATTERN.fullmatch(name) is not None


def unfinished_name(cluster_id: int, writer_id: int) -> str:
    """Return the name of a backup until it is verified. A node passes its ID, so it overwrites its own leftover."""
    return f"{NAME_PREFIX}{cluster_id}-node-{writer_id}{TEMP_SUFFIX}"


def find_backups(files: Iterable[StoredFile], now: float, cluster_id: int | None = None) -> list[BackupFile]:
    """Return the backups of one cluster or of all clusters, ranked so that the latest comes last."""
    backups = []
    for file in files:
        match = _BACKUP_NAME_PATTERN.fullmatch(file.name)
        if match and cluster_id in (None, int(match[1])):
            with suppress(ValueError):
                started_at = datetime.strptime(match[2], _TIME_FORMAT).replace(tzinfo=UTC).timestamp()
                is_future_dated = started_at > now + CLOCK_TOLERANCE_S
                backups.append(BackupFile(file.name, int(match[1]), started_at, file.size_bytes, is_future_dated))
    return sorted(backups, key=lambda backup: (not backup.is_future_dated, backup.started_at, backup.name))


def find_expired_names(
    files: Sequence[StoredFile], now: float, cluster_id: int, new_name: str, keep_count: int
) -> list[str]:
    """Return the files of this cluster that retention deletes, if `new_name` is the newest backup.

    Only backups that rank below `new_name` expire. Concurrent writers could otherwise delete each other's new backups.
    """
    names = [backup.name for backup in find_backups(files, now, cluster_id)]
    older_names = names[: names.index(new_name)] if new_name in names else []
    surplus_count = max(0, len(older_names) + 1 - keep_count)

    unfinished_pattern = re.compile(rf"{NAME_PREFIX}{cluster_id}-node-\d+{re.escape(TEMP_SUFFIX)}")
    abandoned_names = [
        file.name
        for file in files
        if unfinished_pattern.fullmatch(file.name) and file.modified_at < now - ABANDONED_FILE_AGE_S
    ]
    return older_names[:surplus_count] + abandoned_names
