"""A follower rejoins once its Raft port speaks the right protocol again, without a restart of its peers."""

import socket

from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.faults.foreign_server import serve_http_errors
from tests.support.nodes.real_cluster import RealCluster, hold_for

KEY_VARIABLE = "DANUBE_RAFT_CLUSTER_KEY_FILE"


def is_listening(address):
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def run_with_key_file(cluster, node, key_file):
    correct_key_file = node.environment.pop(KEY_VARIABLE)
    if key_file is not None:
        node.environment[KEY_VARIABLE] = str(key_file)
    node.spawn()
    cluster.until(lambda: is_listening(node.raft_endpoint), "the Raft port of the misconfigured node")
    hold_for(1)  # every connection of the peers makes an attempt
    node.stop()
    node.environment[KEY_VARIABLE] = correct_key_file


def test_follower_rejoins_after_protocol_errors(tmp_path, monkeypatch):
    keys, other_keys = ClusterKeys(tmp_path / "cluster.key"), ClusterKeys(tmp_path / "other.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with RealCluster(tmp_path, cluster_key_file=keys.path) as cluster:
        follower = cluster.follower()
        faults = {
            "no key": lambda: run_with_key_file(cluster, follower, None),
            "wrong key": lambda: run_with_key_file(cluster, follower, other_keys.path),
            "HTTP server": lambda: serve_http_errors(follower.raft_endpoint, 6),
        }
        for name, inject_fault in faults.items():
            follower.stop()
            inject_fault()
            cluster.restart(follower)
            with follower.store(timeout_ms=30_000) as store:
                store.put(f"/after/{name}", 1)
            cluster.await_voters(cluster.nodes)
