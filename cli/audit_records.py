"""Looks up the time, user, host and cause of revisions, for `danube-raft history` and the web UI.

Events do not carry these fields, so they are read separately, for many revisions at a time. The node decides who may
see users and hosts. User names are untrusted text.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from .output import escape_controls
from .timestamps import format_time

if TYPE_CHECKING:
    from danube_raft.client.record import AuditRecord
    from danube_raft.client.sync.store import MetadataStore

AUDIT_HEADERS = ("TIME", "USER", "HOST", "CAUSE")
MAX_LOOKUP_EVENTS = 500
"""A reader collects up to this many events for one lookup."""


def read_audit_records(
    store: MetadataStore, revisions: Collection[int], is_stale: bool = False
) -> dict[int, AuditRecord]:
    """The records of those revisions that have one. With `is_stale`, a lagging node may omit the newest records."""
    # A record never changes, so only its absence can be outdated.
    records = store.audit(revisions, consistency="stale")
    if is_stale or records.keys() >= set(revisions):
        return records

    # The revisions may come from a watch on another node, and a node reports future revisions as unknown.
    has_applied_all = store.revision(consistency="session") >= max(revisions)
    return records | store.audit(revisions, consistency="session" if has_applied_all else "linearizable")


def audit_to_json(record: AuditRecord | None) -> dict[str, Any]:
    """The JSON fields of a record. A field is null if it is unknown or hidden."""
    return {name: None if record is None else getattr(record, name) for name in ("time_ms", "user", "host", "cause")}


def _format_name(name: str | None) -> str:
    if name is None:
        return "(hidden)"
    return escape_controls(name) or "-"


def format_audit_cells(record: AuditRecord | None) -> list[str]:
    """The cells below `AUDIT_HEADERS`."""
    if record is None:
        return ["(unknown)"] * len(AUDIT_HEADERS)
    return [format_time(record.time_ms), _format_name(record.user), _format_name(record.host), record.cause]
