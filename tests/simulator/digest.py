"""A digest of a node's entire replicated state, which must be bit-for-bit equal on all replicas."""

import marshal
from hashlib import sha256

MARSHAL_VERSION = 2
"""Later versions record which equal objects are identical, and which strings are interned."""


def state_digest(machine):
    """Hash all state that the log determines, including every order that can affect behaviour.

    Collections whose order is irrelevant are sorted, because a replica that was loaded from a snapshot may order them
    differently (see `kv/snapshot.py`).

    Equal states must have equal digests. A snapshot restores a `ByteKey` in a cached result as `bytes`, and `pickle`
    records that difference. `repr` does not, but escaping large values would double the CPU time of a run.
    """
    history, sessions, leases = machine.history, machine.sessions, machine.leases
    state_components = (
        (
            machine.applied_index,
            machine.applied_term,
            machine.cluster_ms,
            repr(machine.configuration),
            machine.feature_level,
            machine.stored_quota_bytes,
        ),
        sorted(machine.origins.items()),
        (history.revision, history.compaction_revision, history.event_bytes, history.state_bytes),
        sorted(history.records.items()),
        [(key, history.find_chain(key)) for key in sorted(history._chains)],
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
        list(map(tuple, machine.audit.export())),
    )
    return sha256(marshal.dumps(state_components, MARSHAL_VERSION)).hexdigest()[:32]
