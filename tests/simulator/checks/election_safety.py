"""Election safety: at most one leader can be elected in a given term (Raft paper, Figure 3 and §5.2).

A node counts as the leader of a term if it sends AppendEntries or a heartbeat in that term, or if any node reports it
as the leader to its kv-server.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Sent, Told, Violation


class ElectionSafety:
    wants = (Told, Sent)

    def __init__(self, _view):
        self.leaders = {}

    def take(self, fact):
        if isinstance(fact, Told):
            if fact.role.role == "leader":
                self._leads(fact.role.term, fact.node)
            elif fact.role.leader_id:
                self._leads(fact.role.term, fact.role.leader_id)
        elif isinstance(fact, Sent) and isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
            self._leads(fact.header.term, fact.header.sender)

    def _leads(self, term, node):
        known = self.leaders.setdefault(term, node)
        if known != node:
            raise Violation(f"election safety: nodes {known} and {node} both lead term {term}")
