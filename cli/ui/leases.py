"""The leases that the user may see, with their keys.

Reads of leases go through the Raft log, and the keys of each lease take one more read. A page is therefore short, and
the list names only the keys of small leases.
"""

from __future__ import annotations

from typing import Any

from danube_raft.client.record import LeaseInfo
from danube_raft.client.sync.store import MetadataStore
from danube_raft.errors import LeaseNotFound, PermissionDenied, RequestTooLarge

from ..lease_id import parse_lease_id, resolve_lease_id
from .fields import Query, key_json

PAGE_LEASES = 50
MAX_KEYS_IN_LIST = 10
"""The list names the keys of a lease only if it has at most this many."""
MAX_KEYS_OF_ONE_LEASE = 1_000
"""The most keys that are named when a single lease is requested."""


def list_leases(store: MetadataStore, query: Query) -> dict[str, Any]:
    """The lease with the ID `lease`, or else one page of leases from the ID `start` on."""
    if lease_text := query.get("lease"):
        try:
            lease = store.lease_time_to_live(resolve_lease_id(store, lease_text))
        except LeaseNotFound:
            return {"leases": [], "total": 0, "next": None}
        return {"leases": [_lease_json(store, lease, with_keys=True)], "total": 1, "next": None}
    first_id = parse_lease_id(query.get("start") or "1")
    all_leases = sorted(store.lease_list())
    leases = [lease for lease in all_leases if lease.lease >= first_id]
    return {
        "leases": [_lease_json(store, lease, lease.keys <= MAX_KEYS_IN_LIST) for lease in leases[:PAGE_LEASES]],
        "total": len(all_leases),
        "next": str(leases[PAGE_LEASES].lease) if len(leases) > PAGE_LEASES else None,
    }


def _lease_json(store: MetadataStore, lease: LeaseInfo, with_keys: bool) -> dict[str, Any]:
    keys = []
    keys_error = None
    try:
        keys = store.lease_keys(lease.lease) if with_keys and lease.keys else []
    except (LeaseNotFound, PermissionDenied, RequestTooLarge) as error:
        keys_error = error.message
    return {
        "lease": str(lease.lease),
        "ttl_ms": lease.ttl_ms,
        "left_ms": lease.left_ms,
        "count": len(keys) or lease.keys,
        "keys": list(map(key_json, keys[:MAX_KEYS_OF_ONE_LEASE])),
        "keys_error": keys_error,
    }
