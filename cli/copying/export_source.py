"""Reads what an export records about each key of a running cluster: its remaining TTL, and whether it is a counter.

Leases have no history, so a TTL is always the current one, also for a key of a past revision. Reading a lease needs a
quorum, and only its owner and admins may read it. A key whose lease cannot be read is exported without a TTL.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING

from danube_raft.errors import LeaseNotFound, PermissionDenied
from danube_raft.wire.client import Consistency

from .dump_format import ExportedKey
from .key_kinds import find_counters, find_private_leases

if TYPE_CHECKING:
    from danube_raft.client.record import Record
    from danube_raft.client.sync.store import MetadataStore

MAX_SINGLE_LEASE_READS = 100
"""An export with more leases lists all leases of the cluster instead."""


def read_exported_keys(
    store: MetadataStore, prefix: str | bytes, revision: int | None = None, consistency: Consistency = "linearizable"
) -> Iterator[ExportedKey]:
    """Yield the keys with `prefix`, all from one revision."""
    ttls = RemainingTtls(store, is_past=revision is not None)
    for page in store.pages(prefix, revision=revision, consistency=consistency):
        counters = find_counters(store, page, revision, consistency)
        private_leases = find_private_leases(store, page, consistency)
        for record in page:
            ttl_ms = ttls.read(record) if record.lease and consistency != "stale" else None
            yield ExportedKey(record, ttl_ms, counters.get(record.key), record.lease in private_leases)


class RemainingTtls:
    """Reads the TTLs of many keys with few requests. `is_past` means that the records are from an earlier revision."""

    def __init__(self, store: MetadataStore, is_past: bool) -> None:
        self._store = store
        self._is_past = is_past
        self._ttl_ms_by_lease: dict[int, int | None] = {}
        self._has_listed_leases = False

    def read(self, record: Record) -> int | None:
        """The remaining TTL in milliseconds; 0 if the key has expired during the export, and None if it is unknown."""
        if len(self._ttl_ms_by_lease) >= MAX_SINGLE_LEASE_READS and not self._has_listed_leases:
            self._has_listed_leases = True
            with suppress(PermissionDenied):
                self._ttl_ms_by_lease |= {info.lease: info.left_ms for info in self._store.lease_list()}
        if record.lease not in self._ttl_ms_by_lease:
            self._ttl_ms_by_lease[record.lease] = self._read_lease(record.lease)

        ttl_ms = self._ttl_ms_by_lease[record.lease]
        if ttl_ms is None and not self._is_past and self._store.get(record.key, consistency="linearizable") is None:
            return 0
        return ttl_ms

    def _read_lease(self, lease: int) -> int | None:
        try:
            return self._store.lease_time_to_live(lease).left_ms
        except (LeaseNotFound, PermissionDenied):
            return None
