"""A node sends no message that depends on state which is not yet durable (Raft paper, Figure 2: "updated on stable
storage before responding to RPCs").

- A granted vote requires that vote to be durable. A RequestVote requires the candidate's vote for itself.
- A successful AppendReply requires its term to be durable, so that the node cannot return to an older term. It also
  requires the leader's entry at the acknowledged index, and all earlier entries.
- A reply that reports a snapshot as installed requires the same of the entries up to the snapshot's index.
- A heartbeat reply requires only the entries up to its index, and not its term. It states that the node had seen no
  newer term. That remains true, because a vote in a newer term is durable before it is sent.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import MessageSent, Violation, WriteSynced


class DurableBeforeSend:
    """Compares every vote and acknowledgement with the sender's disk at the moment it is sent."""

    fact_types = (MessageSent, WriteSynced)

    def __init__(self, view):
        self._view = view
        self._durable_votes = set()
        """(node, term, vote) of every vote that was ever durable, because the voter may be in a newer term by now."""

    def observe(self, fact):
        """The state that the message asserts is durable."""
        if isinstance(fact, WriteSynced):
            if fact.write.hard_state is not None:
                self._durable_votes.add((fact.node, *fact.write.hard_state))
            return
        header, message = fact
        replica = self._view.replicas[header.sender]
        if isinstance(message, peer.VoteReply) and message.granted:
            self._check_vote_is_durable(replica, header, header.receiver)
        elif isinstance(message, peer.RequestVote):
            self._check_vote_is_durable(replica, header, header.sender)
        elif isinstance(message, peer.AppendReply) and message.success:
            if replica.hard_state.term < header.term:
                raise Violation(f"acks in a term that is not durable: {header}, on disk is {replica.hard_state}")
            self._check_entry_is_durable(replica, header, message.match_index)
        elif isinstance(message, peer.HeartbeatReply):
            self._check_entry_is_durable(replica, header, message.match_index)
        elif isinstance(message, peer.SnapshotChunkReply) and message.installed:
            self._check_entry_is_durable(replica, header, message.index)

    def _check_vote_is_durable(self, replica, header, candidate):
        hard_state = replica.hard_state
        if (header.sender, header.term, candidate) not in self._durable_votes:
            raise Violation(f"sent a vote that is not durable: {header} for {candidate}, on disk is {hard_state}")

    def _check_entry_is_durable(self, replica, header, index):
        if index == 0:
            return
        term = replica.durable_term_at(index)
        leader = self._view.replicas[header.receiver]
        is_current_leader = leader.role == "leader" and leader.term == header.term
        if term == 0 or (is_current_leader and leader.term_at(index) != term):
            raise Violation(
                f"acks index {index} that it does not hold: {header}, its disk has term {term} there and the "
                f"leader {leader.term_at(index)}"
            )
