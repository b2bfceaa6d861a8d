"""The reference state at any index of the committed log. Snapshots and digests must match it.

One state machine follows the log. For an index that it has already passed, the log is replayed from the start.
"""

from danube_raft.kv.machine import Machine
from tests.simulator.digest import state_digest


class ReferenceState:
    """`committed_entries` grows during the run. `compute_digest` is the function by which two states are compared."""

    def __init__(self, committed_entries, compute_digest=state_digest):
        self._committed_entries = committed_entries
        self._compute_digest = compute_digest
        self._machine = Machine()
        self._digest_cache = {}

    def digest_at(self, index):
        if index not in self._digest_cache:
            if index < self._machine.applied_index:
                self._machine = Machine()
            for entry in self._committed_entries[self._machine.applied_index : index]:
                self._machine.apply(entry)
            self._digest_cache[index] = self._compute_digest(self._machine)
        return self._digest_cache[index]
