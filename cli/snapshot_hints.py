"""Describes what a listing of backups omits, so that an operator never concludes that an existing backup is lost."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress

from danube_raft.backup.catalog import ENCRYPTED_SUFFIX, find_backups, is_backup_name
from danube_raft.backup.location import NAME_PREFIX, Location
from danube_raft.backup.s3 import S3Failed, S3Prefix, split_object_url
from danube_raft.config.values import is_url
from danube_raft.storage.snapshot_file import SUFFIX

from .output import escape_controls

MAX_NAMES = 10
_NAMING_RULE = (
    f"Only files named {NAME_PREFIX}CLUSTER_ID-TIME{SUFFIX}[{ENCRYPTED_SUFFIX}] directly in a location count as its "
    "backups; to read another file, pass its full path or URL to `danube-raft snapshot status`"
)


def describe_missing_backup(location: Location, cluster_id: int | None = None) -> str:
    """Say that `location` has no backup, of this cluster or of any, and name what exists instead."""
    address = location.address()
    if cluster_id is not None:
        backups = find_backups(location.list_files(), time.time())
        if backups:
            cluster_ids = _join_names({str(backup.cluster_id) for backup in backups})
            return f"found no backup of cluster {cluster_id} at {address}, only of these clusters: {cluster_ids}"

    names = location.list_names()
    if names:
        return f"found no backup at {address}, which contains: {_join_names(names)}. {_NAMING_RULE}"

    if is_url(address):
        # The credentials may not cover the parent prefixes.
        with suppress(S3Failed):
            parent_url, name = split_object_url(address)
            while name:
                names = S3Prefix(parent_url).list_names()
                if names:
                    break
                parent_url, name = split_object_url(parent_url.rstrip("/"))
            if name in names:
                return (
                    f"{parent_url.rstrip('/')}/{name} is an object, not a prefix: to read it, pass that URL to "
                    "`danube-raft snapshot status`, without a trailing slash"
                )
            if names:
                return f"found no backup at {address}, and no other object; {parent_url} contains: {_join_names(names)}"
    return f"found no backup at {address}, which is empty"


def describe_unlisted_snapshots(location: Location) -> str:
    """Name the files that look like snapshots but do not count as backups. Returns "" if there are none."""
    names = [name for name in location.list_names() if _is_snapshot_name(name) and not is_backup_name(name)]
    return f"{location.address()} also contains: {_join_names(names)}. {_NAMING_RULE}" if names else ""


def _is_snapshot_name(name: str) -> bool:
    return SUFFIX in name or name.endswith(ENCRYPTED_SUFFIX)


def _join_names(names: Iterable[str]) -> str:
    """Join up to `MAX_NAMES` names. Snapshots come first, then directories."""
    ranked_names = sorted(names, key=lambda name: (not _is_snapshot_name(name), not name.endswith("/"), name))
    text = escape_controls(", ".join(ranked_names[:MAX_NAMES]))
    return text if len(ranked_names) <= MAX_NAMES else f"{text} and {len(ranked_names) - MAX_NAMES} more"
