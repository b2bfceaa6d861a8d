"""Fixtures: nodes that serve etcd clients."""

import pytest

from danube_raft.launch.embed.local_cluster import ClusterPlan, running
from danube_raft.pytest_plugin import TEST_NODE_SETTINGS, reserve_ports
from tests.etcd.api.etcd_cluster import NODES, EtcdCluster
from tests.etcd.api.single_servers import running_node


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
    with running_node(tmp_path_factory.mktemp("node")) as (_, address):
        yield address
