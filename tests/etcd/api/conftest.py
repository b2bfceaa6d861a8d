"""Fixtures: nodes that serve etcd clients, and the programs that `install` has installed."""

import pytest

from danube_raft.launch.embed.local_cluster import ClusterPlan, running
from danube_raft.pytest_plugin import TEST_NODE_SETTINGS, Cluster, reserve_ports
from tests.etcd.api.gateway import await_another_leader, post_json, reported_leader
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, RealNode, until

NODES = 3


class EtcdCluster(Cluster):
    """A cluster like `danube_cluster` whose nodes also have an etcd port."""

    def __init__(self, nodes):
        super().__init__(nodes)
        self.addresses = [node.config.etcd_listen for node in nodes]

    def await_ports(self):
        """Wait until each running node serves etcd clients and reports a leader."""
        until(lambda: all(map(reported_leader, self.addresses)), "all ports to respond", START_S)

    def kill_leader(self):
        """Kill the leader and wait for the failover. Returns the killed node."""
        return self.kill_node(self.leader().config.etcd_listen)

    def kill_node(self, address):
        """Kill the node at this address and wait until the others have a leader. Returns the killed node."""
        node = self.nodes[self.addresses.index(address)]
        member_id = post_json(address, "maintenance/status")["header"]["member_id"]
        self.kill(node)
        await_another_leader(self.addresses, member_id)
        return node

    def start(self, *nodes):
        super().start(*nodes)
        self.await_ports()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three nodes shared by all tests of a module. A test that kills a node must restart it."""
    directory = tmp_path_factory.mktemp("cluster")
    with (
        reserve_ports(4 * NODES) as base,
        running(directory, ClusterPlan(NODES, base), etcd=True, **TEST_NODE_SETTINGS) as nodes,
    ):
        for node in nodes:
            while node.read_status():
                pass
        etcd_cluster = EtcdCluster(nodes)
        etcd_cluster.await_ports()
        yield etcd_cluster


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """The etcd address of a single-node cluster."""
    (port,) = free_ports(1)
    with RealNode(tmp_path_factory.mktemp("node") / "data", etcd_listen=f"127.0.0.1:{port}"):
        until(lambda: reported_leader(f"127.0.0.1:{port}"), "the port")
        yield f"127.0.0.1:{port}"


@pytest.fixture(scope="session")
def find_executable():
    """Finds an installed program, such as `bin/etcdctl`. Skips the test if it is not there."""
    return installed_program
