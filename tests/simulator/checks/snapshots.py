"""On every node, the snapshots and the log are consistent with each other at all times:

    purged ≤ older kept snapshot ≤ newest snapshot ≤ min(applied, durable)

- The log is purged only up to an index that two currently readable snapshots cover. The exception is an installed
  snapshot, which alone may precede the log, and which must be readable when the log is reset.
- A loaded snapshot ends with an entry of the node's own log. An installed snapshot is always ahead of the state
  machine.
- A loaded state is bit-for-bit equal to the state that the committed log produces at the snapshot's index. Snapshots of
  the same entry are identical files on all nodes.

`needless_transfer_count` counts the snapshots sent to a follower that already had the entry at the sender's purge
point.
"""

from danube_raft.wire import peer
from tests.simulator.checks.facts import (
    LogStartMoved,
    MessageSent,
    PurgeIssued,
    SnapshotLoaded,
    SnapshotLoadRequested,
    SnapshotReported,
    Violation,
)
from tests.simulator.checks.reference import ReferenceState


class SnapshotConsistency:
    """`readable_snapshots` returns (index, term) of a node's currently readable snapshots, newest last."""

    fact_types = (LogStartMoved, SnapshotLoaded, SnapshotLoadRequested, PurgeIssued, MessageSent, SnapshotReported)

    def __init__(self, view, readable_snapshots=lambda _: ()):
        self._view = view
        self._readable_snapshots = readable_snapshots
        self._file_fingerprints = {}
        self._reference_state = ReferenceState(view.committed)
        self.needless_transfer_count = 0

    def observe(self, fact):
        if isinstance(fact, PurgeIssued):
            self._check_purge(fact)
        elif isinstance(fact, LogStartMoved):
            if fact.installed:
                self._check_install(fact)
        elif isinstance(fact, SnapshotReported):
            self._check_reported_snapshot(fact)
        elif isinstance(fact, SnapshotLoadRequested):
            self._check_load_request(fact)
        elif isinstance(fact, SnapshotLoaded):
            self._check_loaded_state(fact)
        elif isinstance(fact, MessageSent) and isinstance(fact.message, peer.SnapshotChunk):
            self._count_needless_transfer(fact.header, fact.message)

    def _check_purge(self, fact):
        state_machine_index = self._view.replicas[fact.node].state_machine_index
        if fact.last_index > state_machine_index:
            raise Violation(
                f"node {fact.node} purges its log up to {fact.last_index}, and has applied {state_machine_index}"
            )
        # A snapshot that is ahead of the state machine was not installed, so a restart cannot use it.
        covering_snapshots = [
            index_and_term
            for index_and_term in fact.snapshots
            if fact.last_index <= index_and_term[0] <= state_machine_index
        ]
        if len(covering_snapshots) < 2:
            raise Violation(
                f"node {fact.node} purges its log up to {fact.last_index}, with the snapshots {fact.snapshots}"
            )

    def _check_install(self, fact):
        if (fact.index, fact.term) not in self._readable_snapshots(fact.node):
            raise Violation(f"{fact}, and no such snapshot can be read there")
        committed_entries = self._view.committed
        if fact.index > len(committed_entries) or committed_entries[fact.index - 1].term != fact.term:
            raise Violation(f"{fact}, which is not committed")

    def _check_reported_snapshot(self, fact):
        snapshot = fact.snapshot
        state_machine_index = self._view.replicas[fact.node].state_machine_index
        if snapshot.index > state_machine_index:
            raise Violation(
                f"node {fact.node} has a snapshot of {snapshot.index}, "
                f"and has applied {state_machine_index}: {snapshot}"
            )
        if self._view.replicas[fact.node].durable_term_at(snapshot.index) != snapshot.term:
            raise Violation(f"node {fact.node} has a snapshot of {snapshot.index}, which is ahead of its durable log")
        if fact.node in self._view.corrupted_nodes:
            return
        index_and_term = (snapshot.index, snapshot.term)
        file_fingerprint = (
            snapshot.chain,
            snapshot.size_bytes,
            snapshot.sha256,
            snapshot.stamp_ms,
            snapshot.configuration,
        )
        if self._file_fingerprints.setdefault(index_and_term, file_fingerprint) != file_fingerprint:
            raise Violation(
                f"node {fact.node} has a different snapshot of {index_and_term} than other nodes: {snapshot}"
            )

    def _check_load_request(self, fact):
        replica = self._view.replicas[fact.node]
        if fact.index < replica.purged_index:
            raise Violation(
                f"node {fact.node} loads snapshot {fact.index}, but its log starts after {replica.purged_index}"
            )
        if fact.index and replica.durable_term_at(fact.index) != fact.term:
            raise Violation(f"{fact}, which its log does not hold")
        if fact.installed and fact.index <= replica.state_machine_index:
            raise Violation(f"{fact}, but its state machine is already at {replica.state_machine_index}")

    def _check_loaded_state(self, fact):
        if fact.last_index != self._view.replicas[fact.node].loaded_snapshot_index:
            raise Violation(f"node {fact.node} has loaded {fact.last_index}, which consensus did not request")
        if fact.digest == self._reference_state.digest_at(fact.last_index):
            self._view.corrupted_nodes.discard(fact.node)
        elif fact.node not in self._view.corrupted_nodes:
            raise Violation(f"node {fact.node} has loaded a state of {fact.last_index} that does not match the log")

    def _count_needless_transfer(self, header, message):
        if message.offset == 0:
            sender, receiver = self._view.replicas[header.sender], self._view.replicas[header.receiver]
            purged_index = sender.purged_index
            self.needless_transfer_count += receiver.durable_term_at(purged_index) == sender.term_at(purged_index)
