"""The base of the scripted simulations: a cluster, and clients that create keys."""

import random
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import count

from danube_raft.config import Config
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


class Scenario:
    """One run. `effects` counts what has happened."""

    name = ""
    is_supervised = False
    """Whether the nodes run under the real watchdog and restart policy (`supervisor.py`)."""
    network_class = Network

    def __init__(self, seed, print_trace_line=None):
        self._seed = seed
        self._rng = self._make_rng("scenario")
        self.schedule, self.trace, self.effects = Schedule(), Trace(print_trace_line), Counter()
        self._initial_configuration = Configuration(self._choose_members())
        node_ids = tuple(member.node_id for member in self._initial_configuration.members)
        self._config = self._choose_config(len(node_ids))
        self._bootstrap_record = BootstrapRecord(CLUSTER_ID, 1, pack_configuration(self._initial_configuration), 1)
        self._network = self.network_class(
            self.schedule,
            self._make_rng("network"),
            node_ids,
            lambda receiver, frame: self._find_node(receiver).receive_from_peer(frame),
            lambda sender, receiver: self._find_node(sender).link_down(receiver),
        )
        self._env = NodeEnvironment(
            self.schedule,
            self.trace,
            self._network,
            report_fact=self._report_fact,
            send_to_client=self._deliver_response,
            node_id_at=self._network_id_at,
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
        return random.Random(f"{self._seed}/{self.name}/{stream_name}")

    def _choose_members(self):
        return tuple(make_member(node_id, node_id) for node_id in range(1, self._rng.choice((3, 3, 5)) + 1))

    def _choose_config(self, node_count):
        return choose_config(self._rng, node_count)

    def _report_fact(self, fact):
        self._history_checker.report_fact(fact)

    def _find_node(self, network_id):
        return self._fleet.nodes[network_id]

    def _network_id_at(self, address):
        return self._fleet.node_id_at(address)

    def _nodes_by_endpoint(self):
        return self._fleet.nodes_by_endpoint

    def _on_operation_complete(self, endpoint, operation):
        """Called with the outcome of each request."""

    def _create_node(self, member, predecessor):
        if member.node_id > self._initial_member_count:
            self._network.add_node(member.node_id)
        rng = self._make_rng(f"node {member.node_id}")
        node = Node(member, self._config, self._bootstrap_record, self._env, rng, predecessor=predecessor)
        node.is_supervised = self.is_supervised
        return node

    def _restart_with_new_node_id(self, node_id):
        replacement_node = self._fleet.assign_new_id(self._fleet.nodes[node_id])
        self.schedule.after(50 * MS, replacement_node.boot_if_down, 0)

    def _start_nodes(self, nodes):
        for node in nodes:
            node.resume()
            node.boot_if_down(node.boot_epoch)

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
        endpoint = self._rng.choice(list(self._nodes_by_endpoint()))
        client = Client(
            client_number,
            (endpoint,),
            self.schedule,
            Application(self._rng),
            self._send_to_node,
            partial(self._on_operation_complete, endpoint),
        )
        self._clients[client.envelope] = client
        if self._rng.random() < self._write_chance:
            client.invoke("put", (f"{WORKLOAD_KEY_PREFIX}{client_number}", b""), None, REQUEST_TIMEOUT_MS)
        else:
            client.invoke("get", (WORKLOAD_KEY_PREFIX,), LINEARIZABLE, REQUEST_TIMEOUT_MS)

    def _send_to_node(self, client_number, endpoint, body):
        node = self._nodes_by_endpoint()[endpoint]
        if node.is_serving:
            self.schedule.after(200, node.receive_from_client, (b"client-%d" % client_number, b""), body)
        return node.is_serving

    def _deliver_response(self, node_id, envelope, body, sent_at):
        self.schedule.after(200, self._clients[envelope].receive_reply, body, node_id, sent_at)
