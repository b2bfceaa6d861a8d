"""The checks' model of the cluster. It is built only from facts, and is updated before any check receives a fact.

For each node, it has the log as issued by consensus, the durable log and hard state, and the role. For the cluster, it
has the committed entries. A log is a list of terms, with index i at position i - 1. Because log matching is checked,
(index, term) identifies an entry.

A purged log still counts as containing the purged entries, and a log that starts after an installed snapshot counts as
containing all earlier entries. A snapshot covers them, and checks/snapshots.py verifies that it exists.
"""

from collections import defaultdict

from danube_raft.wire.entry import KIND_CONFIGURATION, Configuration, HardState, unpack_configuration
from tests.simulator.checks.facts import (
    DiskInherited,
    EntriesDelivered,
    LogStartMoved,
    NodeBooted,
    RoleReported,
    SnapshotLoadRequested,
    SnapshotRequested,
    WriteIssued,
    WriteSynced,
)
from tests.simulator.checks.voter_sets import ConfigurationHistory


class ReplicaView:
    """One node, as observed through its messages and its disk."""

    def __init__(self):
        self.log = []
        self.durable_log = []
        self.hard_state = HardState()
        """On disk."""
        self.role = "follower"
        self.term = 0
        self.delivered_index = 0
        """The last index delivered to the state machine in this boot, or 0."""
        self.loaded_snapshot_index = 0
        """The index of the snapshot that the node was instructed to load in this boot, or 0."""
        self.purged_index = 0
        """The durable log starts after this index."""

    @property
    def state_machine_index(self):
        """The highest index given to the state machine, as an entry or in a snapshot."""
        return max(self.delivered_index, self.loaded_snapshot_index)

    def term_at(self, index):
        """Term of the entry at `index` in consensus' log, 0 if there is none."""
        return self.log[index - 1] if 0 < index <= len(self.log) else 0

    def durable_term_at(self, index):
        """Term of the entry at `index` on disk, 0 if there is none."""
        return self.durable_log[index - 1] if 0 < index <= len(self.durable_log) else 0


def _apply_write(log, write):
    if write.truncate_from:
        del log[write.truncate_from - 1 :]
    for entry in write.entries:
        assert entry.index == len(log) + 1, "the log has no gaps"
        log.append(entry.term)


def _apply_snapshot_install(log, snapshot_install, committed_terms):
    """Fill the log with the committed entries up to the snapshot's index. Keep later entries only if the log already
    has the snapshot's last entry.
    """
    index = snapshot_install.index
    if not (len(log) >= index and log[index - 1] == snapshot_install.term):
        log.clear()
    log[:index] = committed_terms[:index]


class ClusterView:
    """Every node that ever existed. A node that has left counts as permanently crashed, so its votes and
    acknowledgements remain valid. `committed[i]` is the committed entry at index i + 1.
    """

    def __init__(self, initial_voters):
        self.replicas = defaultdict(ReplicaView)
        self.configurations = ConfigurationHistory(initial_voters)
        self._initial_voters = initial_voters
        self.committed = []
        self.configuration = Configuration()
        """The newest committed configuration. Empty until the first is committed."""
        self.corrupted_nodes = set()
        """Nodes whose state a test has corrupted, until they load a correct state."""

    @property
    def voters(self):
        """The voters of the newest committed configuration; before there is one, the initial voters."""
        return self.configuration.voters or self._initial_voters

    def observe(self, fact):
        if isinstance(fact, WriteIssued):
            _apply_write(self.replicas[fact.node].log, fact.write)
            self.configurations.record_entries(fact.write.entries)
        elif isinstance(fact, WriteSynced):
            replica = self.replicas[fact.node]
            _apply_write(replica.durable_log, fact.write)
            if fact.write.hard_state is not None:
                replica.hard_state = fact.write.hard_state
        elif isinstance(fact, LogStartMoved):
            replica = self.replicas[fact.node]
            replica.purged_index = fact.index
            if fact.installed:
                committed_terms = [entry.term for entry in self.committed[: fact.index]]
                _apply_snapshot_install(replica.durable_log, fact, committed_terms)
                # Consensus appends nothing during an installation.
                _apply_snapshot_install(replica.log, fact, committed_terms)
        elif isinstance(fact, SnapshotRequested):
            self.replicas[fact.node].loaded_snapshot_index = 0
        elif isinstance(fact, DiskInherited):
            # The votes and acknowledgements of the predecessor remain valid.
            replica, previous_disk_owner = self.replicas[fact.node], self.replicas[fact.predecessor]
            replica.purged_index = fact.purged_index
            replica.durable_log = [*previous_disk_owner.durable_log[: fact.purged_index], *fact.terms]
        elif isinstance(fact, RoleReported):
            replica = self.replicas[fact.node]
            replica.role, replica.term = fact.role.role, fact.role.term
        elif isinstance(fact, NodeBooted):
            replica = self.replicas[fact.node]
            replica.log = replica.durable_log.copy()
            replica.role, replica.term, replica.delivered_index, replica.loaded_snapshot_index = (
                "follower",
                replica.hard_state.term,
                0,
                0,
            )

    def observe_after_checks(self, fact):
        """Update the state that the checks compare a fact with, after all of them have seen it."""
        if isinstance(fact, SnapshotLoadRequested):
            self.replicas[fact.node].loaded_snapshot_index = fact.index
        elif isinstance(fact, EntriesDelivered):
            self.replicas[fact.node].delivered_index = fact.entries[-1].index
            known_committed_count = len(self.committed)
            new_entries = [entry for entry in fact.entries if entry.index > known_committed_count]
            self.committed += new_entries
            for entry in new_entries:
                if entry.kind == KIND_CONFIGURATION:
                    self.configuration = unpack_configuration(entry.payload)

    def nodes_with_entry(self, index, term):
        """The nodes whose disks hold the entry."""
        return {node for node, replica in self.replicas.items() if replica.durable_term_at(index) == term}
