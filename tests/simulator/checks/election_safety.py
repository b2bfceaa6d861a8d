"""Election safety: at most one leader can be elected in a given term (Raft paper, Figure 3 and §5.2).

A node counts as the leader of a term if it sends AppendEntries or a heartbeat in that term, or if any node reports it
as the leader to its kv-server.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import MessageSent, RoleReported, Violation


class ElectionSafety:
    fact_types = (RoleReported, MessageSent)

    def __init__(self, _view):
        self.leaders = {}

    def observe(self, fact):
        if isinstance(fact, RoleReported):
            if fact.role.role == "leader":
                self._record_leader(fact.role.term, fact.node)
            elif fact.role.leader_id:
                self._record_leader(fact.role.term, fact.role.leader_id)
        elif isinstance(fact, MessageSent) and isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
            self._record_leader(fact.header.term, fact.header.sender)

    def _record_leader(self, term, node):
        known_leader = self.leaders.setdefault(term, node)
        if known_leader != node:
            raise Violation(f"election safety: nodes {known_leader} and {node} both lead term {term}")
