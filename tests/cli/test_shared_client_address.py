"""Commands keep the members apart when all of them advertise one load balancer."""

import itertools

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import PermissionDenied, Timeout
from danube_raft_cli.bench.cpu_time import node_processes
from danube_raft_cli.diagnostics.availability import check_nodes
from danube_raft_cli.diagnostics.finding import OK, PROBLEM, WARNING
from danube_raft_cli.diagnostics.survey import Surveyor
from tests.support.nodes.ports import free_ports

NODE_IDS = (1, 2, 3)


class BalancedCluster:
    """A client's view of three nodes, of which node 3 is the leader. Each request reaches the next running node."""

    def __init__(self, status, first_id):
        self.address, *self.raft_addresses = (f"127.0.0.1:{port}" for port in sorted(free_ports(4)))
        self.rows = [
            status["members"][0] | {"node_id": node_id, "client_addr": self.address, "raft_addr": raft_address}
            for node_id, raft_address in zip(NODE_IDS, self.raft_addresses, strict=True)
        ]
        self.base_status = status | {"members": self.rows, "leader_id": 3, "healthy_voter_ids": NODE_IDS}
        self.backends = itertools.islice(itertools.cycle(NODE_IDS), first_id - 1, None)
        self.stopped_id = None
        self.is_admin = True

    def report(self, node_id, report):
        if report == "status":
            return self.base_status | {"node_id": node_id, "role": "leader" if node_id == 3 else "follower"}
        return {"wall_ms": 0, "sender": node_id}

    def next_backend(self):
        return next(node_id for node_id in self.backends if node_id != self.stopped_id)

    def status(self, endpoint):
        return self.report(self.next_backend(), "status")

    def diagnostics(self, endpoint):
        return self.report(self.next_backend(), "diagnostics")

    usage = diagnostics

    def members(self):
        return self.rows

    def member_report(self, node_id, report, endpoint):
        if not self.is_admin:
            raise PermissionDenied("admin permission is required")
        if node_id == self.stopped_id:
            raise Timeout("no response")
        return self.report(node_id, report)

    def survey(self):
        return Surveyor(self, self.address).collect()


@pytest.fixture(params=NODE_IDS)
def cluster(live_node, request):
    with MetadataStore(live_node.endpoint) as store:
        return BalancedCluster(store.status(), request.param)


def test_every_report_comes_from_its_member(cluster):
    survey = cluster.survey()
    assert [node.name for node in survey.nodes] == cluster.raft_addresses
    assert [row["client_addr"] for row in survey.members] == [cluster.address] * 3
    for node_id, node in zip(NODE_IDS, survey.nodes, strict=True):
        assert node.status["node_id"] == node.diagnostics["sender"] == node_id
        assert node.fetch_report(cluster, "usage")["sender"] == node_id
    assert [finding.level for finding in check_nodes(survey)] == [OK]


def test_stopped_member_is_named_by_its_raft_address(cluster):
    cluster.stopped_id = 2
    cluster.rows[1]["reachable"] = False
    (finding,) = check_nodes(cluster.survey())
    assert finding.level == PROBLEM
    assert finding.text.startswith(f"{cluster.raft_addresses[1]} is not responding")


def test_user_without_peer_reports_sees_no_false_problem(cluster):
    cluster.is_admin = False
    assert [finding.level for finding in check_nodes(cluster.survey())] == [WARNING, WARNING]


def test_bench_does_not_count_one_node_for_all(cluster):
    cluster.backends = itertools.repeat(1)
    cluster.base_status["pids"] = {}
    assert node_processes(cluster) is None
