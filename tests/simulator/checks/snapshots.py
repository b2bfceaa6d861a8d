"""On every node, the snapshots and the log are consistent with each other at all times:

    purged ≤ older kept snapshot ≤ newest snapshot ≤ applied ≤ min(commit, durable) ≤ last

- The log is purged only up to an index that two currently readable snapshots cover. The exception is an installed
  snapshot, which alone may precede the log, and which must be readable when the log is reset.
- A loaded snapshot ends with an entry of the node's own log. An installed snapshot is always ahead of the state
  machine.
- A loaded state is bit-for-bit equal to the state that the committed log produces at the snapshot's index. Snapshots of
  the same entry are identical files on all nodes.

`needless` counts the snapshots sent to a follower that already had the entry at the sender's purge point.
state_machine_safety.py checks the right-hand part of the inequality.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import Begun, Loaded, LoadTold, PurgeIssued, Sent, SnapshotTold, Violation
from tests.simulator.checks.reference import Reference


class SnapshotsFit:
    """`good` returns (index, term) of a node's currently readable snapshots, newest last."""

    wants = (Begun, Loaded, LoadTold, PurgeIssued, Sent, SnapshotTold)

    def __init__(self, view, good=lambda _: ()):
        self._view = view
        self._good = good
        self._files = {}
        self._reference = Reference(view.committed)
        self.needless = 0

    def take(self, fact):
        if isinstance(fact, PurgeIssued):
            self._purges(fact)
        elif isinstance(fact, Begun):
            if fact.installed:
                self._begins(fact)
        elif isinstance(fact, SnapshotTold):
            self._done(fact)
        elif isinstance(fact, LoadTold):
            self._loads(fact)
        elif isinstance(fact, Loaded):
            self._loaded(fact)
        elif isinstance(fact, Sent) and isinstance(fact.message, peer.SnapshotChunk):
            self._sent(fact.header, fact.message)

    def _purges(self, fact):
        handed = self._view.replicas[fact.node].handed
        if fact.upto > handed:
            raise Violation(f"node {fact.node} purges its log up to {fact.upto}, and has applied {handed}")
        # A snapshot that is ahead of the state machine was not installed, so a restart cannot use it.
        enough = [point for point in fact.good if fact.upto <= point[0] <= handed]
        if len(enough) < 2:
            raise Violation(f"node {fact.node} purges its log up to {fact.upto}, with the snapshots {fact.good}")

    def _begins(self, fact):
        if (fact.index, fact.term) not in self._good(fact.node):
            raise Violation(f"{fact}, and no such snapshot can be read there")
        committed = self._view.committed
        if fact.index > len(committed) or committed[fact.index - 1].term != fact.term:
            raise Violation(f"{fact}, which is not committed")

    def _done(self, fact):
        done = fact.done
        handed = self._view.replicas[fact.node].handed
        if done.index > handed:
            raise Violation(f"node {fact.node} has a snapshot of {done.index}, and has applied {handed}: {done}")
        if fact.node in self._view.falsified:
            return
        point = (done.index, done.term)
        file = (done.chain, done.size_bytes, done.sha256, done.stamp_ms, done.configuration)
        if self._files.setdefault(point, file) != file:
            raise Violation(f"node {fact.node} has a different snapshot of {point} than other nodes: {done}")

    def _loads(self, fact):
        replica = self._view.replicas[fact.node]
        if fact.index < replica.purged:
            raise Violation(f"node {fact.node} loads snapshot {fact.index}, but its log starts after {replica.purged}")
        if fact.index and replica.durable_term_at(fact.index) != fact.term:
            raise Violation(f"{fact}, which its log does not hold")
        if fact.installed and fact.index <= replica.handed:
            raise Violation(f"{fact}, but its state machine is already at {replica.handed}")

    def _loaded(self, fact):
        if fact.upto != self._view.replicas[fact.node].loaded:
            raise Violation(f"node {fact.node} has loaded {fact.upto}, which consensus did not request")
        if fact.digest == self._reference.digest_at(fact.upto):
            self._view.falsified.discard(fact.node)
        elif fact.node not in self._view.falsified:
            raise Violation(f"node {fact.node} has loaded a state of {fact.upto} that does not match the log")

    def _sent(self, header, message):
        if message.offset == 0:
            sender, receiver = self._view.replicas[header.sender], self._view.replicas[header.receiver]
            first = sender.purged
            self.needless += receiver.durable_term_at(first) == sender.term_at(first)
