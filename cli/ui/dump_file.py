"""Exports a folder and imports a file, in the format of `danube-raft export` and `danube-raft import`.

- `Dump` selects the keys, as for the command line. Each is written under its name in the file, and none is deleted.
- The writes are those of a restore, so they leave other leases' keys, locks, counters and users alone. A key with a
  TTL in the file gets a new lease.
- The preview returns a revision, which the browser sends back with the file. A key that was written after that revision
  is left alone, so an import overwrites only values that the preview has compared.
- Export and import have the same limits, because both hold the file in memory. Every export can be imported.
"""

from __future__ import annotations

import io
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import InvalidArgument
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.offline import archive
from danube_raft.wire import permissions
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import key_bytes, to_key

from ..migrate.dump_format import Dump, format_dump, parse_dump
from ..migrate.export_source import read_exported_keys
from ..output import shell_quote
from ..restore.cluster import RestoreScope
from ..restore.plan import KeyVersion, LeaseRule, RestorePlan, SkipReason, build_plan
from .bulk_write import CONFLICT_REASON, MAX_LISTED_KEYS, apply_plan, key_groups_json
from .fields import key_json, value_json

MAX_FILE_BYTES = 64 << 20
"""The size limit of a file, before and after decompression. The largest value or revision fits, in base64."""
MAX_FILE_KEYS = 100_000
PREVIEW_CHARACTERS = 200
_LIMITS_TEXT = f"{MAX_FILE_BYTES >> 20} MiB and {MAX_FILE_KEYS:,} keys"
FILE_TOO_LARGE_MESSAGE = f"the file exceeds the web UI's limit of {_LIMITS_TEXT}: use `danube-raft import`"
_IMPORT_SKIP_REASONS: Mapping[SkipReason, str] = {
    SkipReason.OTHER_LEASE: "the existing key has a lease or a TTL, which an import would remove",
    SkipReason.LOCK: "the existing key belongs to a lock or an election",
    SkipReason.COUNTER: "the existing key is a counter",
    SkipReason.COUNTER_CONFLICT: "the existing key is a counter",
    SkipReason.USER: "the existing key is a user",
}


def export_folder(store: MetadataStore, prefix: bytes) -> dict[str, Any]:
    """The output of `danube-raft export` for `prefix`, and its number of keys."""
    chunks: list[str] = []
    file_bytes = len("\n")
    for chunk in format_dump(read_exported_keys(store, to_key(prefix)), store.status()["cluster_id"]):
        file_bytes += len(chunk)
        if file_bytes > MAX_FILE_BYTES or len(chunks) > MAX_FILE_KEYS:
            raise InvalidArgument(
                f"the export exceeds the web UI's limit of {_LIMITS_TEXT}: run "
                f"`danube-raft export {shell_quote(to_key(prefix))}`"
            )
        chunks.append(chunk)
    # Each key is one chunk, and the last chunk closes the document.
    return {"text": "".join(chunks) + "\n", "count": len(chunks) - 1}


def parse_file(content: bytes, name: str) -> Dump:
    """Parse a dump, which may be in a gzip or zip file. Raises InvalidArgument or Corrupt."""
    file = io.BytesIO()
    for chunk in archive.extract(io.BytesIO(content), name, archive.DUMP_CONTENT) or (content,):
        if file.tell() + len(chunk) > MAX_FILE_BYTES:
            raise InvalidArgument(FILE_TOO_LARGE_MESSAGE)
        file.write(chunk)
    dump = parse_dump(file.getvalue(), name, empty_values=False)
    if len(dump.entries) > MAX_FILE_KEYS:
        raise InvalidArgument(FILE_TOO_LARGE_MESSAGE)
    return dump


def preview_import(
    store: MetadataStore, user_permissions: EffectivePermissions, dump: Dump, prefix: bytes
) -> dict[str, Any]:
    """What importing `dump` would create, overwrite and skip. `prefix` is the folder that the user has open."""
    revision = store.revision(consistency="linearizable")
    plan, skipped_keys = _plan_import(RestoreScope(store, b"", exact=False), user_permissions, dump)
    new_keys = [change.key for change in plan.changes if change.current is None]
    overwrites = [(current, target) for _, target, current in plan.changes if current and target]
    return {
        "revision": revision,
        "created": {"count": len(new_keys), "keys": list(map(key_json, new_keys[:MAX_LISTED_KEYS]))},
        "overwritten": {
            "count": len(overwrites),
            "keys": [
                {
                    **key_json(current.key),
                    "current": value_json(current.value, PREVIEW_CHARACTERS),
                    "new": value_json(target.value, PREVIEW_CHARACTERS),
                }
                for current, target in overwrites[:MAX_LISTED_KEYS]
            ],
        },
        "unchanged": plan.unchanged_count,
        "outside_folder": sum(1 for change in plan.changes if not change.key.startswith(prefix)),
        "skipped": key_groups_json(skipped_keys),
        **_omitted_counts(dump),
    }


def import_dump(
    store: MetadataStore, user_permissions: EffectivePermissions, dump: Dump, preview_revision: int
) -> dict[str, Any]:
    """Write the keys of `dump`, except for those that were written after `preview_revision`."""
    scope = RestoreScope(store, b"", exact=False)
    plan, skipped_keys = _plan_import(scope, user_permissions, dump)
    previewed_plan = RestorePlan()
    conflicting_keys = []
    for change in plan.changes:
        if change.current is not None and change.current.mod_revision > preview_revision:
            conflicting_keys.append(change.key)
        else:
            previewed_plan.changes.append(change)

    result = apply_plan(scope, previewed_plan, {CONFLICT_REASON: conflicting_keys, **skipped_keys})
    return {**result, "unchanged": plan.unchanged_count, **_omitted_counts(dump)}


def _plan_import(
    scope: RestoreScope, user_permissions: EffectivePermissions, dump: Dump
) -> tuple[RestorePlan, dict[str, list[bytes]]]:
    """The writes of an import, and the keys that it skips, by reason."""
    dump.reject_oversized_entries(scope.max_request_bytes)
    skipped_keys: dict[str, list[bytes]] = defaultdict(list)
    skipped_keys |= {
        "the key is a counter, which only `danube-raft import` advances": [
            (COUNTERS_PREFIX + name).encode() for name in dump.counters
        ],
        "the file lacks its TTL, so only `danube-raft import --lease-ttl` imports it": dump.pop_entries_without_ttl(),
    }
    for key, reason in dump.rejected_keys.items():
        skipped_keys[reason].append(key_bytes(key))

    versions = []
    for entry in dump.entries.values():
        if user_permissions.find_missing(permissions.write_key(to_key(entry.key), reveals_value=True)) is not None:
            skipped_keys["you lack the permission to read and write the key"].append(entry.key)
        else:
            value = entry.value or b""
            versions.append(KeyVersion(entry.key, value, entry.lease, entry.mod_revision, ttl_ms=entry.ttl_ms or 0))
    versions.sort()

    current_versions = scope.current_versions_of([version.key for version in versions])
    plan = build_plan(versions, current_versions, LeaseRule((), is_same_cluster=False), scope.max_request_bytes)
    for skip_reason, keys in plan.skipped.items():
        skipped_keys[_IMPORT_SKIP_REASONS.get(skip_reason, skip_reason.value)] += keys
    return plan, skipped_keys


def _omitted_counts(dump: Dump) -> dict[str, int]:
    """The numbers of keys that the parser has counted but not named."""
    return {"users": len(dump.users), "locks": dump.lock_key_count, "missing": dump.missing_key_count}
