"""A node that waits for the cluster key recognises a real etcd at a peer's address."""

import socket
import subprocess
from contextlib import closing

import pytest

from danube_raft.config import Config
from danube_raft.node.key_delivery.listeners import is_etcd_running
from danube_raft.node.key_delivery.receiver import await_cluster_keys
from tests.support.credentials.peer_ca import PeerCa
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import Guard
from tests.support.nodes.real_node import START_S, until

pytestmark = pytest.mark.process


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_running_etcd_is_reported_and_prevents_a_key(tmp_path, find_executable, scheme):
    ca = PeerCa(tmp_path / "ca")
    own_address, etcd_address, client_address = (f"127.0.0.1:{port}" for port in free_ports(3))
    config, etcd_files = Config(raft_listen=own_address, **ca.issue("node")), ca.issue("etcd")
    assert not is_etcd_running(config, etcd_address)
    options = {
        "name": "etcd",
        "data-dir": tmp_path / "etcd",
        "initial-cluster": f"etcd={scheme}://{etcd_address}",
        **dict.fromkeys(("listen-peer-urls", "initial-advertise-peer-urls"), f"{scheme}://{etcd_address}"),
        **dict.fromkeys(("listen-client-urls", "advertise-client-urls"), f"http://{client_address}"),
        "peer-cert-file": etcd_files["raft_cert_file"],
        "peer-key-file": etcd_files["raft_key_file"],
        "peer-trusted-ca-file": etcd_files["raft_ca_file"],
    }
    command = [find_executable("bin/server"), *(f"--{name}={value}" for name, value in options.items())]
    stop_reader, stop_writer = socket.socketpair()
    reasons = set()

    def stop_after_report(reason):
        if "etcd is running there" in reason:
            reasons.add(reason)
            stop_writer.close()

    with closing(Guard()) as guard, subprocess.Popen(command, stderr=subprocess.DEVNULL) as etcd, stop_reader:
        try:
            guard.watch(etcd.pid)
            until(lambda: is_etcd_running(config, etcd_address), "etcd's peer port", START_S)
            arguments = (config, tmp_path, (own_address, etcd_address), (stop_reader.fileno(),))
            assert await_cluster_keys(*arguments, on_wait=stop_after_report) == ()
        finally:
            etcd.kill()
    assert any(f"{etcd_address}: etcd is running there" in reason for reason in reasons)
