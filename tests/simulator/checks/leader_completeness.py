"""Leader completeness: a committed entry is in the logs of the leaders of all later terms (Raft paper, §5.4).

The check runs when a node becomes the leader of a term higher than that of every previous leader. A node that wins an
older term late may lack entries that the newer leader has committed, so it is exempt.

Given log matching, it suffices to check the last committed entry. An entry counts as committed once it is delivered to
a state machine, or a leader sends a commit index that covers it.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import EntriesDelivered, MessageSent, RoleReported, Violation


class LeaderCompleteness:
    fact_types = (EntriesDelivered, MessageSent, RoleReported)

    def __init__(self, view):
        self._view = view
        self._highest_leader_term = 0
        self._last_committed_index_and_term = (0, 0)
        """(index, term) of the last entry that is committed."""
        self.elections = 0

    def observe(self, fact):
        """The new leader of the highest term has every committed entry."""
        if isinstance(fact, EntriesDelivered):
            self._record_commit(fact.entries[-1].index, fact.entries[-1].term)
        elif isinstance(fact, MessageSent):
            if isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
                index = fact.message.commit_index
                if index > self._last_committed_index_and_term[0]:
                    self._record_commit(index, self._view.replicas[fact.header.sender].term_at(index))
        elif (
            isinstance(fact, RoleReported) and fact.role.role == "leader" and fact.role.term > self._highest_leader_term
        ):
            self._check_new_leader(fact.node, fact.role.term)

    def _record_commit(self, index, term):
        self._last_committed_index_and_term = max(self._last_committed_index_and_term, (index, term))

    def _check_new_leader(self, node, term):
        self._highest_leader_term = term
        self.elections += 1
        index, entry_term = self._last_committed_index_and_term
        if index and self._view.replicas[node].term_at(index) != entry_term:
            raise Violation(
                f"leader completeness: node {node} leads term {term} without index {index} of term {entry_term}"
            )
