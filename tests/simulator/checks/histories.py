"""The invariants that hold even after a reverted disk has split the cluster's history.

- No two serving nodes differ at one applied index. A node serves from the moment a leader has confirmed a read for it,
  and is compared with all nodes for which the same leader has done so. A node that has not reached that leader yet
  cannot have detected anything.
- A node never loses a write that its own disk has recorded as committed, unless that disk is the reverted one.

Clients only create keys, each with a unique name, so the set of keys identifies a history.
"""

from itertools import combinations
from typing import NamedTuple

from danube_raft.kv.machine import Machine
from danube_raft.kv.restorer import restore
from danube_raft.wire import peer
from tests.simulator.checks.facts import Booted, ReadAnswered, Sent, Violation
from tests.simulator.memory_files import MemorySnapshots
from tests.simulator.memory_log import MemoryLog

PREFIX = "/written/"


class State(NamedTuple):
    applied_index: int
    keys: frozenset[str]


EMPTY = State(0, frozenset())


def state_of(machine):
    return State(machine.applied_index, frozenset(key for key in machine.history.records if key.startswith(PREFIX)))


def stored_keys(disk, cluster_id):
    """The keys that `node recover` would find on the disk of a stopped node."""
    log = MemoryLog(disk.database.older(disk.database.age))
    last_index = log.open().last.index
    snapshots = MemorySnapshots(disk.folder, cluster_id)
    usable = [meta for meta in snapshots.list_snapshots().candidates if log.chain_at(meta.index) == meta.chain]
    machine = restore(snapshots.read(usable[0])) if usable else Machine()
    for entry in log.read(machine.applied_index + 1, last_index, 1 << 40):
        machine.apply(entry)
    return state_of(machine).keys


class HistoryChecks:
    """Receives the facts of `nodes`, a mapping by node ID. `check` compares their current states."""

    def __init__(self, nodes):
        self._nodes = nodes
        self._starts = {}
        """By node ID: the number of starts. Unlike the boot epoch, a reverted disk does not repeat it."""
        self._read_leaders = {}
        """By read ID: the leadership that has confirmed it."""
        self._serving_under = {}
        self._applied = {}
        """By disk: the oldest applied state that the durable mark does not cover yet."""
        self._committed = {}
        """By disk: the newest state that the durable mark covers."""
        self.comparisons = 0

    def tell(self, fact):
        if isinstance(fact, Booted):
            self._starts[fact.node] = self._starts.get(fact.node, 0) + 1
            self._serving_under.pop(fact.node, None)
            self._applied.pop(self._nodes[fact.node].disk, None)
        elif isinstance(fact, Sent) and isinstance(fact.message, peer.ForwardReadReply):
            self._read_leaders[fact.message.id] = self._leadership(fact.header.sender, fact.header.term)
        elif isinstance(fact, ReadAnswered) and fact.upto >= 0:
            node = self._nodes[fact.node]
            own = self._leadership(fact.node, node.role.term)
            self._serving_under[fact.node] = self._read_leaders.pop((fact.node, node.boots, fact.number), own)

    def _leadership(self, leader_id, term):
        return leader_id, term, self._starts.get(leader_id)

    def disk_reverted(self, disk):
        self._committed.pop(disk, None)

    def check(self):
        states = {node: state_of(node.machine) for node in self._nodes.values() if node.up}
        serving = [
            node
            for node in states
            if node.is_ready
            and self._serving_under.get(node.node_id) == self._leadership(node.role.leader_id, node.role.term)
        ]
        for one, other in combinations(serving, 2):
            if self._serving_under[one.node_id] == self._serving_under[other.node_id]:
                self._compare(one.node_id, other.node_id, states[one], states[other])
        for node, state in states.items():
            self._check_committed(node, state)

    def _compare(self, one, other, *states):
        self.comparisons += 1
        older, newer = sorted(states, key=lambda state: state.applied_index)
        differing = older.keys - newer.keys if older.applied_index < newer.applied_index else older.keys ^ newer.keys
        if differing:
            raise Violation(
                f"two serving nodes differ: nodes {one} and {other}, at index {older.applied_index}, in {min(differing)}"
            )

    def _check_committed(self, node, state):
        committed = self._committed.get(node.disk, EMPTY)
        if state.applied_index >= committed.applied_index:
            self._require_keys(node, state.keys)
            applied = self._applied.setdefault(node.disk, state)
            if not node.disk.is_busy and node.disk.mark.read_mark().commit_index >= applied.applied_index:
                self._committed[node.disk] = self._applied.pop(node.disk)

    def check_stopped(self, node, cluster_id):
        """Check that the disk of a stopped node still has its committed writes."""
        self._require_keys(node, stored_keys(node.disk, cluster_id))

    def _require_keys(self, node, keys):
        if lost := self._committed.get(node.disk, EMPTY).keys - keys:
            raise Violation(f"a node has discarded committed writes: node {node.node_id} lacks {min(lost)}")
