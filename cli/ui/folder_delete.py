"""Deletes a folder after a preview, and undoes the delete.

- The preview counts the keys at one revision. The delete is one transaction, which fails if the folder has a key that
  was created after that revision. It therefore deletes only keys that the user has confirmed.
- An undo restores the keys that the delete's revision removed, as they were one revision earlier. It follows the rules
  of `danube-raft restore`, and leaves every key alone that was written or deleted since.
- A key's own TTL ends with the delete, and has no history. The delete therefore notes the remaining TTLs, which an undo
  gives back. The preview notes them too, in case the delete's response is lost. For any other TTL, the user is asked.
- The server keeps no state between the steps. The browser sends the revision and the TTLs back.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from itertools import accumulate, chain
from typing import Any

from danube_raft.client.record import DELETE, Record
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.transaction import Prefix, when
from danube_raft.errors import Compacted, InvalidArgument, Uncertain
from danube_raft.kv.limits import QUOTA_BYTES_PER_VERSION
from danube_raft.node.condition import FULL_DISK, FULL_STORE, LOW_MEMORY, LOW_SPACE, Condition
from danube_raft.wire.arguments import COUNTERS_PREFIX, LEGACY_USERS_PREFIX, RESERVED_PREFIXES
from danube_raft.wire.byte_key import key_bytes, to_key
from danube_raft.wire.limits import MAX_READ_RECORDS

from ..copying.cluster import CONFLICT_REASON, RestoreScope, record_to_key_version
from ..copying.export_source import RemainingTtls
from ..copying.key_kinds import find_private_leases
from ..copying.plan import KeyRestore, KeyVersion, RestorePlan, build_plan
from ..copying.undo import UndoObstacle, find_undo_obstacles
from ..key_history import retained_changes
from ..output import shell_quote
from .bulk_write import MAX_LISTED_KEYS, apply_plan, key_groups_json
from .fields import key_json

MAX_DELETED_KEYS = MAX_READ_RECORDS
"""The condition of the delete visits every key, and a transaction may visit no more."""
_RESERVABLE_PREFIXES = tuple(map(str.encode, (*RESERVED_PREFIXES, COUNTERS_PREFIX, LEGACY_USERS_PREFIX)))
_TTL_PATTERN = re.compile(r"([0-9]{1,20}):([0-9]{1,18})")


def preview_delete(store: MetadataStore, prefix: bytes) -> dict[str, Any]:
    """The number of keys with `prefix` at the current revision, and what an undo could not restore."""
    _check_prefix(prefix)
    scope = RestoreScope(store, prefix, exact=False)
    revision = store.revision(consistency="linearizable")
    key_count = store.count(scope.prefix, revision=revision)
    if key_count > MAX_DELETED_KEYS:
        raise InvalidArgument(
            f"the folder has {key_count:,} keys, and the web UI deletes at most {MAX_DELETED_KEYS:,} at once. Delete "
            f"its subfolders, or run `danube-raft delete --prefix --in-steps {shell_quote(scope.prefix)}`"
        )

    records = _list_keys(store, prefix, revision)
    plan = RestorePlan([KeyRestore(version.key, None, version) for version in map(record_to_key_version, records)])
    caveats = {
        "attached to a lease or a TTL. Deleting the key of a lock or an election releases it, and Undo does not "
        "restore it. Other keys return with their lease or remaining TTL, or else Undo asks for a TTL": [
            change.key for change in plan.changes if change.current and change.current.lease
        ],
        "in a folder of counters or users. Counters and users are not deleted": [
            change.key for change in plan.changes if change.key.startswith(_RESERVABLE_PREFIXES)
        ],
    }

    undo_obstacles = find_undo_obstacles(plan, scope.history_limits(is_one_revision=True), scope.max_request_bytes)
    return {
        "revision": revision,
        "count": key_count,
        "keys": [key_json(change.key) for change in plan.changes[:MAX_LISTED_KEYS]],
        "ttls": _format_ttls(_read_ttls(store, records)),
        "caveats": key_groups_json(caveats),
        "exceeds_history": UndoObstacle.HISTORY in undo_obstacles,
        "exceeds_quota": _would_undo_exceed_quota(scope, revision),
        "is_out_of_space": _is_out_of_space(scope),
    }


def _list_keys(store: MetadataStore, prefix: bytes, revision: int | None = None) -> list[Record]:
    pages = store.pages(to_key(prefix), revision=revision, keys_only=True, consistency="linearizable")
    return list(chain.from_iterable(pages))


def _read_ttls(store: MetadataStore, records: list[Record]) -> dict[int, int]:
    """The remaining milliseconds of the keys' own TTLs, by lease; 0 if the user may not read a TTL."""
    ttls = RemainingTtls(store, is_past=True)
    private_leases = find_private_leases(store, records)
    return {record.lease: ttls.read(record) or 0 for record in records if record.lease in private_leases}


