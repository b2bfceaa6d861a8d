"""Chooses the time in the name of a stale snapshot that joins a series of backups.

Every release ranks and expires backups by that time. The snapshot of a lagging node must therefore be dated before the
latest backup, or it would hide that backup from a recovery, and postpone the next scheduled backup.

Log indexes decide if the latest backup is readable. Otherwise the snapshot is dated by its last log entry, because a
backup that started later contains that entry.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

import typer

from danube_raft.backup.catalog import BackupFile, find_backups
from danube_raft.backup.location import Location
from danube_raft.errors import DanubeRaftError
from danube_raft.kv.restorer import read_wall_ms
from danube_raft.storage.snapshot_file import SnapshotMeta, read, verify

from ..output import warn
from ..snapshot_source import staged_input


def date_stale_snapshot(location: Location, path: Path, meta: SnapshotMeta, started_at: float) -> float:
    """Return the Unix time for the name of the snapshot at `path`.

    Raises typer.BadParameter if the snapshot cannot be compared, and the errors of the location.
    """
    backups = find_backups(location.list_files(), time.time(), meta.cluster_id)
    if not backups:
        return started_at
    latest = backups[-1]
    latest_index = _read_index(location, latest)
    if latest_index is None:
        date: float = read_wall_ms(read(path)) // 1_000
    elif latest_index > meta.index:
        date = latest.started_at
    else:
        return started_at
    if not date:
        raise typer.BadParameter(
            f"nothing was saved, because this stale snapshot may have fewer writes than {latest.name}, which it would "
            "hide from a recovery. Save it under a name of its own, such as survivor.snap"
        )

    date = int(min(date, started_at))
    used_dates = {backup.started_at for backup in backups}
    while date in used_dates:
        date -= 1
    if date < latest.started_at and not latest.is_future_dated:
        warn(f"this snapshot does not become the latest backup, because {latest.name} is more recent")
    return date


def _read_index(location: Location, backup: BackupFile) -> int | None:
    if not backup.is_encrypted:
        with (
            suppress(DanubeRaftError, OSError, typer.BadParameter),
            staged_input(location.address(backup.name)) as path,
        ):
            return verify(path).index
    return None
