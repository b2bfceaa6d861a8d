"""A simulation in which the disk of one node is reverted to an older copy, as by a VM or volume rollback.

    all nodes  ──►  copy the disk  ──►  the first side and that node  ──►  revert the disk
                                   ──►  the second side and that node ──►  all nodes

Each side forms a quorum with the reverted node, so both acknowledge writes, often in the same term. The seed chooses
how long each side runs, how many elections it holds, whether the nodes purge their logs, and whether the absent side is
stopped, partitioned or paused. Finally an operator replaces the nodes that have exited, and all nodes must serve.

The other checks of the simulator assume a single history. This simulation uses `checks/split_history.py` instead.
"""

import random
from collections import Counter
from dataclasses import replace
from itertools import count

from danube_raft.config import Config
from danube_raft.node.handler import PROCESSES
from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.entry import BootstrapRecord, Configuration, pack_configuration
from tests.simulator.application import Application
from tests.simulator.checks.facts import Violation
from tests.simulator.checks.split_history import WORKLOAD_KEY_PREFIX, SplitHistoryChecks, capture_key_set
from tests.simulator.client import Client
from tests.simulator.environment import NodeEnvironment
from tests.simulator.fleet import Fleet, make_member
from tests.simulator.network import Network
from tests.simulator.node import Node
from tests.simulator.schedule import MS, SECOND, Schedule
from tests.simulator.trace import Trace

CLUSTER_ID = 77
CHECK_INTERVAL_US = 10 * MS
REQUEST_TIMEOUT_MS = 300
RECOVERY_TIMEOUT_US = 60 * SECOND
HISTORY_CONFLICT_REASON = "history conflict"
EFFECTS = ("disks_reverted", "history_conflicts", "conflicts_after_a_purge", "serving_nodes_compared")
"""The effects that must occur at least once across many simulations."""


def choose_config(rng, node_count):
    config = Config(
        slow_request_ms=0,
        heartbeat_ms=50,
        election_min_ms=300,
        election_max_ms=600,
        retry_min_ms=20,
        retry_max_ms=100,
        seed_nodes=tuple(make_member(host, host).raft_addr for host in range(1, node_count + 1)),
    )
    if rng.random() < 0.5:
        config = replace(config, snapshot_log_bytes=300, snapshot_backoff_max_ms=50, snapshot_tail_entries=0)
    return config


class RevertedDiskSimulation:
    """One run. `effects` counts what has happened."""

    def __init__(self, seed, print_trace_line=None):
        self._seed = seed
        self._rng = self._make_rng("scenario")
        self.schedule, self.trace, self.effects = Schedule(), Trace(print_trace_line), Counter()
        node_ids = tuple(range(1, self._rng.choice((3, 3, 5)) + 1))
        self._config = choose_config(self._rng, len(node_ids))
        self._bootstrap_record = BootstrapRecord(
            CLUSTER_ID, 1, pack_configuration(Configuration(tuple(map(make_member, node_ids, node_ids)))), 1
        )
        self._network = Network(
            self.schedule,
            self._make_rng("network"),
            node_ids,
            lambda receiver, frame: self._fleet.nodes[receiver].receive_from_peer(frame),
            lambda sender, receiver: self._fleet.nodes[sender].link_down(receiver),
        )
        self._env = NodeEnvironment(
            self.schedule,
            self.trace,
            self._network,
            report_fact=lambda fact: self._history_checker.report_fact(fact),  # noqa: PLW0108 -- the checks need the nodes, which need this
            send_to_client=self._deliver_response,
            node_id_at=lambda address: self._fleet.node_id_at(address),  # noqa: PLW0108 -- as above
            on_node_stopped=lambda _node_id: None,
            public_key_for=lambda _envelope: "",
            keys=None,
            assign_new_id=self._restart_with_new_node_id,
        )
        self._initial_member_count = len(node_ids)
        self._fleet = Fleet(len(node_ids), 0, self._create_node)
        self._history_checker = SplitHistoryChecks(self._fleet.nodes)
        self._clients = {}
        self._client_number_counter = count()
        self._write_chance = 0.5

    def _make_rng(self, stream_name):
        return random.Random(f"{self._seed}/reverted disk/{stream_name}")

    def _create_node(self, member, predecessor):
        if member.node_id > self._initial_member_count:
            self._network.add_node(member.node_id)
        rng = self._make_rng(f"node {member.node_id}")
        node = Node(member, self._config, self._bootstrap_record, self._env, rng, predecessor=predecessor)
        node.on_history_conflict = self._stop_on_history_conflict
        return node

    def _restart_with_new_node_id(self, node_id):
        replacement_node = self._fleet.assign_new_id(self._fleet.nodes[node_id])
        self.schedule.after(50 * MS, replacement_node.boot_if_down, 0)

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

    def _start_nodes(self, nodes):
        for node in nodes:
            node.resume()
            node.boot_if_down(node.boot_epoch)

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

    def _is_converged(self):
        hosts = self._fleet.nodes_by_endpoint.values()
        return all(node.is_ready for node in hosts) and len({capture_key_set(node.machine) for node in hosts}) == 1

    def _wait_for(self, description, is_condition_met):
        deadline = self.schedule.now + RECOVERY_TIMEOUT_US
        while not is_condition_met():
            if self.schedule.now >= deadline:
                raise Violation(f"no progress after the faults while waiting for {description}")
            self._run_for(CHECK_INTERVAL_US)

    def _run_for(self, duration_us):
        deadline = self.schedule.now + duration_us
        while self.schedule.now < deadline:
            if self._rng.random() < 0.3:
                self._send_request()
            self.schedule.run_until(self.schedule.now + CHECK_INTERVAL_US)
            self._history_checker.check_current_states()

    # ---------------------------------------------------------------- clients

    def _send_request(self):
        """Each request has its own session, because a session would wait for the revisions of the other history."""
        client_number = next(self._client_number_counter)
        endpoint = self._rng.choice(list(self._fleet.nodes_by_endpoint))
        client = Client(
            client_number,
            (endpoint,),
            self.schedule,
            Application(self._rng),
            self._send_to_node,
            lambda _operation: None,
        )
        self._clients[client.envelope] = client
        if self._rng.random() < self._write_chance:
            client.invoke("put", (f"{WORKLOAD_KEY_PREFIX}{client_number}", b""), None, REQUEST_TIMEOUT_MS)
        else:
            client.invoke("get", (WORKLOAD_KEY_PREFIX,), LINEARIZABLE, REQUEST_TIMEOUT_MS)

    def _send_to_node(self, client_number, endpoint, body):
        node = self._fleet.nodes_by_endpoint[endpoint]
        if node.is_serving:
            self.schedule.after(200, node.receive_from_client, (b"client-%d" % client_number, b""), body)
        return node.is_serving

    def _deliver_response(self, node_id, envelope, body, sent_at):
        self.schedule.after(200, self._clients[envelope].receive_reply, body, node_id, sent_at)
