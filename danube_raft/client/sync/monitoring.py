"""A client for the polls of the web UI, which must not appear in the load that it shows."""

# ruff: noqa: SLF001 -- the two clients share their internals

from __future__ import annotations

from copy import copy

from danube_raft.client.core.session import ClientSession
from danube_raft.client.sync.pool import Pool
from danube_raft.client.sync.store import MetadataStore
from danube_raft.wire.limits import FIRST_MONITORING_REQUEST_ID


def open_monitoring_client(store: MetadataStore) -> MetadataStore:
    """Return a second client, whose reads the nodes do not count as load.

    It has the options of `store`, always uses the same cluster, and closes with it.
    """
    monitor = copy(store)
    monitor._pool = Pool(store._pool.keyring, store._endpoints)
    monitor._pool.session = ClientSession(
        revisions=store._pool.session.revisions, first_request_id=FIRST_MONITORING_REQUEST_ID
    )
    store._pool.register(monitor)
    return monitor


def selected_cluster_id(store: MetadataStore) -> int:
    """The cluster that a client uses, or 0 before its first response."""
    return store._pool.session.cluster_id
