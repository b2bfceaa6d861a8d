"""An entry is durable on a quorum when it is committed (Raft paper, §5.3; Raft dissertation §10.2.1). From then on, it
stays on enough disks that every quorum includes a node that has it.

A commit is observed when entries are delivered to a state machine, or when a leader sends its commit index to a peer.
The first condition is checked when an index is first observed as committed. The second is also checked whenever a node
truncates its durable log or installs a snapshot, and whenever any node applies an entry or responds to a client. Only
fsynced copies count, so whatever is applied or acknowledged would survive a power loss of all nodes at that instant.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import (
    EntriesDelivered,
    LogStartMoved,
    MessageSent,
    StateExposed,
    Violation,
    WriteSynced,
)


class QuorumDurability:
    """Counts the durable copies at each new commit and each truncation."""

    fact_types = (LogStartMoved, EntriesDelivered, MessageSent, StateExposed, WriteSynced)

    def __init__(self, view):
        self._view = view
        self._commit_index = 0
        self._voter_set = view.configurations.newest(())[1]
        """The newest committed configuration."""

    def observe(self, fact):
        """A newly committed entry is durable on a quorum, and a truncation leaves enough copies."""
        if isinstance(fact, EntriesDelivered):
            for entry in fact.entries:
                self._check_durable_on_quorum(fact.node, entry.index, entry.term)
            self._check_survives_power_loss(fact.node, fact.entries[-1].index, fact.entries[-1].term)
        elif isinstance(fact, StateExposed):
            self._check_survives_power_loss(*fact)
        elif isinstance(fact, MessageSent) and isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
            index = fact.message.commit_index
            if index > self._commit_index:
                term = self._view.replicas[fact.header.sender].term_at(index)
                self._check_durable_on_quorum(fact.header.sender, index, term)
        elif isinstance(fact, WriteSynced) and fact.write.truncate_from:
            first_index = fact.write.truncate_from
            self._check_enough_copies_remain(first_index, f"node {fact.node} truncates its log from {first_index}")
        elif isinstance(fact, LogStartMoved) and fact.installed:
            self._check_enough_copies_remain(fact.index + 1, f"node {fact.node} resets its log after {fact.index}")

    def _check_survives_power_loss(self, node, index, term):
        if self._voter_set.is_quorum(self._view.replicas.keys() - self._view.nodes_with_entry(index, term)):
            raise Violation(f"node {node} has applied index {index} of term {term}, which a power loss could undo")

    def _check_enough_copies_remain(self, first_index, description):
        view = self._view
        for entry in view.committed[first_index - 1 :]:
            if self._voter_set.is_quorum(view.replicas.keys() - view.nodes_with_entry(entry.index, entry.term)):
                raise Violation(f"{description}, and too few disks are left with {entry}, which is committed")

    def _check_durable_on_quorum(self, node, index, term):
        if index <= self._commit_index:
            return
        view, log = self._view, self._view.replicas[node].log
        # The leader may have started or finished a membership change since it counted the replicas.
        configurations = view.configurations.voter_sets_active_since(log, self._commit_index)
        self._commit_index, self._voter_set = index, view.configurations.newest(log, index)[1]
        nodes_with_entry = view.nodes_with_entry(index, term)
        nodes_without_entry = view.replicas.keys() - nodes_with_entry
        if self._voter_set.is_quorum(nodes_without_entry) or not any(
            voter_set.is_quorum(nodes_with_entry) for voter_set in configurations
        ):
            raise Violation(
                f"node {node} treats index {index} of term {term} as committed; "
                f"{len(nodes_with_entry & self._voter_set.all_voters)} of "
                f"{len(self._voter_set.all_voters)} disks hold it"
            )
