"""`danube-raft import --from-etcd --dry-run`: finds the changes of an import from a running etcd. Writes nothing."""

from __future__ import annotations

from collections.abc import Container, Iterable
from contextlib import closing
from functools import cache
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeAlias

from danube_raft.client.transaction import Key
from danube_raft.wire.byte_key import has_prefix, key_bytes, to_key

from ..copying.revision_order import KeyChange, split_into_batches
from ..copying.write_limits import rejection_reason
from ..output import format_key
from .dry_run import RESERVED_KEY_MESSAGE, check_steps, find_reserved_keys, show_changes
from .etcd_copy import KEY_REJECTIONS
from .etcd_source import EtcdSource
from .import_record import RECORD_PREFIX, ImportRecord
from .live_import import reject_own_cluster
from .user_copy import UserCopy

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

    from ..options import Settings

KeysByAction: TypeAlias = dict[str, list[str | bytes]]


def preview_etcd_import(settings: Settings, addresses: str) -> int:
    """Print the changes of an import from the etcd at these addresses. Returns the number of omissions."""
    with closing(EtcdSource(addresses, settings.timeout_ms)) as source, settings.store(raw=True) as store:
        reject_own_cluster(source, store)
        revision = source.revision()
        keys, rejected = _classify_etcd_keys(source, store)

        import_record = ImportRecord(source, store, dry_run=True)
        local_keys: set[str | bytes] = set()
        stale_keys = []
        for record in chain.from_iterable(store.pages("", keys_only=True, consistency="linearizable")):
            local_keys.add(record.key)
            is_imported = import_record.covers(record.mod_revision, record.mod_revision)
            if is_imported and record.key not in keys and not has_prefix(record.key, RECORD_PREFIX):
                stale_keys.append(record.key)

        user_copy = UserCopy(source, store, dry_run=True)
        user_copy.synchronize()
        fields: dict[str, Any] = {"revision": revision, "keys": len(keys), "leases": len(source.leases())}

    fields["refused"] = rejected
    if user_copy.report:
        fields["auth"] = user_copy.report
    notes = [*(f"refused {key}: {reason}" for key, reason in rejected.items()), *user_copy.report_lines()]
    show_changes(settings.format(), _group_puts(keys, local_keys) | {"delete": stale_keys}, fields, notes)
    return len(rejected) + len(user_copy.report.get("not_copied", ()))


def _classify_etcd_keys(source: EtcdSource, store: MetadataStore) -> tuple[set[str | bytes], dict[str, str]]:
    """Return the keys that an import would copy, and the reason for each key that this cluster would reject."""
    keys: set[str | bytes] = set()
    reasons: dict[str | bytes, str] = {}
    lease_ttl_s = cache(source.lease_ttl_s)
    for page in source.pages():
        changes = []
        for change in page:
            key = to_key(change.key)
            if has_prefix(key, RECORD_PREFIX) or (change.lease and not lease_ttl_s(change.lease)):
                continue
            if reason := rejection_reason(key):
                reasons[key] = reason
            else:
                keys.add(key)
                changes.append(change)
        for batch in split_into_batches(changes):
            reasons |= _find_rejected_puts(store, batch)

    reasons |= dict.fromkeys(find_reserved_keys(store, keys - reasons.keys()), RESERVED_KEY_MESSAGE)
    return keys - reasons.keys(), {format_key(key): reasons[key] for key in sorted(reasons, key=key_bytes)}


def _find_rejected_puts(store: MetadataStore, batch: list[KeyChange]) -> dict[str | bytes, str]:
    try:
        _check_puts(store, batch)
    except KEY_REJECTIONS as error:
        if len(batch) == 1:
            return {to_key(batch[0].key): error.message}
        return {key: reason for change in batch for key, reason in _find_rejected_puts(store, [change]).items()}
    return {}


def _check_puts(store: MetadataStore, batch: list[KeyChange]) -> None:
    check_steps(store, [Key(to_key(change.key)).put(change.value, keep_lease=False) for change in batch])


def _group_puts(keys: Iterable[str | bytes], existing_keys: Container[str | bytes]) -> KeysByAction:
    keys_by_action: KeysByAction = {"create": [], "update": []}
    for key in sorted(keys, key=key_bytes):
        keys_by_action["update" if key in existing_keys else "create"].append(key)
    return keys_by_action
