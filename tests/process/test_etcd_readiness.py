"""When the etcd port listens, and when a node with that port is ready."""

import socket
from contextlib import suppress

import pytest
from ports import free_ports
from real_cluster import RealCluster
from real_node import WAIT_S, until

pytestmark = pytest.mark.process


def is_listening(port):
    with suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port), WAIT_S):
        return True
    return False


def test_etcd_port_listens_after_restart_without_quorum(tmp_path):
    cluster, (port,) = RealCluster(tmp_path, nodes=2), free_ports(1)
    node, other = cluster.nodes
    node.environment["DANUBE_RAFT_ETCD_LISTEN"] = f"127.0.0.1:{port}"
    with cluster:
        with node.store() as store:
            store.put("/a", 1)
        other.stop()
        node.stop()
        node.spawn()
        until(lambda: is_listening(port), "the etcd port")
