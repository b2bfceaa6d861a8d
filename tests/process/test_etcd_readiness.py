"""When the etcd port listens, and when a node with that port is ready."""

import signal
import socket
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from danube_raft.errors import DanubeRaftError
from danube_raft.node.condition import WRITES_STALLED
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, RealNode, until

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


def probe(port, path):
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_probes_name_the_disk_while_it_stops_all_writes(tmp_path):
    (port,) = free_ports(1)
    with RealNode(tmp_path / "data", etcd_listen=f"127.0.0.1:{port}", log_stuck_ms=600_000) as node:
        log_writer = node.child("log-writer")
        log_writer.send_signal(signal.SIGSTOP)

        def is_stall_reported():
            with suppress(DanubeRaftError), node.store(timeout_ms=500) as store:
                store.put("/a", 1)
            return all(WRITES_STALLED.describe().text in probe(port, path)[1] for path in ("/health", "/readyz"))

        until(is_stall_reported, "the probes to fail")
        assert [probe(port, path)[0] for path in ("/health", "/readyz", "/livez")] == [503, 503, 200]
        log_writer.send_signal(signal.SIGCONT)
        until(lambda: probe(port, "/health")[0] == 200, "the probe to pass")