def _format_ttls(ttl_ms_by_lease: Mapping[int, int]) -> str:
    return " ".join(f"{lease}:{ttl_ms}" for lease, ttl_ms in ttl_ms_by_lease.items())


def _parse_ttls(text: str) -> dict[int, int]:
    matches = [_TTL_PATTERN.fullmatch(word) for word in text.split()]
    if not all(matches):
        raise InvalidArgument("the field `ttls` must be as the preview or the delete returned it")
    return {int(match[1]): int(match[2]) for match in matches if match}


def _is_out_of_space(scope: RestoreScope) -> bool:
    condition = Condition.from_status(scope.status)
    return condition.has(FULL_STORE, LOW_SPACE, LOW_MEMORY, FULL_DISK) or bool(scope.status.get("alarms"))


def _would_undo_exceed_quota(scope: RestoreScope, revision: int) -> bool:
    """Whether the tombstones and a second copy of the folder exceed the free space. Reads at most that many bytes."""
    state_bytes = scope.status.get("state_bytes", 0)
    free_bytes = scope.status.get("quota_bytes", 0) - state_bytes
    # Neither the tombstones nor the copy are larger than the store.
    if free_bytes >= 2 * state_bytes:
        return False
    sizes = (
        2 * (QUOTA_BYTES_PER_VERSION + len(version.key)) + len(version.value) for version in scope.versions_at(revision)
    )
    return any(total_bytes > free_bytes for total_bytes in accumulate(sizes))


def delete_folder(store: MetadataStore, prefix: bytes, preview_revision: int) -> dict[str, Any]:
    """Delete the keys with `prefix`, unless one of them was created after `preview_revision`."""
    _check_prefix(prefix)
    ttl_ms_by_lease = _read_ttls(store, _list_keys(store, prefix))
    folder = Prefix(to_key(prefix))
    delete_step = folder.delete()
    try:
        outcome = store.txn(when(folder.create_revision < preview_revision + 1).then(delete_step))
    except Uncertain as error:
        raise Uncertain(
            f"the folder may have been deleted: {error.message}. To restore its keys, run "
            f"`{_restore_command(prefix, preview_revision)}`, with `--lease-ttl TIME` for keys with a TTL"
        ) from None

    if not outcome:
        return {"has_new_keys": True}
    if not outcome[delete_step]:
        # The current revision is another client's write, which an undo must not revert.
        return {"deleted": 0}
    return _describe_delete(prefix, outcome[delete_step], outcome.revision, ttl_ms_by_lease)


