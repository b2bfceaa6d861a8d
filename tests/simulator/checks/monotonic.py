"""A node's term never decreases and it casts at most one vote per term, even across crashes (Raft paper, Figure 2, §5.1
and §5.2). Its commit index and applied index never decrease within a boot (Figure 2, volatile state).

The check observes both disk writes and outgoing messages. A node that lost its term or vote would contradict an earlier
message, and a leader includes its commit index in every AppendEntries and heartbeat.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Applied, Booted, Sent, Synced, Told, Violation


class Monotonic:
    """Records every vote, and the highest value of each monotonic counter."""

    wants = (Applied, Booted, Sent, Synced, Told)

    def __init__(self, view):
        self._view = view
        self._stored = {}
        self._votes = {}
        self._boot = {}
        self._terms = {}
        self._commits = {}
        self._commits_sent = {}
        """By node, across all terms of one boot, because the commit index belongs to the node and not to a term."""
        self._applied = {}

    def take(self, fact):
        if isinstance(fact, Applied):
            self._grow(self._applied, "applied index", fact.node, fact.upto)
            if fact.upto > self._view.replicas[fact.node].handed:
                raise Violation(f"node {fact.node} has applied {fact.upto}, which was not delivered to it")
        elif isinstance(fact, Told):
            self._grow(self._terms, "term", fact.node, fact.role.term)
            self._grow(self._commits, "commit index", fact.node, fact.role.commit_index)
            if fact.role.commit_index > len(self._view.replicas[fact.node].log):
                raise Violation(
                    f"node {fact.node} has commit index {fact.role.commit_index}, beyond the end of its log"
                )
        elif isinstance(fact, Sent):
            self._sent(fact)
        elif isinstance(fact, Synced):
            self._synced(fact)
        elif isinstance(fact, Booted):
            self._grow(self._boot, "boot epoch", fact.node, fact.boot)
            self._terms[fact.node] = self._stored.get(fact.node, (0, 0))[0]
            self._commits[fact.node] = self._commits_sent[fact.node] = self._applied[fact.node] = 0

    def _synced(self, fact):
        if fact.write.hard_state is None:
            return
        term, vote = fact.write.hard_state
        old_term, old_vote = self._stored.get(fact.node, (0, 0))
        if term < old_term or (term == old_term and old_vote not in (0, vote)):
            raise Violation(f"node {fact.node} replaces (term, vote) {(old_term, old_vote)} by {(term, vote)} on disk")
        self._stored[fact.node] = (term, vote)

    def _sent(self, fact):
        header, message = fact
        if isinstance(message, peer.AppendEntries | peer.Heartbeat):
            self._grow(self._commits_sent, "commit index sent", header.sender, message.commit_index)
            return
        if isinstance(message, peer.RequestVote):
            voted_for = header.sender
        elif isinstance(message, peer.VoteReply) and message.granted:
            voted_for = header.receiver
        else:
            return
        known = self._votes.setdefault((header.sender, header.term), voted_for)
        if known != voted_for:
            raise Violation(f"node {header.sender} votes for {known} and {voted_for} in term {header.term}")

    @staticmethod
    def _grow(highest, what, node, value):
        if value < highest.get(node, 0):
            raise Violation(f"{what} of node {node} goes back from {highest[node]} to {value}")
        highest[node] = value
