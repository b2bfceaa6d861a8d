"""The base of the simulations that check progress during lasting faults.

The cluster has the default timeouts, and the online safety checks run throughout. Each write goes to one node without
failover, so that the nodes are judged and not the client.
"""

from dataclasses import replace

from danube_raft.config import Config
from danube_raft.kv.limits import FEATURE_LEVEL
from tests.simulator.checks.online import OnlineChecks
from tests.simulator.client import Client
from tests.simulator.scenario import Scenario

NORMAL_WRITE_MS = 200


class SteadyScenario(Scenario):
    def __init__(self, seed, print_trace_line=None):
        super().__init__(seed, print_trace_line)
        self._nodes = list(self._fleet.nodes.values())
        self._checks = OnlineChecks(
            self._initial_configuration.voters,
            readable_snapshots=lambda node_id: self._find_node(node_id).disk.readable_snapshots(),
        )
        for node in self._nodes:
            node.has_slow_background_jobs = False

    @property
    def elections(self):
        """The number of leaders after the first."""
        return max(0, self._checks.leader_completeness.elections - 1)

    def _choose_config(self, node_count):
        return replace(Config(), slow_request_ms=0, seed_nodes=super()._choose_config(node_count).seed_nodes)

    def _report_fact(self, fact):
        self._checks.report_fact(fact)

    def _start_cluster(self):
        self._start_nodes(self._nodes)
        self._wait_for("the newest feature level", self._is_at_newest_level)

    def _is_at_newest_level(self):
        return all(node.is_ready and node.machine.feature_level == FEATURE_LEVEL for node in self._nodes)

    @property
    def _leader(self):
        leaders = [node for node in self._nodes if node.is_up and node.role.role == "leader"]
        return max(leaders, key=lambda node: node.role.term, default=None)

    def _run_for(self, duration_us):
        self.schedule.run_until(self.schedule.now + duration_us)

    def _put(self, node, application, value, timeout_ms):
        """Start a put, and return its operation."""
        number = next(self._client_number_counter)
        client = Client(number, (node.client_address,), self.schedule, application, self._send_to_node, lambda _: None)
        self._clients[client.envelope] = client
        client.invoke("put", ("/key", value), None, timeout_ms)
        return client.operations[0]
