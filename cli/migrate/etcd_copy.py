"""Maintains the copy of etcd's keys in this cluster: writes them, deletes stale keys, and verifies the result.

The copy overwrites any key that etcd has. It deletes a key that etcd lacks only if an import wrote it last (see
`import_record.py`).
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any

from danube_raft.client.transaction import Key
from danube_raft.errors import InvalidArgument, LeaseNotFound, PermissionDenied, RequestTooLarge, TooManyOperations
from danube_raft.wire.byte_key import key_bytes, to_key

from ..copying.revision_order import (
    MAX_BATCH_STEPS,
    KeyChange,
    ordering_group,
    plan_order_preserving_writes,
    split_into_batches,
)
from ..copying.write_limits import rejection_reason
from ..output import format_key
from .import_record import RECORD_PREFIX, ImportRecord

if TYPE_CHECKING:
    from collections.abc import Iterator

    from danube_raft.client.record import Record
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.client.transaction import Step

    from ..progress import ProgressBar
    from .etcd_source import EtcdSource
    from .lease_copy import LeaseCopy

_MAX_CHANGES_PER_COMMIT = MAX_BATCH_STEPS - 1
"""The remaining step updates the import record."""

_IMPORT_RECORD_PREFIX = RECORD_PREFIX.encode()
KEY_REJECTIONS = (InvalidArgument, PermissionDenied, RequestTooLarge, TooManyOperations)
"""The errors for which a key is left out, and the copy continues."""


class KeyCopy:
    """The state of one import run."""

    def __init__(self, source: EtcdSource, store: MetadataStore, leases: LeaseCopy, progress: ProgressBar) -> None:
        self._source = source
        self._store = store
        self._progress = progress
        self._import_record = ImportRecord(source, store)
        self.leases = leases
        self.revision = 0
        """The revision of etcd up to which all changes are applied."""
        self.keys: set[bytes] = set()
        """The keys that were copied."""
        self.rejected: dict[str, str] = {}
        """By key: why it cannot be written here."""
        self._preexisting_keys: set[bytes] = set()
        """Keys that were here before, and that no import wrote."""
        self._start_revision = 0
        """The revision of this cluster before the last `copy_all_keys`."""

    def copy_all_keys(self, revision: int) -> None:
        """Copy the keys that existed at this revision of etcd, and delete stale keys.

        The changes after the revision must follow.
        """
        self._start_revision = self._store.revision(consistency="linearizable")
        self.keys = set()
        self.rejected = {}
        self.leases.has_lease_expired_locally = False

        self._progress.start_phase("copying", unit="leases")
        self.leases.synchronize(self._progress.set_completed_count)

        self._progress.start_phase("copying", unit="keys")
        ordered_changes: list[KeyChange] = []
        for page in self._source.pages():
            # The watch creates newer keys, in order.
            keys_existing_at_revision = [change for change in page if change.create_revision <= revision]
            ordered_changes += filter(ordering_group, keys_existing_at_revision)
            self._write_changes([change for change in keys_existing_at_revision if not ordering_group(change)])

        self.keys.update(change.key for change in ordered_changes)
        self._delete_stale_keys()
        self._write_changes(plan_order_preserving_writes(ordered_changes))
        self.revision = revision

    def apply(self, changes: list[KeyChange]) -> None:
        """Write the changes that a watch has delivered."""
        changes_to_write = []
        for change in changes:
            if change.key in self._preexisting_keys and change.value is not None:
                self._preexisting_keys.discard(change.key)
                if ordering_group(change):
                    # The existing key would keep its create_revision, and with it a position in the queue.
                    self.keys.add(change.key)
                    changes_to_write.append(KeyChange(change.key, None))
            changes_to_write.append(change)
        self._write_changes(changes_to_write)

    def is_intact(self) -> bool:
        """Whether every copied key is still as the import wrote it."""
        if self._import_record.covers(self._start_revision + 1, self._store.revision(consistency="linearizable")):
            return True
        self._progress.start_phase("verifying")
        unmodified_count = sum(
            1 for record in self._list_local_keys() if key_bytes(record.key) in self.keys and self._is_imported(record)
        )
        return unmodified_count == len(self.keys)

    def count_local_only_keys(self) -> int:
        """The number of keys in this cluster that are not from etcd."""
        total_keys = self._store.count("", consistency="linearizable")
        import_record_count = self._store.count(RECORD_PREFIX, consistency="linearizable")
        return total_keys - import_record_count - len(self.keys)

    def _list_local_keys(self) -> Iterator[Record]:
        return chain.from_iterable(self._store.pages("", keys_only=True, consistency="linearizable"))

    def _is_imported(self, record: Record) -> bool:
        return self._import_record.covers(record.mod_revision, record.mod_revision)

    def _delete_stale_keys(self) -> None:
        """Delete the keys that an earlier pass or run has written and this pass has not."""
        self._preexisting_keys = set()
        deletes: list[Step[Any]] = []
        for record in self._list_local_keys():
            key = key_bytes(record.key)
            if key.startswith(_IMPORT_RECORD_PREFIX):
                continue
            is_imported = self._is_imported(record)
            if is_imported and record.lease:
                self.leases.revocation_candidates.add(record.lease)
            if key in self.keys:
                continue
            if is_imported:
                deletes.append(Key(record.key).delete())
            else:
                self._preexisting_keys.add(key)

        for offset in range(0, len(deletes), _MAX_CHANGES_PER_COMMIT):
            self._import_record.commit(deletes[offset : offset + _MAX_CHANGES_PER_COMMIT])

    def _write_changes(self, changes: list[KeyChange]) -> None:
        self.leases.grant(change.lease for change in changes)
        for batch in split_into_batches(changes, _MAX_CHANGES_PER_COMMIT):
            self._write_batch(batch)
            self._progress.done = len(self.keys)

    def _write_batch(self, batch: list[KeyChange]) -> None:
        writable_changes = list(filter(None, map(self._to_writable_change, batch)))
        if not writable_changes:
            return

        try:
            self._import_record.commit([_to_txn_step(change) for change in writable_changes])
        except LeaseNotFound:
            self.leases.has_lease_expired_locally = True
            self.leases.renew()
        except KEY_REJECTIONS as error:
            # One rejected change fails the whole transaction, so each change is retried alone.
            if len(batch) > 1:
                for change in batch:
                    self._write_batch([change])
                return
            (change,) = writable_changes
            if change.value is None:
                self.keys.discard(change.key)
            else:
                self._write_batch([KeyChange(change.key, None)])
            self.rejected[format_key(change.key)] = error.message or type(error).__name__
        else:
            for change in writable_changes:
                if change.value is None:
                    self.keys.discard(change.key)
                else:
                    self.keys.add(change.key)

    def _to_writable_change(self, change: KeyChange) -> KeyChange | None:
        """The change to write. An unwritable put becomes a delete, so that clients do not read a stale value."""
        key = change.key
        value = change.value
        lease = change.lease
        if key.startswith(_IMPORT_RECORD_PREFIX):
            self.keys.discard(key)
            return None
        if self.rejected:
            self.rejected.pop(format_key(key), None)

        if value is not None:
            reason = rejection_reason(to_key(key)) or self.leases.rejected.get(lease)
            if reason:
                self.rejected[format_key(key)] = reason
            elif not lease or lease in self.leases.ttl_ms:
                return change
        return KeyChange(key, None) if key in self.keys else None


def _to_txn_step(change: KeyChange) -> Step[Any]:
    key = Key(to_key(change.key))
    return key.delete() if change.value is None else key.put(change.value, lease=change.lease, keep_lease=False)
