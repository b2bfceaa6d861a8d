"""The read index of a linearizable read is at least the highest index committed before it was requested (Raft
dissertation §6.4).

An index counts as committed once any node has delivered it to a state machine, or sent it to a peer as its commit
index.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import MessageSent, NodeBooted, ReadIndexRequested, ReadIndexReturned, Violation


class ReadIndexFreshness:
    """Records the cluster's commit index at the time of each read index request."""

    fact_types = (NodeBooted, ReadIndexRequested, ReadIndexReturned, MessageSent)

    def __init__(self, view):
        self._view = view
        self._highest_commit_index = 0
        self._commit_index_at_request = {}

    def observe(self, fact):
        if isinstance(fact, MessageSent):
            if isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
                self._highest_commit_index = max(self._highest_commit_index, fact.message.commit_index)
        elif isinstance(fact, ReadIndexRequested):
            commit_index = max(self._highest_commit_index, len(self._view.committed))
            self._commit_index_at_request.setdefault(fact.node, {})[fact.read_id] = commit_index
        elif isinstance(fact, ReadIndexReturned):
            commit_index = self._commit_index_at_request[fact.node].get(fact.read_id, 0)
            if 0 <= fact.last_index < commit_index:
                raise Violation(
                    f"node {fact.node} may serve a read at {fact.last_index}, requested when "
                    f"{commit_index} was committed"
                )
        elif isinstance(fact, NodeBooted):
            self._commit_index_at_request[fact.node] = {}
