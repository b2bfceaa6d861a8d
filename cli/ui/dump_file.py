"""Exports a folder and imports a file, in the format of `danube-raft export` and `danube-raft import`.

- The plan is the same as on the command line. Each key is written under its name in the file, and none is deleted.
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
from danube_raft.offline import archive
from danube_raft.wire.byte_key import to_key

from ..copying.cluster import CONFLICT_REASON, RestoreScope
from ..copying.dump_format import Dump, format_dump, parse_dump
from ..copying.dump_import import plan_import
from ..copying.export_source import read_exported_keys
from ..copying.plan import RestorePlan
from ..output import shell_quote
from .bulk_write import MAX_LISTED_KEYS, apply_plan, key_groups_json, list_skipped_keys, needs_ttl
from .fields import key_json, value_json

MAX_FILE_BYTES = 64 << 20
"""The size limit of a file, before and after decompression. The largest value or revision fits, in base64."""
MAX_FILE_KEYS = 100_000
PREVIEW_CHARACTERS = 200
_LIMITS_TEXT = f"{MAX_FILE_BYTES >> 20} MiB and {MAX_FILE_KEYS:,} keys"
FILE_TOO_LARGE_MESSAGE = f"the file exceeds the web UI's limit of {_LIMITS_TEXT}: use `danube-raft import`"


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
    if len(dump.versions) > MAX_FILE_KEYS:
        raise InvalidArgument(FILE_TOO_LARGE_MESSAGE)
    return dump


def preview_import(store: MetadataStore, dump: Dump, ttl_ms: int, prefix: bytes) -> dict[str, Any]:
    """What importing `dump` would create, overwrite and skip. `prefix` is the folder that the user has open."""
    revision = store.revision(consistency="linearizable")
    plan, rejected_keys, possible_counters = plan_import(RestoreScope(store, b"", exact=False), dump, ttl_ms)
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
        "renewed": sum(1 for old, new in overwrites if old.value == new.value and old.has_own_ttl and new.ttl_ms),
        "outside_folder": sum(1 for change in plan.changes if not change.key.startswith(prefix)),
        "skipped": key_groups_json(_group_by_reason(rejected_keys) | list_skipped_keys(plan)),
        "needs_ttl": needs_ttl(plan),
        **_count_other_keys(plan, dump, possible_counters),
    }


def import_dump(store: MetadataStore, dump: Dump, ttl_ms: int, preview_revision: int) -> dict[str, Any]:
    """Write the keys of `dump`, except for those that were written after `preview_revision`."""
    scope = RestoreScope(store, b"", exact=False)
    plan, rejected_keys, possible_counters = plan_import(scope, dump, ttl_ms)
    for key, _, current in plan.changes:
        if current is not None and current.mod_revision > preview_revision:
            rejected_keys[key] = CONFLICT_REASON
    plan.changes = [change for change in plan.changes if change.key not in rejected_keys]
    return apply_plan(scope, plan, _group_by_reason(rejected_keys)) | _count_other_keys(plan, dump, possible_counters)


def _group_by_reason(reasons: Mapping[bytes, str]) -> dict[str, list[bytes]]:
    keys_by_reason = defaultdict(list)
    for key, reason in reasons.items():
        keys_by_reason[reason].append(key)
    return keys_by_reason


def _count_other_keys(plan: RestorePlan, dump: Dump, possible_counters: list[bytes]) -> dict[str, int]:
    return {
        "counters": len(plan.counters),
        "possible_counters": len(possible_counters),
        "unchanged": plan.unchanged_count,
        "missing": dump.missing_key_count,
    }
