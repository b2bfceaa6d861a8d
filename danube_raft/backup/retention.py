"""Verifies the backups that retention would keep, and deletes the files that `catalog.py` selects as expired.

Retention has succeeded only if a listing no longer shows them, because a server may acknowledge a delete without
performing it. A file that cannot be deleted does not keep the other files from being deleted.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from danube_raft.backup.catalog import find_backups, find_expired_names, find_retention_candidates
from danube_raft.backup.integrity import Verdict, judge_file
from danube_raft.backup.location import Location, ProgressCallback
from danube_raft.errors import DanubeRaftError

MAX_FAILED_DELETES = 10
"""After this many failures, the cause is probably the location and not a file."""


def verify_kept_backups(
    location: Location, cluster_id: int, newest_name: str, keep_count: int, known_verdicts: Mapping[str, Verdict]
) -> tuple[dict[str, Verdict], list[str]]:
    """Verify backups, from `newest_name` backwards, until `keep_count` are intact. Raises DanubeRaftError.

    Returns the verdicts on the files as they are now, and a warning for each bad file that it had to read.
    """
    file_by_name = {file.name: file for file in location.list_files()}
    names = find_retention_candidates(file_by_name.values(), time.time(), cluster_id, newest_name)
    can_expire = len(names) > keep_count

    verdicts = {}
    warnings = []
    intact_count = 0
    for name in reversed(names):
        known_verdict = known_verdicts.get(name)
        if known_verdict is None and (not can_expire or intact_count >= keep_count):
            continue
        try:
            verdict = judge_file(location, file_by_name[name], known_verdict)
        except DanubeRaftError as error:
            warnings.append(f"cannot verify a backup, so it does not count towards backup_keep: {error.message}")
            if known_verdict:
                # The checksum remains, because nothing else shows that an encrypted file has changed.
                verdicts[name] = known_verdict._replace(is_intact=None)
            continue
        verdicts[name] = verdict
        if verdict.is_intact:
            intact_count += 1
        elif verdict != known_verdict:
            warnings.append(f"backup {location.address(name)} is corrupt, so retention deletes it first")
    return verdicts, warnings


def delete_expired_files(
    location: Location,
    cluster_id: int,
    newest_name: str,
    keep_count: int,
    is_intact_by_name: Mapping[str, bool | None],
    on_progress: ProgressCallback = lambda: None,
) -> None:
    """Apply retention to the backups up to `newest_name`, which is empty if there is none. Raises DanubeRaftError."""
    files = location.list_files()
    now = time.time()
    # The retention that follows a later backup may have deleted `newest_name`.
    if newest_name and not any(backup.name >= newest_name for backup in find_backups(files, now, cluster_id)):
        raise DanubeRaftError(f"the listing of {location.address()} lacks the new backup {newest_name}")

    expired_names = find_expired_names(files, now, cluster_id, newest_name, keep_count, is_intact_by_name)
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
