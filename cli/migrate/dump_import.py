"""Writes the keys of a dump for `danube-raft import`. This cluster assigns new revisions.

- The keys of each original lease share a new lease, so no key that had a lease becomes permanent.
- A key that still has its lease keeps it if a client may rely on that (`_select_entries_to_keep`).
- A TTL from the file runs from the moment at which its lease is granted. The TTL of `--lease-ttl` is renewed until the
  last key is written.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from danube_raft.client.transaction import Key, Outcome, Step, Txn, when
from danube_raft.errors import DanubeRaftError, LeaseNotFound, PermissionDenied
from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import has_prefix, to_key
from danube_raft.wire.limits import MAX_LEASES_PER_COMMAND
from danube_raft.wire.lock_keys import ends_with_lease_id

from .dump_format import read_request_limit
from .key_kinds import find_counters, reveals_counter
from .revision_order import KeyChange, is_queue_item, ordering_group, plan_order_preserving_writes, split_into_batches

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

    from ..progress import ProgressBar
    from .dump_format import Dump

RENEWALS_PER_TTL = 3
"""Renewals per TTL while a file is imported."""


def reject_unwritable_keys(store: MetadataStore, dump: Dump) -> None:
    """Reject the keys of the dump that this cluster cannot take. Writes nothing."""
    if dump.entries:
        dump.reject_oversized_entries(read_request_limit(store.status()))
    _reconcile_counters(store, dump)


def _reconcile_counters(store: MetadataStore, dump: Dump) -> None:
    """Reject the keys that are counters in only one of the file and this cluster.

    If the file does not show what a key was, the counter of that name in this cluster is advanced.
    """
    entry_keys = [key for key in dump.entries if has_prefix(key, COUNTERS_PREFIX)]
    keys = [*entry_keys, *(COUNTERS_PREFIX + name for name in dump.counters)]
    try:
        records = list(filter(None, store.get_many(keys, consistency="linearizable")))
    except PermissionDenied:
        # The cluster still rejects a write that conflicts.
        return

    counters = find_counters(store, records)
    for record in records:
        key = record.key
        is_counter = counters.get(key, False)
        if key in dump.entries:
            if is_counter:
                _reconcile_entry_with_counter(dump, key)
        elif is_counter is False:
            del dump.counters[key.removeprefix(COUNTERS_PREFIX)]
            dump.rejected_keys[key] = "it is a counter in the file, but an ordinary key in this cluster"


def _reconcile_entry_with_counter(dump: Dump, key: str) -> None:
    if key in dump.possible_counters:
        dump.add_counter(key, dump.entries.pop(key).value or b"")
    else:
        dump.reject_entry(key, "it is an ordinary key in the file, but a counter in this cluster")


def write_entries(store: MetadataStore, dump: Dump, renewed_ttl_ms: int | None, progress: ProgressBar) -> None:
    """Write all keys, starting with the unordered keys in bulk. `renewed_ttl_ms` is the value of `--lease-ttl`."""

    def on_key_written(*_: object) -> None:
        progress.done += 1

    def on_error(put: tuple[str, object], error: DanubeRaftError) -> None:
        if not reveals_counter(put[0], error):
            raise error
        _reconcile_entry_with_counter(dump, put[0])

    entries = list(dump.entries.values())
    unordered_puts = ((to_key(entry.key), entry.value) for entry in entries if not ordering_group(entry))
    store.put_many(unordered_puts, keep_lease=False, on_result=on_key_written, on_error=on_error)

    keeps_all_leases = renewed_ttl_ms is None and dump.cluster_id == store.status()["cluster_id"]
    kept_keys = _write_keys_that_keep_their_lease(store, _select_entries_to_keep(entries, keeps_all_leases))
    progress.done += len(kept_keys)

    writer = _OrderedWriter(store, renewed_ttl_ms)
    ordered_entries = [entry for entry in entries if ordering_group(entry) and entry.key not in kept_keys]
    for batch in split_into_batches(_plan_ordered_writes(ordered_entries)):
        writer.write(batch)
        progress.done = min(len(entries), progress.done + sum(change.value is not None for change in batch))


def _plan_ordered_writes(entries: list[KeyChange]) -> list[KeyChange]:
    """Recreate only the keys that wait in a queue. An interrupted import must not leave any other key deleted."""
    queued_keys = {key for key, _, lease, *_ in entries if is_queue_item(key) or ends_with_lease_id(key, lease)}
    changes = plan_order_preserving_writes(entries)
    return [change for change in changes if change.value is not None or change.key in queued_keys]


def _select_entries_to_keep(entries: list[KeyChange], keeps_all_leases: bool) -> list[KeyChange]:
    """The entries that stay with their lease if they have it here.

    In the cluster that has exported it, a client may be renewing any lease, unless `--lease-ttl` replaces them. In any
    cluster, a key that is named after its lease may be a leader's, as in a restore.
    """
    leases = {entry.lease for entry in entries if keeps_all_leases or ends_with_lease_id(entry.key, entry.lease)}
    return [entry for entry in entries if entry.lease and entry.lease in leases]


def _write_keys_that_keep_their_lease(store: MetadataStore, entries: list[KeyChange]) -> set[bytes]:
    """Write the value of each key that has its original lease here, and return these keys."""
    kept_keys = set()
    pending_entries = iter(entries)

    def build_txn(entry: KeyChange) -> Txn:
        key = Key(to_key(entry.key))
        return when(key.has(lease=entry.lease)).then(key.put(entry.value, keep_lease=True))

    def on_result(_: Txn, is_written: Outcome) -> None:
        entry = next(pending_entries)
        if is_written:
            kept_keys.add(entry.key)

    def on_error(_: Txn, error: DanubeRaftError) -> None:
        # The condition needs read permission, which an import otherwise does not.
        if not isinstance(error, PermissionDenied):
            raise error
        next(pending_entries)

    store.txn_many(map(build_txn, entries), on_result=on_result, on_error=on_error)
    return kept_keys


class _OrderedWriter:
    """Writes one transaction at a time, and grants the new leases."""

    def __init__(self, store: MetadataStore, renewed_ttl_ms: int | None) -> None:
        self._store = store
        self._renewed_ttl_ms = renewed_ttl_ms
        self._renewed_at = time.monotonic()
        self._new_lease_ids: dict[int, int] = {}

    def write(self, batch: list[KeyChange]) -> None:
        self._renew_leases_if_due()
        for change in batch:
            if change.lease and change.lease not in self._new_lease_ids:
                assert change.ttl_ms is not None
                self._new_lease_ids[change.lease] = self._store.lease_grant(change.ttl_ms)

        try:
            self._store.txn(when().then(*map(self._build_step, batch)))
        except LeaseNotFound as error:
            live_changes = [change for change in batch if self._new_lease_ids.get(change.lease) != error.details]
            if self._renewed_ttl_ms is not None or len(live_changes) == len(batch):
                raise
            # The remaining TTL of the other keys has run out, as it has in the source.
            self.write(live_changes)

    def _build_step(self, change: KeyChange) -> Step[Any]:
        key = Key(to_key(change.key))
        if change.value is None:
            return key.delete()
        return key.put(change.value, lease=self._new_lease_ids[change.lease] if change.lease else 0, keep_lease=False)

    def _renew_leases_if_due(self) -> None:
        ttl_ms = self._renewed_ttl_ms
        if ttl_ms is None or time.monotonic() < self._renewed_at + ttl_ms / 1_000 / RENEWALS_PER_TTL:
            return
        self._renewed_at = time.monotonic()
        lease_ids = list(self._new_lease_ids.values())
        for offset in range(0, len(lease_ids), MAX_LEASES_PER_COMMAND):
            self._store.lease_keep_alive(*lease_ids[offset : offset + MAX_LEASES_PER_COMMAND])