def find_delete(store: MetadataStore, prefix: bytes, preview_revision: int, ttls: str) -> dict[str, Any]:
    """The lost result of `delete_folder`, from the history. `ttls` is from the preview.

    The delete is the revision that removed the last of the previewed keys, unless that was the end of a lease.
    """
    _check_prefix(prefix)
    remaining_keys = {key_bytes(record.key) for record in _list_keys(store, prefix, preview_revision)}
    deleted_counts: Counter[int] = Counter()
    for event in retained_changes(
        store, to_key(prefix), prefix=True, from_revision=preview_revision + 1, keys_only=True, include_puts=False
    ):
        if key_bytes(event.key) in remaining_keys:
            remaining_keys.remove(key_bytes(event.key))
            deleted_counts[event.revision] += 1

    if not deleted_counts or not all(key.startswith(_RESERVABLE_PREFIXES) for key in remaining_keys):
        return {"deleted": 0}
    revision = max(deleted_counts)
    if any(record.cause != "request" for record in store.audit([revision]).values()):
        return {"deleted": 0}
    return _describe_delete(prefix, deleted_counts[revision], revision, _parse_ttls(ttls))


def _describe_delete(prefix: bytes, count: int, revision: int, ttl_ms_by_lease: Mapping[int, int]) -> dict[str, Any]:
    return {
        "deleted": count,
        "revision": revision,
        "ttls": _format_ttls(ttl_ms_by_lease),
        "undo_command": _restore_command(prefix, revision - 1),
    }


def undo_delete(store: MetadataStore, prefix: bytes, delete_revision: int, ttls: str, ttl_ms: int) -> dict[str, Any]:
    """Restore the keys with `prefix` that `delete_revision` deleted, and report those that cannot be restored.

    A key that has its old value and its lease or a TTL again, as after an interrupted undo, counts as unchanged.
    `ttl_ms` is for the keys that need a TTL and have none in `ttls`.
    """
    _check_prefix(prefix)
    if delete_revision < 2:
        raise InvalidArgument("an undo requires the revision of the delete")

    ttl_ms_by_lease = _parse_ttls(ttls)
    scope = RestoreScope(store, prefix, exact=False)
    deleted_keys = set()
    rewritten_keys = set()
    try:
        for event in retained_changes(store, scope.prefix, prefix=True, from_revision=delete_revision, keys_only=True):
            key = key_bytes(event.key)
            if event.revision == delete_revision and event.kind == DELETE:
                deleted_keys.add(key)
            elif key in deleted_keys:
                rewritten_keys.add(key)
        # If compaction has removed one of the events above, this later read of an earlier revision fails.
        old_versions = {
            version.key: version._replace(
                ttl_ms=version.lease and (ttl_ms_by_lease.get(version.lease) or ttl_ms),
                has_own_ttl=version.lease in ttl_ms_by_lease,
            )
            for version in scope.versions_at(delete_revision - 1)
        }
    except Compacted:
        raise InvalidArgument(
            f"cannot undo the delete, because revision {delete_revision - 1} is compacted. Nothing was restored. To "
            f"use a backup, run `danube-raft restore {shell_quote(scope.prefix)} --from BACKUP --only-missing`"
        ) from None

    restorable_keys = deleted_keys - rewritten_keys
    versions = [version for key, version in old_versions.items() if key in restorable_keys]
    unchanged_keys = {
        current.key
        for current in scope.current_versions_of(rewritten_keys)
        if _is_restored(current, old_versions[current.key])
    }

    plan = build_plan(versions, (), scope.read_lease_rule(versions), scope.max_request_bytes)
    result = apply_plan(scope, plan, {CONFLICT_REASON: sorted(rewritten_keys - unchanged_keys)})
    return {**result, "unchanged": len(unchanged_keys)}


def _is_restored(current: KeyVersion, old: KeyVersion) -> bool:
    return current.value == old.value and (current.lease == old.lease or bool(old.lease and current.has_own_ttl))


def _check_prefix(prefix: bytes) -> None:
    """A prefix such as `/topics` would include `/topics_archive/`."""
    if not prefix.endswith(b"/"):
        raise InvalidArgument("cannot delete all keys, or a prefix that is no folder: open a folder first")


def _restore_command(prefix: bytes, revision: int) -> str:
    return f"danube-raft restore {shell_quote(to_key(prefix))} --revision {revision} --only-missing"
