"""Tracks the keys that an import from etcd has written, so that a later run can delete keys that etcd no longer has.

A key belongs to the import if its `mod_revision` is the revision of one of the import's transactions. A key that a
client has created or changed in this cluster therefore never belongs to the import. The revisions are stored as ranges
in one JSON record per etcd cluster.

Each transaction of the import also writes the record. Its value lists the earlier revisions and its own `mod_revision`
is the latest, so the record is exact wherever the import is interrupted.

etcd derives its cluster id from its configuration, so unrelated clusters can share an id. A record is therefore used
only if it also names one of the addresses, and if etcd's revision has not decreased.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from contextlib import suppress
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from danube_raft.client.transaction import Key, when
from danube_raft.errors import NoSpace, PermissionDenied

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore
    from danube_raft.client.transaction import Step

    from .etcd_source import EtcdSource

RECORD_PREFIX = "/danube-raft/imports/"
MAX_STORED_RANGES = 1_000
"""Each write of another client splits a range.

Beyond this limit the oldest ranges are not stored, and a later run keeps their keys.
"""


class ImportRecord:
    """The revisions of this cluster that imports from one etcd have created."""

    def __init__(self, source: EtcdSource, store: MetadataStore, dry_run: bool = False) -> None:
        self._store = store
        self._key = f"{RECORD_PREFIX}{source.cluster_id():x}"
        self._cluster_id = str(store.status()["cluster_id"])
        self._servers = {str(server) for server in source.servers}
        self._etcd_revision = source.revision()
        self._revision_ranges: list[list[int]] = []
        """The first and last revision of each range, ascending."""
        self._is_persisted = True
        try:
            self._load()
            if not dry_run:
                self.commit([])
        except PermissionDenied:
            self._is_persisted = False

    def _load(self) -> None:
        record = self._store.get(self._key, consistency="linearizable")
        if record is None:
            return
        with suppress(ValueError, KeyError, TypeError):
            fields = json.loads(record.raw or b"")
            is_same_etcd = self._servers & set(fields["servers"]) and fields["etcd_revision"] <= self._etcd_revision
            # A record that was exported from another cluster lists the revisions of that cluster.
            if is_same_etcd and fields["cluster_id"] == self._cluster_id:
                self._servers.update(fields["servers"])
                self._revision_ranges = [[int(first), int(last)] for first, last in fields["revisions"]]
                self._add_revision(record.mod_revision)

    def commit(self, steps: list[Step[Any]]) -> None:
        """Apply the steps in one transaction, together with the record."""
        if self._is_persisted:
            value = {
                "cluster_id": self._cluster_id,
                "servers": sorted(self._servers),
                "etcd_revision": self._etcd_revision,
                "revisions": self._revision_ranges[-MAX_STORED_RANGES:],
            }
            steps = [*steps, Key(self._key).put(json.dumps(value).encode())]

        try:
            outcome = self._store.txn(when().then(*steps))
        except NoSpace:
            if not self._compact_own_history():
                raise
            outcome = self._store.txn(when().then(*steps))

        # A transaction that changes nothing returns the revision of an earlier write.
        if any(result != 0 for result in outcome.results):
            self._add_revision(outcome.revision)

    def _compact_own_history(self) -> bool:
        """Compact the history if it is all the import's, and return whether that happened.

        The past versions of the record can fill a quota that etcd's data fits, because etcd does not store them.
        """
        first_revision = max(1, self._store.status().get("compaction_revision", 0)) + 1
        revision = self._store.revision(consistency="linearizable")
        if first_revision <= revision and self.covers(first_revision, revision):
            with suppress(PermissionDenied):
                self._store.compact(revision)
                return True
        return False

    def _add_revision(self, revision: int) -> None:
        if self._revision_ranges and self._revision_ranges[-1][1] + 1 == revision:
            self._revision_ranges[-1][1] = revision
        else:
            self._revision_ranges.append([revision, revision])

    def covers(self, first_revision: int, last_revision: int) -> bool:
        """Whether the import has created all revisions from `first_revision` to `last_revision`."""
        if first_revision > last_revision:
            return True
        range_index = bisect_right(self._revision_ranges, first_revision, key=itemgetter(0))
        return range_index > 0 and last_revision <= self._revision_ranges[range_index - 1][1]
