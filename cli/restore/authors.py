"""Sums up whose changes a restore would undo, because its preview lists only the first keys.

Every write after the restored revision counts, so a key that two users changed counts for both. The writes come from
the key history, and their authors from the audit records. If the history lacks a key's writes, its last write counts.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from danube_raft.errors import Compacted
from danube_raft.wire.byte_key import key_bytes

from ..audit_records import read_audit_records
from ..key_history import retained_changes

if TYPE_CHECKING:
    from danube_raft.client.record import AuditRecord

    from ..copying.cluster import RestoreScope
    from ..copying.plan import RestorePlan


class Author(NamedTuple):
    """The changes of one user on one host, or of the expiry of leases."""

    last_record: AuditRecord | None
    """The audit record of the latest change, or None for the changes that have none."""
    key_count: int
    first_key: bytes


def summarize_authors(scope: RestoreScope, plan: RestorePlan, restored_revision: int | None) -> list[Author]:
    """The authors, latest first. `restored_revision` is None if the source is another cluster."""
    keys_by_revision = _find_undone_writes(scope, plan, restored_revision)
    records = read_audit_records(scope.store, keys_by_revision.keys()) if keys_by_revision else {}

    keys_by_author: dict[object, set[bytes]] = defaultdict(set)
    last_records: dict[object, AuditRecord | None] = {}
    for revision in sorted(keys_by_revision, reverse=True):
        record = records.get(revision)
        author = record and (record.user, record.host, record.cause)
        keys_by_author[author] |= keys_by_revision[revision]
        last_records.setdefault(author, record)

    if unexplained_keys := {change.key for change in plan.changes}.difference(*keys_by_author.values()):
        keys_by_author[None] |= unexplained_keys
    return [Author(last_records.get(author), len(keys), min(keys)) for author, keys in keys_by_author.items()]


def _find_undone_writes(scope: RestoreScope, plan: RestorePlan, restored_revision: int | None) -> dict[int, set[bytes]]:
    keys_by_revision: dict[int, set[bytes]] = defaultdict(set)
    for key, _, current in plan.changes:
        if current is not None:
            keys_by_revision[current.mod_revision].add(key)
    if restored_revision is None or not plan.changes:
        return keys_by_revision

    changed_keys = {change.key for change in plan.changes}
    events = retained_changes(
        scope.store, scope.prefix, prefix=not scope.exact, from_revision=restored_revision + 1, keys_only=True
    )
    with suppress(Compacted):
        for event in events:
            if (key := key_bytes(event.key)) in changed_keys:
                keys_by_revision[event.revision].add(key)
    return keys_by_revision
