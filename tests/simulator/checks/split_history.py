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
from tests.simulator.checks.facts import MessageSent, NodeBooted, ReadIndexReturned, Violation
from tests.simulator.memory_files import MemorySnapshots
from tests.simulator.memory_log import MemoryLog

WORKLOAD_KEY_PREFIX = "/written/"


class KeySetState(NamedTuple):
    applied_index: int
    keys: frozenset[str]


EMPTY_STATE = KeySetState(0, frozenset())


def capture_key_set(machine):
    return KeySetState(
        machine.applied_index, frozenset(key for key in machine.history.records if key.startswith(WORKLOAD_KEY_PREFIX))
    )


def read_keys_from_disk(disk, cluster_id):
    """The keys that `node recover` would find on the disk of a stopped node."""
    log = MemoryLog(disk.database.copy_at_batch_count(disk.database.durable_batch_count))
    last_index = log.open().last.index
    snapshots = MemorySnapshots(disk.directory, cluster_id)
    usable_snapshots = [
        snapshot_meta
        for snapshot_meta in snapshots.list_snapshots().candidates
        if log.chain_at(snapshot_meta.index) == snapshot_meta.chain
    ]
    machine = restore(snapshots.read(usable_snapshots[0])) if usable_snapshots else Machine()
    for entry in log.read(machine.applied_index + 1, last_index, 1 << 40):
        machine.apply(entry)
    return capture_key_set(machine).keys


class SplitHistoryChecks:
    """Receives the facts of `nodes`, a mapping by node ID. `check_current_states` compares their current states."""

    def __init__(self, nodes):
        self._nodes = nodes
        self._boot_counts = {}
        """By node ID: the number of starts. Unlike the boot epoch, a reverted disk does not repeat it."""
        self._confirming_leader_by_read_id = {}
        """By read ID: the leadership that has confirmed it."""
        self._last_confirming_leader_by_node = {}
        self._applied_state_by_disk = {}
        """By disk: the oldest applied state that the durable mark does not cover yet."""
        self._committed_state_by_disk = {}
        """By disk: the newest state that the durable mark covers."""
        self.comparison_count = 0

    def report_fact(self, fact):
        if isinstance(fact, NodeBooted):
            self._boot_counts[fact.node] = self._boot_counts.get(fact.node, 0) + 1
            self._last_confirming_leader_by_node.pop(fact.node, None)
            self._applied_state_by_disk.pop(self._nodes[fact.node].disk, None)
        elif isinstance(fact, MessageSent) and isinstance(fact.message, peer.ForwardReadReply):
            self._confirming_leader_by_read_id[fact.message.id] = self._leader_incarnation(
                fact.header.sender, fact.header.term
            )
        elif isinstance(fact, ReadIndexReturned) and fact.last_index >= 0:
            node = self._nodes[fact.node]
            own_leader_incarnation = self._leader_incarnation(fact.node, node.role.term)
            self._last_confirming_leader_by_node[fact.node] = self._confirming_leader_by_read_id.pop(
                (fact.node, node.boot_epoch, fact.read_id), own_leader_incarnation
            )

    def _leader_incarnation(self, leader_id, term):
        return leader_id, term, self._boot_counts.get(leader_id)

    def on_disk_reverted(self, disk):
        self._committed_state_by_disk.pop(disk, None)

    def check_current_states(self):
        states = {node: capture_key_set(node.machine) for node in self._nodes.values() if node.is_up}
        serving_nodes = [
            node
            for node in states
            if node.is_ready
            and node.condition.can_write
            and self._last_confirming_leader_by_node.get(node.node_id)
            == self._leader_incarnation(node.role.leader_id, node.role.term)
        ]
        for first_node, second_node in combinations(serving_nodes, 2):
            if (
                self._last_confirming_leader_by_node[first_node.node_id]
                == self._last_confirming_leader_by_node[second_node.node_id]
            ):
                self._compare_states(first_node.node_id, second_node.node_id, states[first_node], states[second_node])
        for node, state in states.items():
            self._check_committed_writes_kept(node, state)

    def _compare_states(self, first_node, second_node, *states):
        self.comparison_count += 1
        older_state, newer_state = sorted(states, key=lambda state: state.applied_index)
        differing_keys = (
            older_state.keys - newer_state.keys
            if older_state.applied_index < newer_state.applied_index
            else older_state.keys ^ newer_state.keys
        )
        if differing_keys:
            raise Violation(
                f"two serving nodes differ: nodes {first_node} and {second_node}, at index "
                f"{older_state.applied_index}, in {min(differing_keys)}"
            )

    def _check_committed_writes_kept(self, node, state):
        committed_state = self._committed_state_by_disk.get(node.disk, EMPTY_STATE)
        if state.applied_index >= committed_state.applied_index:
            self._check_no_committed_key_lost(node, state.keys)
            applied_state = self._applied_state_by_disk.setdefault(node.disk, state)
            if not node.disk.is_busy and node.disk.mark.read_mark().commit_index >= applied_state.applied_index:
                self._committed_state_by_disk[node.disk] = self._applied_state_by_disk.pop(node.disk)

    def check_stopped_node(self, node, cluster_id):
        """Check that the disk of a stopped node still has its committed writes."""
        self._check_no_committed_key_lost(node, read_keys_from_disk(node.disk, cluster_id))

    def _check_no_committed_key_lost(self, node, keys):
        if lost_keys := self._committed_state_by_disk.get(node.disk, EMPTY_STATE).keys - keys:
            raise Violation(f"a node has discarded committed writes: node {node.node_id} lacks {min(lost_keys)}")
