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
from tests.simulator.checks.facts import Sent, Synced, Violation


class Promises:
    """Compares every vote and acknowledgement with the sender's disk at the moment it is sent."""

    wants = (Sent, Synced)

    def __init__(self, view):
        self._view = view
        self._votes = set()
        """(node, term, vote) of every vote that was ever durable, because the voter may be in a newer term by now."""

    def take(self, fact):
        """The state that the message asserts is durable."""
        if isinstance(fact, Synced):
            if fact.write.hard_state is not None:
                self._votes.add((fact.node, *fact.write.hard_state))
            return
        header, message = fact
        replica = self._view.replicas[header.sender]
        if isinstance(message, peer.VoteReply) and message.granted:
            self._voted(replica, header, header.receiver)
        elif isinstance(message, peer.RequestVote):
            self._voted(replica, header, header.sender)
        elif isinstance(message, peer.AppendReply) and message.success:
            if replica.hard_state.term < header.term:
                raise Violation(f"acks in a term that is not durable: {header}, on disk is {replica.hard_state}")
            self._holds(replica, header, message.match_index)
        elif isinstance(message, peer.HeartbeatReply):
            self._holds(replica, header, message.match_index)
        elif isinstance(message, peer.SnapshotChunkReply) and message.installed:
            self._holds(replica, header, message.index)

    def _voted(self, replica, header, candidate):
        stored = replica.hard_state
        if (header.sender, header.term, candidate) not in self._votes:
            raise Violation(f"sent a vote that is not durable: {header} for {candidate}, on disk is {stored}")

    def _holds(self, replica, header, index):
        if index == 0:
            return
        term = replica.durable_term_at(index)
        leader = self._view.replicas[header.receiver]
        leads = leader.role == "leader" and leader.term == header.term
        if term == 0 or (leads and leader.term_at(index) != term):
            raise Violation(
                f"acks index {index} that it does not hold: {header}, its disk has term {term} there and the "
                f"leader {leader.term_at(index)}"
            )
