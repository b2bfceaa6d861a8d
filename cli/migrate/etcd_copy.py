"""Maintains the copy of etcd's keys in this cluster: writes them, deletes stale keys, and verifies the result.

The copy overwrites any key that etcd has. It deletes a key that etcd lacks only if an import wrote it last (see
`import_record.py`).
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Any

from danube_raft.client.transaction import Key
from danube_raft.errors import InvalidArgument, LeaseNotFound, PermissionDenied, RequestTooLarge
from danube_raft.wire.byte_key import key_bytes, to_key
from danube_raft.wire.limits import MAX_STEPS

from ..output import shown_key
from .dump_format import refusal
from .import_record import RECORDS, ImportRecord
from .revision_order import KeyChange, batches, rank, replay

if TYPE_CHECKING:
    from collections.abc import Iterator

    from danube_raft.client.record import Record
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.client.transaction import Step

    from ..progress import ProgressBar
    from .etcd_source import EtcdSource
    from .lease_copy import LeaseCopy

_RECORDS = RECORDS.encode()


class Copy:
    """The state of one import run."""

    def __init__(self, source: EtcdSource, store: MetadataStore, leases: LeaseCopy, progress: ProgressBar) -> None:
        self._source = source
        self._store = store
        self._progress = progress
        self._record = ImportRecord(source, store)
        self.leases = leases
        self.revision = 0
        """The revision of etcd up to which all changes are applied."""
        self.keys: set[bytes] = set()
        """The keys that were copied."""
        self.refused: dict[str, str] = {}
        """By key: why it cannot be written here."""
        self._foreign: set[bytes] = set()
        """Keys that were here before, and that no import wrote."""
        self._started_at = 0
        """The revision of this cluster before the last `read_all`."""

    def read_all(self, revision: int) -> None:
        """Copy the keys that existed at this revision of etcd, and delete stale keys.

        The changes after the revision must follow.
        """
        self._started_at = self._store.revision(consistency="linearizable")
        self.keys, self.refused, self.leases.has_lost = set(), {}, False
        self._progress.begin("copying", unit="leases")
        self.leases.synchronize(self._progress.reach)
        self._progress.begin("copying", unit="keys")
        ranked: list[KeyChange] = []
        for page in self._source.pages():
            # The watch creates newer keys, in order.
            older = [change for change in page if change.create_revision <= revision]
            ranked += filter(rank, older)
            self._write_all([change for change in older if not rank(change)])
        self.keys.update(change.key for change in ranked)
        self._delete_stale()
        self._write_all(replay(ranked))
        self.revision = revision

    def apply(self, changes: list[KeyChange]) -> None:
        """Write the changes that a watch has delivered."""
        expanded = []
        for change in changes:
            if change.key in self._foreign and change.value is not None:
                self._foreign.discard(change.key)
                if rank(change):
                    # The existing key would keep its create_revision, and with it a position in the queue.
                    self.keys.add(change.key)
                    expanded.append(KeyChange(change.key, None))
            expanded.append(change)
        self._write_all(expanded)

    def is_intact(self) -> bool:
        """Whether every copied key is still as the import wrote it."""
        if self._record.covers(self._started_at + 1, self._store.revision(consistency="linearizable")):
            return True
        self._progress.begin("verifying")
        intact = (key_bytes(each.key) in self.keys and self._is_imported(each) for each in self._listing())
        return sum(intact) == len(self.keys)

    def only_here(self) -> int:
        """The number of keys in this cluster that are not from etcd."""
        total, records = (self._store.count(each, consistency="linearizable") for each in ("", RECORDS))
        return total - records - len(self.keys)

    def _listing(self) -> Iterator[Record]:
        return chain.from_iterable(self._store.pages("", keys_only=True, consistency="linearizable"))

    def _is_imported(self, record: Record) -> bool:
        return self._record.covers(record.mod_revision, record.mod_revision)

    def _delete_stale(self) -> None:
        """Delete the keys that an earlier pass or run has written and this pass has not."""
        self._foreign = set()
        stale = []
        for record in self._listing():
            key = key_bytes(record.key)
            if key.startswith(_RECORDS):
                continue
            is_imported = self._is_imported(record)
            if is_imported and record.lease:
                self.leases.obsolete.add(record.lease)
            if key in self.keys:
                continue
            if is_imported:
                stale.append(record.key)
            else:
                self._foreign.add(key)
        for at in range(0, len(stale), MAX_STEPS - 1):
            self._record.commit([Key(key).delete() for key in stale[at : at + MAX_STEPS - 1]])

    def _write_all(self, changes: list[KeyChange]) -> None:
        self.leases.grant(change.lease for change in changes)
        # The import record takes one step of each transaction.
        for batch in batches(changes, MAX_STEPS - 1):
            self._write(batch)
            self._progress.done = len(self.keys)

    def _write(self, batch: list[KeyChange]) -> None:
        writable = [each for change in batch if (each := self._writable(change))]
        if not writable:
            return
        try:
            self._record.commit([_step(change) for change in writable])
        except LeaseNotFound:
            self.leases.has_lost = True
            self.leases.renew()
        except (InvalidArgument, PermissionDenied, RequestTooLarge) as error:
            if len(batch) > 1:
                for change in batch:
                    self._write([change])
                return
            (change,) = writable
            if change.value is None:
                self.keys.discard(change.key)
            else:
                self._write([KeyChange(change.key, None)])
            self.refused[shown_key(change.key)] = error.message or type(error).__name__
        else:
            for change in writable:
                (self.keys.discard if change.value is None else self.keys.add)(change.key)

    def _writable(self, change: KeyChange) -> KeyChange | None:
        """The change to write. An unwritable put becomes a delete, so that clients do not read a stale value."""
        key, value, lease, *_ = change
        if key.startswith(_RECORDS):
            self.keys.discard(key)
            return None
        if self.refused:
            self.refused.pop(shown_key(key), None)
        if value is not None:
            if reason := refusal(to_key(key), len(key) + len(value)) or self.leases.refused.get(lease):
                self.refused[shown_key(key)] = reason
            elif not lease or lease in self.leases.ttl_ms:
                return change
        return KeyChange(key, None) if key in self.keys else None


def _step(change: KeyChange) -> Step[Any]:
    key = Key(to_key(change.key))
    return key.delete() if change.value is None else key.put(change.value, lease=change.lease)
