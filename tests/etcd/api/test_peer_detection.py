"""A node that waits for the cluster key recognises a real etcd at a peer's address."""

import socket

import pytest

from danube_raft.config import Config
from danube_raft.node.key_delivery.listeners import is_etcd_running
from danube_raft.node.key_delivery.receiver import await_cluster_keys
from tests.support.credentials.peer_ca import PeerCa
from tests.support.etcd.hosts import Host
from tests.support.etcd.real_etcd_versions import installed_program
from tests.support.nodes.ports import free_ports

pytestmark = pytest.mark.process


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_running_etcd_is_reported_and_prevents_a_key(tmp_path, scheme):
    ca = PeerCa(tmp_path / "ca")
    server, etcd = installed_program("bin/server"), Host(tmp_path, peer_scheme=scheme)
    etcd.use_certificate(*ca.issue("etcd").values(), "peer-")
    own_address, etcd_address = f"127.0.0.1:{free_ports(1)[0]}", etcd.peer_address
    config = Config(raft_listen=own_address, **ca.issue("node"))
    assert not is_etcd_running(config, etcd_address)
    stop_reader, stop_writer = socket.socketpair()
    reasons = set()

    def stop_after_report(reason):
        if "etcd is running there" in reason:
            reasons.add(reason)
            stop_writer.close()

    with etcd, stop_reader:
        etcd.start(server)
        etcd.await_condition(lambda: is_etcd_running(config, etcd_address), "etcd's peer port")
        arguments = (config, tmp_path, (own_address, etcd_address), (stop_reader.fileno(),))
        assert await_cluster_keys(*arguments, on_wait=stop_after_report) == ()
    assert any(f"{etcd_address}: etcd is running there" in reason for reason in reasons)
