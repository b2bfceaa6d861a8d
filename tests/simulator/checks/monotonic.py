"""A node's term never decreases and it casts at most one vote per term, even across crashes (Raft paper, Figure 2, §5.1
and §5.2). Its commit index and applied index never decrease within a boot (Figure 2, volatile state).

The check observes both disk writes and outgoing messages. A node that lost its term or vote would contradict an earlier
message, and a leader includes its commit index in every AppendEntries and heartbeat.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import EntriesApplied, MessageSent, NodeBooted, RoleReported, Violation, WriteSynced


class Monotonicity:
    """Records every vote, and the highest value of each monotonic counter."""

    fact_types = (EntriesApplied, NodeBooted, MessageSent, WriteSynced, RoleReported)

    def __init__(self, view):
        self._view = view
        self._durable_hard_states = {}
        self._vote_by_node_and_term = {}
        self._boot_epochs = {}
        self._terms = {}
        self._commit_indexes = {}
        self._sent_commit_indexes = {}
        """By node, across all terms of one boot, because the commit index belongs to the node and not to a term."""
        self._applied_indexes = {}

    def observe(self, fact):
        if isinstance(fact, EntriesApplied):
            self._check_not_decreasing(self._applied_indexes, "applied index", fact.node, fact.last_index)
            if fact.last_index > self._view.replicas[fact.node].state_machine_index:
                raise Violation(f"node {fact.node} has applied {fact.last_index}, which was not delivered to it")
        elif isinstance(fact, RoleReported):
            self._check_not_decreasing(self._terms, "term", fact.node, fact.role.term)
            self._check_not_decreasing(self._commit_indexes, "commit index", fact.node, fact.role.commit_index)
            if fact.role.commit_index > len(self._view.replicas[fact.node].log):
                raise Violation(
                    f"node {fact.node} has commit index {fact.role.commit_index}, beyond the end of its log"
                )
        elif isinstance(fact, MessageSent):
            self._check_sent_vote_or_commit_index(fact)
        elif isinstance(fact, WriteSynced):
            self._check_hard_state(fact)
        elif isinstance(fact, NodeBooted):
            self._check_not_decreasing(self._boot_epochs, "boot epoch", fact.node, fact.boot_epoch)
            self._terms[fact.node] = self._durable_hard_states.get(fact.node, (0, 0))[0]
            self._commit_indexes[fact.node] = self._sent_commit_indexes[fact.node] = self._applied_indexes[
                fact.node
            ] = 0

    def _check_hard_state(self, fact):
        if fact.write.hard_state is None:
            return
        term, vote = fact.write.hard_state
        old_term, old_vote = self._durable_hard_states.get(fact.node, (0, 0))
        if term < old_term or (term == old_term and old_vote not in (0, vote)):
            raise Violation(f"node {fact.node} replaces (term, vote) {(old_term, old_vote)} by {(term, vote)} on disk")
        self._durable_hard_states[fact.node] = (term, vote)

    def _check_sent_vote_or_commit_index(self, fact):
        header, message = fact
        if isinstance(message, peer.AppendEntries | peer.Heartbeat):
            self._check_not_decreasing(
                self._sent_commit_indexes, "commit index sent", header.sender, message.commit_index
            )
            return
        if isinstance(message, peer.RequestVote):
            voted_for = header.sender
        elif isinstance(message, peer.VoteReply) and message.granted:
            voted_for = header.receiver
        else:
            return
        first_vote = self._vote_by_node_and_term.setdefault((header.sender, header.term), voted_for)
        if first_vote != voted_for:
            raise Violation(f"node {header.sender} votes for {first_vote} and {voted_for} in term {header.term}")

    @staticmethod
    def _check_not_decreasing(highest_by_node, counter_name, node, value):
        if value < highest_by_node.get(node, 0):
            raise Violation(f"{counter_name} of node {node} goes back from {highest_by_node[node]} to {value}")
        highest_by_node[node] = value
