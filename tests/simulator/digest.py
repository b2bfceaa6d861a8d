"""A digest of a node's entire replicated state, which must be bit-for-bit equal on all replicas."""

from hashlib import sha256
from pickle import Pickler
from types import SimpleNamespace


def state_digest(machine):
    """Hash all state that the log determines, including every order that can affect behaviour.

    Collections whose order is irrelevant are sorted, because a replica that was loaded from a snapshot may order them
    differently (see `kv/snapshot.py`).
    """
    history, sessions, leases = machine.history, machine.sessions, machine.leases
    state_components = (
        (
            machine.applied_index,
            machine.applied_term,
            machine.cluster_ms,
            machine.configuration,
            machine.feature_level,
            machine.stored_quota_bytes,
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
            (client_id, last_used_ms, serial_floor, sorted(results.items()))
            for client_id, last_used_ms, serial_floor, results in sessions.export()
        ],
        sessions.cached_bytes,
        machine.audit.export(),
    )
    digest = sha256()
    pickler = Pickler(SimpleNamespace(write=digest.update), protocol=5)
    pickler.fast = True  # without the memo, the output does not depend on which equal objects are identical
    pickler.dump(state_components)
    return digest.hexdigest()[:32]
