"""Earlier versions of a key, and deleted keys, as far as the store's history retains them.

A list of versions has only previews. Each entry names a revision, `at`, at which the whole value can be read (0:
the current one).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from danube_raft.client.record import DELETE, PUT, Record
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import Compacted, InvalidArgument

from ..audit_records import audit_to_json, read_audit_records
from ..copying.cluster import RestoreScope, RestoreTally, record_to_key_version, write_plan
from ..copying.plan import build_plan
from ..key_history import compaction_revision, retained_changes
from .bulk_write import list_skipped_keys, needs_ttl
from .fields import key_json, record_json
from .search import key_contains_text

MAX_VERSIONS = 200
"""The most changes that are listed for one key."""
MAX_DELETED_KEYS = 500
"""The most deleted keys that are listed."""
PREVIEW_CHARACTERS = 80


def _version_json(kind: str, record: Record, revision: int) -> dict[str, Any]:
    return {"kind": kind, "at": revision, **record_json(record, PREVIEW_CHARACTERS)}


def describe_history_start(store: MetadataStore, compacted_revision: int) -> dict[str, int] | None:
    """The revision after which the changes are retained, and its time or 0. None if nothing was compacted."""
    if not compacted_revision:
        return None
    record = read_audit_records(store, [compacted_revision], is_stale=True).get(compacted_revision)
    return {"revision": compacted_revision, "time_ms": record.time_ms if record else 0}


def list_versions(store: MetadataStore, key: str | bytes) -> dict[str, Any]:
    """The newest versions and deletes of a key, newest first. `is_cut` means that older ones are retained."""
    # This read precedes the scan, so a write in between appears among the changes.
    current_record = store.get(key)
    newest_versions: deque[dict[str, Any]] = deque(maxlen=MAX_VERSIONS)
    change_count = 0
    for event in retained_changes(store, key):
        newest_versions.appendleft(_version_json(event.kind, event.record, event.revision))
        change_count += 1
    versions = list(newest_versions)

    # The write of the oldest value may be compacted, while the value is still readable just before the change that
    # replaced it.
    revision = versions[-1]["at"] - 1 if versions else 0
    oldest_record = None if versions else current_record
    if revision:
        with suppress(Compacted):
            oldest_record = store.get(key, revision=revision)
    if oldest_record is not None:
        versions.append(_version_json(PUT, oldest_record, revision))

    records = read_audit_records(store, [version["mod_revision"] for version in versions])
    return {
        "versions": [version | audit_to_json(records.get(version["mod_revision"])) for version in versions],
        "is_cut": change_count > MAX_VERSIONS,
        "history_start": describe_history_start(store, compaction_revision(store)),
    }


def version_at(store: MetadataStore, key: str | bytes, revision: int) -> Record:
    """The record at a revision (0: the current one).

    Raises InvalidArgument if the key did not exist then, and Compacted.
    """
    record = store.get(key, revision=revision or None)
    if record is None:
        raise InvalidArgument(f"the key does not exist at revision {revision or store.revision()}")
    return record


def restore_version(
    store: MetadataStore, key: str | bytes, at: int, revision: int, ttl_ms: int
) -> dict[str, Any] | None:
    """Copy the version at revision `at`, as `danube-raft restore --exact` would. Raises the reason if it is left out.

    Returns None unless the key's mod_revision is still `revision` (0: absent). `ttl_ms` is 0 until the user is asked.
    """
    scope = RestoreScope(store, key, exact=True)
    version = record_to_key_version(version_at(store, key, at))
    versions = [version._replace(ttl_ms=ttl_ms) if version.lease else version]
    current_versions = list(scope.current_versions())
    current_revision = current_versions[0].mod_revision if current_versions else 0
    if current_revision != revision:
        return None

    plan = build_plan(versions, current_versions, scope.read_lease_rule(versions), scope.max_request_bytes)
    tally = RestoreTally()
    write_plan(scope, plan, tally, lambda _: None)

    if needs_ttl(plan):
        return {"needs_ttl": True}
    if reasons := [*list_skipped_keys(plan), *tally.rejected_keys.values()]:
        raise InvalidArgument(f"cannot restore this version: {reasons[0]}")
    return None if tally.conflicting_keys else {}


def deleted_keys(store: MetadataStore, prefixes: Iterable[str | bytes], search_text: str) -> dict[str, Any]:
    """The latest deleted keys below the prefixes that contain `search_text` and are still absent, and their total."""
    delete_revisions: dict[str | bytes, int] = {}
    for prefix in prefixes:
        for event in retained_changes(store, prefix, prefix=True, keys_only=True):
            if event.kind != DELETE:
                delete_revisions.pop(event.key, None)
            elif key_contains_text(event.key, search_text):
                delete_revisions[event.key] = event.revision
    newest_deletes = sorted(delete_revisions.items(), key=lambda item: -item[1])[:MAX_DELETED_KEYS]
    return {
        "entries": [{**key_json(key), "revision": revision} for key, revision in newest_deletes],
        "total": len(delete_revisions),
        "history_start": describe_history_start(store, compaction_revision(store)),
    }
