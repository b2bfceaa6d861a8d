"""The reference state at any index of the committed log. Snapshots and digests must match it.

One state machine follows the log. For an index that it has already passed, the log is replayed from the start.
"""

from danube_raft.kv.machine import Machine
from tests.simulator.digest import digest


class Reference:
    """`committed` grows during the run. `digest` is the function by which two states are compared."""

    def __init__(self, committed, digest=digest):
        self._committed = committed
        self._digest = digest
        self._machine = Machine()
        self._known = {}

    def digest_at(self, index):
        if index not in self._known:
            if index < self._machine.applied_index:
                self._machine = Machine()
            for entry in self._committed[self._machine.applied_index : index]:
                self._machine.apply(entry)
            self._known[index] = self._digest(self._machine)
        return self._known[index]
