"""Leader completeness: a committed entry is in the logs of the leaders of all later terms (Raft paper, §5.4).

The check runs when a node becomes the leader of a term higher than that of every previous leader. A node that wins an
older term late may lack entries that the newer leader has committed, so it is exempt.

Given log matching, it suffices to check the last committed entry. An entry counts as committed once it is delivered to
a state machine, or a leader sends a commit index that covers it.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Delivered, Sent, Told, Violation


class LeaderCompleteness:
    wants = (Delivered, Sent, Told)

    def __init__(self, view):
        self._view = view
        self._newest = 0
        self._committed = (0, 0)
        """(index, term) of the last entry that is committed."""
        self.elections = 0

    def take(self, fact):
        """The new leader of the highest term has every committed entry."""
        if isinstance(fact, Delivered):
            self._commit(fact.entries[-1].index, fact.entries[-1].term)
        elif isinstance(fact, Sent):
            if isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
                index = fact.message.commit_index
                if index > self._committed[0]:
                    self._commit(index, self._view.replicas[fact.header.sender].term_at(index))
        elif isinstance(fact, Told) and fact.role.role == "leader" and fact.role.term > self._newest:
            self._leads(fact.node, fact.role.term)

    def _commit(self, index, term):
        self._committed = max(self._committed, (index, term))

    def _leads(self, node, term):
        self._newest = term
        self.elections += 1
        index, of_term = self._committed
        if index and self._view.replicas[node].term_at(index) != of_term:
            raise Violation(
                f"leader completeness: node {node} leads term {term} without index {index} of term {of_term}"
            )
