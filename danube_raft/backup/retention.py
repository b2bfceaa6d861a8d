"""Deletes the files that `catalog.py` selects as expired.

Retention has succeeded only if a listing no longer shows them, because a server may acknowledge a delete without
performing it. A file that cannot be deleted does not keep the other files from being deleted.
"""

from __future__ import annotations

import time

from danube_raft.backup.catalog import find_backups, find_expired_names
from danube_raft.backup.location import Location, ProgressCallback
from danube_raft.errors import DanubeRaftError

MAX_FAILED_DELETES = 10
"""After this many failures, the cause is probably the location and not a file."""


def delete_expired_files(
    location: Location, cluster_id: int, new_name: str, keep_count: int, on_progress: ProgressCallback = lambda: None
) -> None:
    """Apply retention to the backups up to `new_name`. Raises DanubeRaftError."""
    files = location.list_files()
    now = time.time()
    # The retention that follows a later backup may have deleted `new_name`.
    if not any(backup.name >= new_name for backup in find_backups(files, now, cluster_id)):
        raise DanubeRaftError(f"the listing of {location.address()} lacks the new backup {new_name}")

    expired_names = find_expired_names(files, now, cluster_id, new_name, keep_count)
    error_by_name: dict[str, DanubeRaftError] = {}
    for name in expired_names:
        try:
            location.delete(name)
        except DanubeRaftError as error:
            error_by_name[name] = error
            if len(error_by_name) == MAX_FAILED_DELETES:
                break
        on_progress()
    if not expired_names:
        return

    remaining_names = {file.name for file in location.list_files()} & set(expired_names)
    if remaining_names:
        # Prefer a file whose deletion has failed, because its error names the cause.
        name = min((remaining_names & error_by_name.keys()) or remaining_names)
        raise error_by_name.get(name) or DanubeRaftError(f"{location.address(name)} still exists after its deletion")
