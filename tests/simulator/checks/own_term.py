"""A leader commits an entry by counting replicas only if the entry is from its own term. Older entries are committed
indirectly (Raft paper, §5.4.2 and Figure 8).

The check runs when a leader sends a commit index higher than any reported so far, which means that this leader advanced
it. A node may resend a commit index that it already had when its role changed.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Sent, Told, Violation


class OwnTerm:
    """Records the highest commit index that any node has reported."""

    wants = (Sent, Told)

    def __init__(self, view):
        self._view = view
        self._told = 0

    def take(self, fact):
        """A new commit index points to an entry of the leader's term."""
        if isinstance(fact, Told):
            self._told = max(self._told, fact.role.commit_index)
        elif isinstance(fact, Sent) and isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
            index, header = fact.message.commit_index, fact.header
            if index <= self._told:
                return
            self._told = index
            term = self._view.replicas[header.sender].term_at(index)
            if term != header.term:
                raise Violation(
                    f"node {header.sender} leads term {header.term} and commits index {index} of term {term} by counting"
                )
