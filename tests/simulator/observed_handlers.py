"""Subclasses of the real handlers that let the simulator inspect their state and send administrative requests.

They do not change the handlers' behavior.
"""

from collections.abc import Callable

from danube_raft.kv.machine import Machine
from danube_raft.kv.sessions import Sessions
from danube_raft.node.consensus.handler import Consensus
from danube_raft.node.kv_server.handler import KvServer
from danube_raft.wire.peer import OPERATOR_REQUEST


class ObservedKvServer(KvServer):
    """The real kv-server, with access to its state machine."""

    on_snapshot_loaded: Callable[[Machine], None]
    """Called with each state that is loaded from a snapshot, before any entry is applied to it."""

    def _replace_state(self, machine, now):
        self.on_snapshot_loaded(machine)
        super()._replace_state(machine, now)

    @property
    def machine(self):
        return self.replica.machine


class ObservedConsensus(Consensus):
    """The real consensus handler, with a direct way to request a leadership transfer."""

    def transfer_leadership(self, target_id, now):
        """Request a leadership transfer. Returns whether the transfer has started."""
        core = self._state.core
        return core is not None and core.transfer_leadership(target_id, now, OPERATOR_REQUEST) is None


class ObservedSessions(Sessions):
    """The real session table, which also counts the writes that it deduplicates."""

    def __init__(self):
        super().__init__()
        self.duplicate_count = 0

    def deduplicate(self, *arguments):
        cached_result = super().deduplicate(*arguments)
        self.duplicate_count += cached_result is not None
        return cached_result
