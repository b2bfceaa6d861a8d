"""A simulation in which the disk of one node is reverted to an older copy, as by a VM or volume rollback.

    all nodes  ──►  copy the disk  ──►  the first side and that node  ──►  revert the disk
                                   ──►  the second side and that node ──►  all nodes

Each side forms a quorum with the reverted node, so both acknowledge writes, often in the same term. The seed chooses
how long each side runs, how many elections it holds, whether the nodes purge their logs, and whether the absent side is
stopped, partitioned or paused. Finally an operator replaces the nodes that have exited, and all nodes must serve.

The other checks of the simulator assume a single history. This simulation uses `checks/split_history.py` instead.
"""

from danube_raft.node.handler import PROCESSES
from tests.simulator.checks.facts import Violation
from tests.simulator.scenario import CLUSTER_ID, Scenario
from tests.simulator.schedule import SECOND

HISTORY_CONFLICT_REASON = "history conflict"
EFFECTS = ("disks_reverted", "history_conflicts", "conflicts_after_a_purge", "serving_nodes_compared")
"""The effects that must occur at least once across many simulations."""


class RevertedDiskSimulation(Scenario):
    name = "reverted disk"

    def _create_node(self, member, predecessor):
        node = super()._create_node(member, predecessor)
        node.on_history_conflict = self._stop_on_history_conflict
        return node

    def _stop_on_history_conflict(self, node):
        if not self.effects["disks_reverted"]:
            raise Violation(f"node {node.node_id} reports a history conflict before any disk was reverted")
        self.effects["history_conflicts"] += 1
        self.effects["conflicts_after_a_purge"] += any(
            other.disk.log_bounds[0] > node.disk.log_bounds[1]
            for other in self._fleet.active_nodes
            if other.role.role == "leader"
        )
        node.stop_permanently(HISTORY_CONFLICT_REASON)
        self._history_checker.check_stopped_node(node, CLUSTER_ID)

    # ---------------------------------------------------------------- the scenario

    def run(self):
        """Raises Violation, or whatever the product raises."""
        rng = self._rng
        reverted_node, *others = rng.sample(self._fleet.started_nodes, self._initial_member_count)
        first_partition_nodes, second_partition_nodes = others[::2], others[1::2]
        self._start_nodes(self._fleet.started_nodes)
        self._wait_for("the cluster to start", self._is_converged)
        self._run_for(rng.randrange(SECOND))

        self._take_offline(second_partition_nodes)
        reverted_node.crash()
        disk_image, boot_epoch = reverted_node.disk.copy_image(), reverted_node.boot_epoch
        self._run_workload_on_nodes([reverted_node, *first_partition_nodes])

        self._take_offline(first_partition_nodes)
        reverted_node.crash()
        self.trace.add(self.schedule.now, "fault", "revert_disk", f"node {reverted_node.node_id}")
        self.effects["disks_reverted"] += 1
        reverted_node.disk.revert(disk_image)
        reverted_node.boot_epoch, reverted_node.may_have_lost_data = boot_epoch, True
        self._history_checker.on_disk_reverted(reverted_node.disk)
        self._network.heal()
        self._partition(first_partition_nodes)
        self._run_workload_on_nodes([reverted_node, *second_partition_nodes])

        self._network.heal()
        self._network.degrade(rng.choice((0.0, 0.0, 0.2)), rng.choice((0.0, 0.1)), rng.choice((0.0, 0.1)), 0)
        self._run_workload_on_nodes(self._fleet.active_nodes)
        self._network.heal()
        self._run_for(3 * SECOND)
        self._replace_stopped_nodes()
        self.effects["serving_nodes_compared"] += self._history_checker.comparison_count

    def _take_offline(self, nodes):
        """Stop, pause or only partition each of these nodes."""
        self._partition(nodes)
        for node in nodes:
            fault_kind = self._rng.choice(("stop", "stop", "pause", "partition"))
            if fault_kind == "stop":
                node.crash()
            elif fault_kind == "pause":
                for process_name in PROCESSES:
                    node.pause(process_name)

    def _partition(self, nodes):
        self._network.partition({node.node_id for node in nodes}, reset=False)

    def _run_workload_on_nodes(self, nodes):
        """Run the workload on these nodes for a while, with restarts. Each restart adds at least one term."""
        rng = self._rng
        for restart_number in range(rng.choice((1, 1, 1, 2, 3))):
            if restart_number:
                for node in rng.sample(nodes, rng.randint(1, len(nodes))):
                    node.crash()
            self._start_nodes(nodes)
            self._write_chance = rng.choice((0.0, 0.1, 0.9, 0.9))
            self._run_for(rng.randrange(SECOND // 2, 3 * SECOND))

    def _replace_stopped_nodes(self):
        """Replace the nodes that exited with a conflict. Quorum loss needs `node recover`, which is not simulated."""
        hosts = list(self._fleet.nodes_by_endpoint.values())
        stopped_nodes = [node for node in hosts if node.removal_reason == HISTORY_CONFLICT_REASON]
        members = [node for node in hosts if node.is_ready and node.role.is_member]
        if not any(node.role.role == "leader" for node in members):
            # A node with a new ID has no vote in the old configuration, which its replacement may still need.
            members = [node for node in members if node.node_id <= self._initial_member_count]
        if len(members) <= len(hosts) // 2:
            if not stopped_nodes:
                raise Violation("no progress after the faults, although no node has reported a conflict")
            return
        self._start_nodes([self._fleet.add_empty_node_on_host(node) for node in stopped_nodes])
        self._write_chance = 0.0
        self._wait_for("all nodes to serve the same state", self._is_converged)
