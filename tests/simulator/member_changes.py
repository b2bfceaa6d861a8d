"""Membership changes under load and faults. Nodes join, are removed, promoted and demoted, and move to other hosts.
Disks are lost, and the node that then starts on the host replaces the lost member automatically.

No change may cause permanent quorum loss, which no consensus algorithm survives:

- Disks are lost only while no change is in progress, and always on fewer than half of the voters.
- Until all lost members are replaced, no member is removed, demoted or moved, because a replacement finds the member
  that it replaces by address.
"""

from collections import Counter

from danube_raft.wire.entry import LEARNER, VOTER, BootstrapRecord, Configuration, pack_configuration
from tests.simulator.schedule import SECOND
from tests.simulator.settings import MAX_NODES
from tests.simulator.snapshot_faults import NO_TARGET

MEMBER_EFFECT_PREFIX = "members: "
"""The prefix of the effects that membership changes count."""
DATA_LOSS_KINDS = ("lose_disks", "lose_data", "restore_old_disk")
CHANGE_KINDS = ("add", "add", "add", "remove", "remove", "promote", "demote", "transfer", "move", *2 * DATA_LOSS_KINDS)
CHANGE_KIND_SETS = (CHANGE_KINDS, DATA_LOSS_KINDS, (*DATA_LOSS_KINDS, "add", "move"))
"""Each simulation uses one set. Disks are lost only in a stable cluster, which is rare with all kinds enabled."""
DISK_LOST_REASON = "its disk is lost"
VOTERS_MIN = 3
"""A cluster with fewer voters cannot tolerate the loss of one."""
CONCURRENT_CHANGE_COUNTS = (1, 1, 2, 3)
LEARNER_CHANCE = 0.3
MAX_DOWNTIME_US = 2 * SECOND


