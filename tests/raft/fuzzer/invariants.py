"""The safety properties, checked after every output of a core. The first three are from Figure 3 of the Raft paper.

- Election Safety: a term has one leader, for which a quorum has voted durably.
- Leader Completeness: a new leader has every entry that was committed in an earlier term.
- State Machine Safety: all nodes commit and apply the same entry at each index, in every boot.
- Durability: when the first node commits an entry, the entry is on the disks of a quorum. A leader counts copies
  only for an entry of its own term (Figure 8).
- Reads: a read index covers every entry that any node had committed when the read arrived, and a quorum was not in a
  later term than the leader's then.
- Cluster time: stamps never decrease, and never outrun the time that a leader has confirmed to a read, which is what
  `lease_confirm` relies on.

Logs, configurations and votes are taken from the disks and the writes, never from a core's own bookkeeping.
"""

from collections import defaultdict
from functools import lru_cache
from typing import NamedTuple

from danube_raft.raft.read_index import NOT_LEADER
from danube_raft.wire import local
from danube_raft.wire.entry import KIND_CONFIGURATION, Entry, unpack_configuration


class Commit(NamedTuple):
    entry: Entry
    term: int
    """The term of the node that committed the entry first."""


class Read(NamedTuple):
    arrived_at: int
    min_index: int
    durable_terms: dict[int, int]


def written_log(node):
    """The node's entries by index, as they will be on its disk after the pending writes."""
    log = dict(node.disk.log)
    for write in node.disk.pending:
        if isinstance(write, local.Write):
            if write.truncate_from:
                log = {index: entry for index, entry in log.items() if index < write.truncate_from}
            log.update((entry.index, entry) for entry in write.entries)
    return log


_unpack_configuration = lru_cache(maxsize=64)(unpack_configuration)


def configuration_at(node, log, last_index):
    for index in range(last_index, node.disk.purged[0], -1):
        if log[index].kind == KIND_CONFIGURATION:
            return _unpack_configuration(log[index].payload)
    return _unpack_configuration(node.disk.snapshot_configuration[0][1])


def is_quorum(configuration, node_ids):
    groups = [group for group in (configuration.voters, configuration.outgoing) if group]
    return all(2 * len(node_ids.intersection(group)) > len(group) for group in groups)


def is_leaders_quorum(node, log, node_ids):
    """A leader uses its newest configuration, but may append another one between a decision and its output."""
    indexes = (node.core.commit_index, node.core.log.last_index)
    return any(is_quorum(configuration_at(node, log, index), node_ids) for index in indexes)


class Invariants:
    """What has happened in one run. Each `on_` method raises AssertionError if its event violates a property."""

    def __init__(self, world, counts):
        self._world = world
        self._counts = counts
        self._leader_by_term = {}
        self._voters = defaultdict(set)
        """By hard state, which is a term and a candidate: the nodes whose disk has held it."""
        self.commits = []
        """The commit of index i is at position i - 1."""
        self._reads = {}
        self._max_clock_lead_ms = 0
        """How far cluster time may be ahead of real time. Each confirmed read can lower it."""

    def on_sync(self, node):
        self._voters[node.disk.hard_state].add(node.node_id)

    def on_read(self, read_id):
        durable_terms = {node_id: node.disk.hard_state.term for node_id, node in self._world.nodes.items()}
        self._reads[read_id] = Read(self._world.now, len(self.commits), durable_terms)

    def on_output(self, node, output):
        core = node.core
        if output.role is not None and core.role == "leader" and self._leader_by_term.get(core.term) != node.node_id:
            self._check_election(node)
        if core.commit_index > len(self.commits):
            self._check_commit(node)
        for entry in output.committed:
            assert entry == self.commits[entry.index - 1].entry, f"two different entries are applied at {entry.index}"
            self._counts["entries applied before their fsync"] += entry.index > node.disk.last_index
        for read_id, index in output.read_results:
            if index != NOT_LEADER:
                self._check_read(node, self._reads[read_id], index)

    def commit_index_before(self, term):
        """The last index that was committed before any node committed one in `term` or later."""
        return next((commit.entry.index - 1 for commit in self.commits if commit.term >= term), len(self.commits))

    def forget_terms_from(self, first_term):
        """All nodes have lost these terms, so the properties apply as if the terms had never started."""
        del self.commits[self.commit_index_before(first_term) :]
        self._leader_by_term = {term: leader for term, leader in self._leader_by_term.items() if term < first_term}
        for hard_state in [hard_state for hard_state in self._voters if hard_state.term >= first_term]:
            del self._voters[hard_state]
        self._reads = dict.fromkeys(self._reads)
        self._max_clock_lead_ms = 0

    def _check_election(self, node):
        term, log = node.core.term, written_log(node)
        assert self._leader_by_term.setdefault(term, node.node_id) == node.node_id, f"term {term} has two leaders"
        configuration = configuration_at(node, log, max(log))
        assert is_quorum(configuration, self._voters[term, node.node_id]), f"term {term} was won without a quorum"
        for entry, commit_term in self.commits[node.disk.purged[0] :]:
            assert commit_term >= term or log.get(entry.index) == entry, f"the leader of term {term} lacks {entry}"
        self._counts["elections"] += 1
        self._counts["elections in joint consensus"] += bool(configuration.outgoing)

    def _check_commit(self, node):
        index, log = node.core.commit_index, written_log(node)
        holders = {
            other.node_id
            for other in self._world.nodes.values()
            if other.disk.log.get(index) == log[index] or other.disk.purged[0] >= index
        }
        assert is_leaders_quorum(node, log, holders), f"entry {index} is committed, but only on the disks of {holders}"
        if node.core.role == "leader":
            assert log[index].term == node.core.term, f"entry {index} of an earlier term is committed by counting"
        self._counts["commits by an offer"] += node.core.role == "follower"
        for entry in [log[new_index] for new_index in range(len(self.commits) + 1, index + 1)]:
            previous_stamp_ms = self.commits[-1].entry.stamp_ms if self.commits else 0
            assert previous_stamp_ms <= entry.stamp_ms, f"cluster time goes back at entry {entry.index}"
            assert entry.stamp_ms <= self._world.now + self._max_clock_lead_ms, f"entry {entry.index} outruns the clock"
            self.commits.append(Commit(entry, node.core.term))
            self._counts["commits"] += 1

    def _check_read(self, node, read, index):
        core = node.core
        if read is None:
            return  # it arrived before the disks were reverted
        assert index >= read.min_index, f"read index {index} misses the committed entry {read.min_index}"
        if core.role == "leader":
            supporters = {node_id for node_id, term in read.durable_terms.items() if term <= core.term}
            assert is_leaders_quorum(node, written_log(node), supporters), f"term {core.term} confirms a read too late"
            clock_lead_ms = core.cluster_time(self._world.now) - read.arrived_at
            self._max_clock_lead_ms = min(self._max_clock_lead_ms, clock_lead_ms)
        self._counts["confirmed reads"] += 1
