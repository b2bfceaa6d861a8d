"""Fixtures: nodes that serve etcd clients, and the programs that `install` has installed."""

import pytest

from danube_raft.launch.embed.local_cluster import ClusterPlan, running
from danube_raft.pytest_plugin import TEST_NODE_SETTINGS, reserve_ports
from tests.etcd.api.etcd_cluster import NODES, EtcdCluster
from tests.etcd.api.gateway import reported_leader
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode, until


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
