"""Deletes a folder after a preview, and undoes the delete.

- The preview counts the keys at one revision. The delete is one transaction, which fails if the folder has a key that
  was created after that revision. It therefore deletes only keys that the user has confirmed.
- An undo restores the keys that the delete's revision removed, as they were one revision earlier. It follows the rules
  of `danube-raft restore`, and leaves every key alone that was written or deleted since.
- The server keeps no state between the steps. The browser sends the revision back.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate, chain
from typing import Any

from danube_raft.client.record import DELETE
from danube_raft.client.sync.store import MetadataStore
from danube_raft.client.transaction import Prefix, when
from danube_raft.errors import Compacted, InvalidArgument, Uncertain
from danube_raft.kv.limits import QUOTA_BYTES_PER_VERSION
from danube_raft.node.condition import FULL_DISK, FULL_STORE, LOW_MEMORY, LOW_SPACE, Condition
from danube_raft.wire.arguments import COUNTERS_PREFIX, LEGACY_USERS_PREFIX, RESERVED_PREFIXES
from danube_raft.wire.byte_key import key_bytes, to_key
from danube_raft.wire.limits import MAX_READ_RECORDS

from ..key_history import retained_changes
from ..output import shell_quote
from ..restore.cluster import RestoreScope, record_to_key_version
from ..restore.plan import KeyRestore, LeaseRule, RestorePlan, SkipReason, build_plan
from ..restore.undo import UndoObstacle, find_undo_obstacles
from .bulk_write import CONFLICT_REASON, MAX_LISTED_KEYS, apply_plan, key_groups_json
from .fields import key_json

MAX_DELETED_KEYS = MAX_READ_RECORDS
"""The condition of the delete visits every key, and a transaction may visit no more."""
_RESERVABLE_PREFIXES = tuple(map(str.encode, (*RESERVED_PREFIXES, COUNTERS_PREFIX, LEGACY_USERS_PREFIX)))
_UNDO_SKIP_REASONS: Mapping[SkipReason, str] = {
    SkipReason.EXPIRED_LEASE: "the key had a TTL, or its lease has expired or belongs to another user",
    SkipReason.LOCK: "the key belonged to a lock or an election, and no client would release it",
}
"""Replacements for the texts of `danube-raft restore` that name causes which an undo cannot have."""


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

    records = chain.from_iterable(store.pages(scope.prefix, revision=revision, keys_only=True))
    plan = RestorePlan([KeyRestore(version.key, None, version) for version in map(record_to_key_version, records)])
    caveats = {
        "attached to a lease or a TTL. Deleting the key of a lock releases it. Undo needs the lease to be alive, and "
        "restores neither a lock's entry nor a key with a TTL": [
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
        "caveats": key_groups_json(caveats),
        "exceeds_history": UndoObstacle.HISTORY in undo_obstacles,
        "exceeds_quota": _would_undo_exceed_quota(scope, revision),
        "is_out_of_space": _is_out_of_space(scope),
    }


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
    folder = Prefix(to_key(prefix))
    delete_step = folder.delete()
    try:
        outcome = store.txn(when(folder.create_revision < preview_revision + 1).then(delete_step))
    except Uncertain as error:
        raise Uncertain(
            f"the folder may have been deleted: {error.message}. To restore its keys, run "
            f"`{_restore_command(prefix, preview_revision)}`"
        ) from None

    if not outcome:
        return {"has_new_keys": True}
    if not outcome[delete_step]:
        # The current revision is another client's write, which an undo must not revert.
        return {"deleted": 0}
    return {
        "deleted": outcome[delete_step],
        "revision": outcome.revision,
        "undo_command": _restore_command(prefix, outcome.revision - 1),
    }


def undo_delete(store: MetadataStore, prefix: bytes, delete_revision: int) -> dict[str, Any]:
    """Restore the keys with `prefix` that `delete_revision` deleted, and report those that cannot be restored.

    A key that has its old value and lease again, as after an interrupted undo, counts as unchanged.
    """
    _check_prefix(prefix)
    if delete_revision < 2:
        raise InvalidArgument("an undo requires the revision of the delete")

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
        old_versions = {version.key: version for version in scope.versions_at(delete_revision - 1)}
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
        if (current.value, current.lease) == (old_versions[current.key].value, old_versions[current.key].lease)
    }

    alive_leases = scope.alive_leases() if any(version.lease for version in versions) else ()
    plan = build_plan(versions, (), LeaseRule(alive_leases, is_same_cluster=True), scope.max_request_bytes)
    skipped_keys = {_UNDO_SKIP_REASONS.get(reason, reason.value): keys for reason, keys in plan.skipped.items()}
    result = apply_plan(scope, plan, {CONFLICT_REASON: sorted(rewritten_keys - unchanged_keys), **skipped_keys})
    return {**result, "unchanged": len(unchanged_keys)}


def _check_prefix(prefix: bytes) -> None:
    if not prefix:
        raise InvalidArgument("cannot delete all keys at once: select a folder")


def _restore_command(prefix: bytes, revision: int) -> str:
    return f"danube-raft restore {shell_quote(to_key(prefix))} --revision {revision} --only-missing"