class MemberChanges:
    """Injects membership changes. `start_operator(action, node)` starts an operator that requests one change."""

    def __init__(self, fleet, scheduler, view, cluster_id, rng, start_operator):
        self.counts = Counter()
        self._fleet = fleet
        self._schedule = scheduler
        self._cluster_view = view
        self._cluster_id = cluster_id
        self._change_kinds = rng.choice(CHANGE_KIND_SETS)
        self._start_operator = start_operator
        self._operators = []

    def inject_changes(self, rng):
        """Start one change or several concurrent changes. Returns their description."""
        if not self._cluster_view.configuration.members:
            return NO_TARGET
        descriptions = []
        for _ in range(rng.choice(CONCURRENT_CHANGE_COUNTS)):
            kind = rng.choice(self._change_kinds)
            description = getattr(self, f"_{kind}")(rng)
            if description:
                self.counts[MEMBER_EFFECT_PREFIX + kind] += 1
                descriptions.append(description)
        return ", ".join(descriptions) or NO_TARGET

    def can_lose_state(self):
        """Whether the cluster still has a quorum of electable voters if any one node loses its state."""
        return len(self._cluster_view.configuration.voters) >= VOTERS_MIN and self._is_stable()

    def stop(self):
        for operator in self._operators:
            operator.stop()

    def is_settled(self):
        """Whether the active nodes are exactly the members, at their recorded addresses, with no change in progress."""
        configuration = self._cluster_view.configuration
        members = {(member.node_id, member.raft_addr) for member in configuration.members}
        active_ids_and_addresses = {(node.node_id, node.address) for node in self._fleet.active_nodes}
        return (
            not configuration.outgoing
            and members == active_ids_and_addresses
            and not any(operator.is_busy for operator in self._operators)
        )

    # ---------------------------------------------------------------- current membership

    def _members(self):
        return list(self._cluster_view.configuration.members)

    def _node_for(self, member):
        return next(node for node in self._fleet.started_nodes if node.node_id == member.node_id)

    def _has_lost_member(self):
        nodes = [self._node_for(member) for member in self._members()]
        return any(
            node.removal_reason or node.may_have_lost_data or not node.disk.has_recoverable_state for node in nodes
        )

    def _is_stable(self):
        are_operators_settled = all(
            operator.last_attempt_expires_at <= self._schedule.now for operator in self._operators
        )
        return are_operators_settled and self.is_settled() and not self._has_lost_member()

    # ---------------------------------------------------------------- nodes

    def _start_empty_node(self, host, rng, *, learner=False):
        """Start a node on an empty disk, with the bootstrap record that a member would have sent to it."""
        node = self._fleet.add_empty_node_on_host(host)
        members = self._members()
        configuration = pack_configuration(Configuration(tuple(members)))
        node.bootstrap_record = BootstrapRecord(self._cluster_id, members[0].node_id, configuration, 1, learner)
        self._schedule.after(rng.randrange(MAX_DOWNTIME_US), node.boot_if_down, 0)
        return node

    def _add(self, rng):
        free_hosts = self._fleet.free_hosts
        if not free_hosts or len(self._fleet.active_nodes) >= MAX_NODES:
            return ""
        learner = rng.random() < LEARNER_CHANCE
        node = self._start_empty_node(rng.choice(free_hosts), rng, learner=learner)
        return f"node {node.node_id} joins{' as a learner' if learner else ''} at {node.address}"

    def _choose_expendable_voters(self, rng):
        """Choose a minority of the voters at random. Returns no voters unless the cluster is stable."""
        voters = [self._node_for(member) for member in self._members() if member.kind == VOTER]
        max_count = (len(voters) - 1) // 2
        return rng.sample(voters, rng.randint(1, max_count)) if max_count and self._is_stable() else []

    def _lose_disks(self, rng):
        victims = self._choose_expendable_voters(rng)
        for node in victims:
            node.stop_permanently(DISK_LOST_REASON)
        successor_ids = [self._start_empty_node(node, rng).node_id for node in victims]
        return f"nodes {_node_ids(victims)} lose their disks, nodes {successor_ids} start there" if victims else ""

    def _lose_data(self, rng):
        """Roll back the log, or corrupt the durable mark, on a minority of the voters."""
        victims = []
        for node in self._choose_expendable_voters(rng):
            node.crash()
            if (rng.choice((node.disk.roll_back_log, node.disk.corrupt_mark))()) is not None:
                node.may_have_lost_data = True
                victims.append(node)
            self._schedule.after(rng.randrange(MAX_DOWNTIME_US), node.boot_if_down, node.boot_epoch)
        return f"the disks of nodes {_node_ids(victims)} have lost acknowledged data" if victims else ""

    def _restore_old_disk(self, rng):
        """Remount a lost volume after a node with an empty directory has replaced it."""
        nodes_by_address = {node.address: node for node in self._choose_expendable_voters(rng)}
        lost_nodes = [
            candidate
            for candidate in self._fleet.started_nodes
            if candidate.removal_reason == DISK_LOST_REASON and candidate.address in nodes_by_address
        ]
        if not lost_nodes:
            return ""
        node = rng.choice(lost_nodes)
        self._fleet.restore_old_disk(node)
        node.may_have_lost_data = True
        self._schedule.after(rng.randrange(MAX_DOWNTIME_US), node.boot_if_down, node.boot_epoch)
        return f"the old disk of node {node.node_id} replaces the disk of node {nodes_by_address[node.address].node_id}"

    def _move(self, rng):
        free_hosts = self._fleet.free_hosts
        if not free_hosts or self._has_lost_member():
            return ""
        node, host = rng.choice(self._fleet.active_nodes), rng.choice(free_hosts)
        node.crash()
        self._fleet.swap_hosts(node, host)
        self._schedule.after(rng.randrange(MAX_DOWNTIME_US), node.boot_if_down, node.boot_epoch)
        return f"node {node.node_id} has moved to {node.address}"

    # ---------------------------------------------------------------- requests

    def _request_change(self, action, members, rng):
        if not members or (action in ("remove", "demote") and self._has_lost_member()):
            return ""
        member = rng.choice(members)
        self._operators.append(self._start_operator(action, rng.choice((member.raft_addr, str(member.node_id)))))
        return f"{action} node {member.node_id}"

    def _remove(self, rng):
        return self._request_change("remove", self._members(), rng)

    def _promote(self, rng):
        learners = [member for member in self._members() if member.kind == LEARNER]
        return self._request_change("promote", learners, rng)

    def _demote(self, rng):
        voters = [member for member in self._members() if member.kind == VOTER]
        return self._request_change("demote", voters, rng)

    def _transfer(self, rng):
        return self._request_change("transfer", self._members(), rng)


def _node_ids(nodes):
    return [node.node_id for node in nodes]
