"""A digest of a node's entire replicated state, which must be bit-for-bit equal on all replicas."""

from hashlib import blake2b


def state_digest(machine):
    """Of everything that entries decide, with every order that could matter.

    Orders that decide nothing are sorted away: a replica that began with a snapshot has others (see
    `kv/snapshot.py`).
    """
    history, sessions, leases = machine.history, machine.sessions, machine.leases
    parts = (
        (
            machine.applied_index,
            machine.applied_term,
            machine.cluster_ms,
            machine.configuration,
            machine.feature_level,
        ),
        sorted(machine.origins.items()),
        (history.revision, history.compaction_revision, history.event_bytes, history.state_bytes),
        sorted(history.records.items()),
        sorted(history.chains.items()),
        history.events,
        [
            (lease.id, lease.ttl_ms, lease.deadline_ms, lease.generation, lease.private, sorted(lease.keys))
            for lease in leases.all()
        ],
        leases.next_id,
        [
            (client_id, used_ms, floor, sorted(results.items()))
            for client_id, used_ms, floor, results in sessions.export()
        ],
        sessions.cached_bytes,
    )
    return blake2b(repr(parts).encode(), digest_size=16).hexdigest()
