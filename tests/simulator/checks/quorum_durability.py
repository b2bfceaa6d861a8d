"""An entry is durable on a quorum when it is committed (Raft paper, §5.3; thesis §10.2.1). From then on, it stays on
enough disks that every quorum includes a node that has it.

A commit is observed when entries are delivered to a state machine, or when a leader sends its commit index to a peer.
The first condition is checked when an index is first observed as committed. The second is also checked whenever a node
truncates its durable log or installs a snapshot.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Begun, Delivered, Sent, Synced, Violation


class QuorumDurability:
    """Counts the durable copies at each new commit and each truncation."""

    wants = (Begun, Delivered, Sent, Synced)

    def __init__(self, view):
        self._view = view
        self._commit = 0
        self._ballot = view.ballots.newest(())[1]
        """The newest committed configuration."""

    def take(self, fact):
        """A newly committed entry is durable on a quorum, and a truncation leaves enough copies."""
        if isinstance(fact, Delivered):
            for entry in fact.entries:
                self._committed(fact.node, entry.index, entry.term)
        elif isinstance(fact, Sent) and isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
            index = fact.message.commit_index
            if index > self._commit:
                term = self._view.replicas[fact.header.sender].term_at(index)
                self._committed(fact.header.sender, index, term)
        elif isinstance(fact, Synced) and fact.write.truncate_from:
            first = fact.write.truncate_from
            self._keeps(first, f"node {fact.node} truncates its log from {first}")
        elif isinstance(fact, Begun) and fact.installed:
            self._keeps(fact.index + 1, f"node {fact.node} resets its log after {fact.index}")

    def _keeps(self, first, what):
        view = self._view
        for entry in view.committed[first - 1 :]:
            if self._ballot.is_won_by(view.replicas.keys() - view.holders(entry.index, entry.term)):
                raise Violation(f"{what}, and too few disks are left with {entry}, which is committed")

    def _committed(self, node, index, term):
        if index <= self._commit:
            return
        view, log = self._view, self._view.replicas[node].log
        # The leader may have started or finished a membership change since it counted the replicas.
        ballots = view.ballots.since(log, self._commit)
        self._commit, self._ballot = index, view.ballots.newest(log, index)[1]
        holders = view.holders(index, term)
        lacking = view.replicas.keys() - holders
        if self._ballot.is_won_by(lacking) or not any(ballot.is_won_by(holders) for ballot in ballots):
            raise Violation(
                f"node {node} treats index {index} of term {term} as committed; {len(holders & self._ballot.all)} of "
                f"{len(self._ballot.all)} disks hold it"
            )
