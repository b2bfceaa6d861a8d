"""A leader commits an entry by counting replicas only if the entry is from its own term. Older entries are committed
indirectly (Raft paper, §5.4.2 and Figure 8).

The check runs when a leader sends a commit index higher than any reported so far, which means that this leader advanced
it. A node may resend a commit index that it already had when its role changed.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import MessageSent, RoleReported, Violation


class CurrentTermCommitCheck:
    """Records the highest commit index that any node has reported."""

    fact_types = (MessageSent, RoleReported)

    def __init__(self, view):
        self._view = view
        self._highest_commit_index = 0

    def observe(self, fact):
        """A new commit index points to an entry of the leader's term."""
        if isinstance(fact, RoleReported):
            self._highest_commit_index = max(self._highest_commit_index, fact.role.commit_index)
        elif isinstance(fact, MessageSent) and isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
            index, header = fact.message.commit_index, fact.header
            if index <= self._highest_commit_index:
                return
            self._highest_commit_index = index
            term = self._view.replicas[header.sender].term_at(index)
            if term != header.term:
                raise Violation(
                    f"node {header.sender} leads term {header.term} and commits index {index} of term "
                    f"{term} by counting"
                )
