"""The read index of a linearizable read is at least the highest index committed before it was requested (thesis §6.4).

An index counts as committed once any node has delivered it to a state machine, or sent it to a peer as its commit
index.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Booted, ReadAnswered, ReadAsked, Sent, Violation


class ReadIndexes:
    """Records the cluster's commit index at the time of each read index request."""

    wants = (Booted, ReadAsked, ReadAnswered, Sent)

    def __init__(self, view):
        self._view = view
        self._told = 0
        self._asked = {}

    def take(self, fact):
        if isinstance(fact, Sent):
            if isinstance(fact.message, peer.AppendEntries | peer.Heartbeat):
                self._told = max(self._told, fact.message.commit_index)
        elif isinstance(fact, ReadAsked):
            committed = max(self._told, len(self._view.committed))
            self._asked.setdefault(fact.node, {})[fact.number] = committed
        elif isinstance(fact, ReadAnswered):
            committed = self._asked[fact.node].get(fact.number, 0)
            if 0 <= fact.upto < committed:
                raise Violation(
                    f"node {fact.node} may serve a read at {fact.upto}, requested when {committed} was committed"
                )
        elif isinstance(fact, Booted):
            self._asked[fact.node] = {}
