"""Copies etcd's leases into this cluster with the same IDs and TTLs, so that their owners can keep using them.

A thread renews them for as long as the import runs, independently of how long etcd or a write takes. A lease that etcd
no longer has is revoked, because its owner could otherwise renew it here and assume that it still holds its locks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event, Thread
from typing import TYPE_CHECKING, Self

from danube_raft.errors import DanubeRaftError, InvalidArgument, LeaseExists, LeaseNotFound, PermissionDenied
from danube_raft.wire.limits import MAX_LEASES_PER_COMMAND

if TYPE_CHECKING:
    from danube_raft.client.sync.store import MetadataStore

    from .etcd_source import EtcdSource

CONCURRENT_GRANTS = 16
RENEWALS_PER_TTL = 3
"""Renewals within the shortest TTL."""
RENEWAL_CHECK_INTERVAL_S = 0.1
"""How often the thread checks whether a renewal is due."""


class LeaseCopy:
    """Grants, renews and revokes the copied leases. Renewal runs inside the `with` block."""

    def __init__(self, source: EtcdSource, store: MetadataStore) -> None:
        self._source = source
        self._store = store
        self.ttl_ms: dict[int, int] = {}
        """The TTL of each copied lease."""
        self.rejected: dict[int, str] = {}
        """Why this cluster rejected a lease."""
        self.has_lease_expired_locally = False
        """Whether a lease has expired here, with its keys, because the import or the cluster was stalled."""
        self.revocation_candidates: set[int] = set()
        """Leases to revoke if etcd does not have them, once their keys are deleted."""
        self._stopped = Event()
        self._renewal_thread = Thread(target=self._renewal_loop, daemon=True)
        self._thread_pool = ThreadPoolExecutor(CONCURRENT_GRANTS)

    def __enter__(self) -> Self:
        self._renewal_thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread_pool.shutdown(cancel_futures=True)
        self._renewal_thread.join()

    def grant(self, leases: Iterable[int], on_progress: Callable[[int], None] | None = None) -> None:
        """Copy the leases that are not here yet, unless they have expired in etcd."""
        new_leases = {lease for lease in leases if lease and lease not in self.ttl_ms and lease not in self.rejected}
        for _ in self._thread_pool.map(self._grant, new_leases):
            if on_progress:
                on_progress(len(self.ttl_ms))

    def _grant(self, lease: int) -> None:
        ttl_ms = 1_000 * self._source.lease_ttl_s(lease)
        if not ttl_ms:
            return

        try:
            # The lease of an earlier run may expire at any moment, so a failed renewal is followed by another grant.
            while True:
                with suppress(LeaseExists):
                    self._store.lease_grant(ttl_ms, lease=lease)
                    break
                with suppress(LeaseNotFound):
                    self._store.lease_keep_alive(lease)
                    break
        except (InvalidArgument, PermissionDenied) as error:
            self.rejected[lease] = f"cannot grant its lease {lease:x}: {error.message}"
        else:
            self.ttl_ms[lease] = ttl_ms

    def synchronize(self, on_progress: Callable[[int], None] | None = None) -> None:
        """Copy all leases of etcd, also those without keys, and revoke the copies of expired leases."""
        etcd_leases = self._source.leases()
        self.grant(etcd_leases, on_progress)
        expired_leases = (set(self.ttl_ms) | self.revocation_candidates) - etcd_leases
        self.revocation_candidates = set()
        list(self._thread_pool.map(self._revoke, expired_leases))

    def _revoke(self, lease: int) -> None:
        # The list of leases may come from a lagging follower, whereas the leader serves the TTL.
        if self._source.lease_ttl_s(lease):
            return
        self.ttl_ms.pop(lease, None)
        with suppress(LeaseNotFound, PermissionDenied):
            if self._store.lease_time_to_live(lease).keys:
                self.revocation_candidates.add(lease)
            else:
                self._store.lease_revoke(lease)

    def renew(self) -> None:
        """Reset all leases to their full TTL."""
        leases = list(self.ttl_ms)
        for offset in range(0, len(leases), MAX_LEASES_PER_COMMAND):
            try:
                self._store.lease_keep_alive(*leases[offset : offset + MAX_LEASES_PER_COMMAND])
            except LeaseNotFound as error:
                for lease in error.details:
                    if self.ttl_ms.pop(lease, None):
                        self.has_lease_expired_locally = True

    def _renewal_loop(self) -> None:
        renewed_at = time.monotonic()
        while not self._stopped.wait(RENEWAL_CHECK_INTERVAL_S):
            now = time.monotonic()
            shortest_ttl_ms = min(self.ttl_ms.copy().values(), default=0)
            if 1_000 * (now - renewed_at) * RENEWALS_PER_TTL >= shortest_ttl_ms:
                # The next tick retries. The main thread reports an outage when its own requests fail.
                with suppress(DanubeRaftError):
                    self.renew()
                    renewed_at = now
