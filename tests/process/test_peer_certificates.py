"""Real nodes with peer certificates: bootstrapping, growth, lost disks, rotation, and switching certificates on."""

import contextlib
import itertools
import shutil
import stat

import pytest
from peer_ca import EXPIRED, PeerCa
from real_cluster import RealCluster

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError

pytestmark = pytest.mark.process


@pytest.fixture
def ca(tmp_path):
    return PeerCa(tmp_path / "ca")


def new_cluster(tmp_path, nodes):
    """A cluster that is not started. Its clients use the Unix sockets, because no access key exists."""
    cluster = RealCluster(tmp_path, nodes)
    for node in cluster.nodes:
        node.endpoint = "local"
    return contextlib.closing(cluster)


def configure(node, settings):
    node.environment |= {f"DANUBE_RAFT_{name.upper()}": str(value) for name, value in settings.items()}


def call(cluster, node, request):
    """Retry `request(store)` until its result is true."""

    def attempt():
        with contextlib.suppress(DanubeRaftError), MetadataStore(f"unix:{node.data_dir}/run/clients") as store:
            return request(store)

    return cluster.until(attempt, f"a response of {node.name}")


def await_voters(cluster, nodes):
    def has_voters(store):
        rows = store.members()
        return {row["node_id"] for row in rows if row["kind"] == "voter" and row["reachable"]} == {
            node.node_id for node in nodes
        }

    call(cluster, nodes[0], has_voters)


def shared_key(nodes):
    assert {stat.S_IMODE((node.data_dir / "cluster.key").stat().st_mode) for node in nodes} == {0o600}
    (key,) = {(node.data_dir / "cluster.key").read_text() for node in nodes}
    return key


def test_wiped_lowest_node_rejoins_once_its_certificate_is_renewed(tmp_path, ca):
    with new_cluster(tmp_path, 3) as cluster:
        lowest, *others = nodes = sorted(cluster.nodes, key=cluster.raft_address)
        for node in nodes:
            configure(node, ca.issue(node.name))
        cluster.restart(*nodes)
        call(cluster, lowest, lambda store: store.put("/a", 1))
        key = shared_key(nodes)

        lowest.kill_all()
        shutil.rmtree(lowest.data_dir)
        ca.issue(lowest.name, validity=EXPIRED)
        lowest.spawn()
        cause = f"cannot deliver the cluster key to {lowest.raft_endpoint}: .*certificate has expired"
        cluster.until(lambda: any(node.count_in_log(cause) for node in others), "the sender's log line")
        cluster.until(lambda: lowest.count_in_log("rejects this node's certificate.*expired"), "the receiver's line")
        reports = (node.run("doctor", "--data-dir", str(node.data_dir)).stdout for node in itertools.cycle(others))
        cluster.until(lambda: "certificate has expired" in next(reports), "the finding of doctor")
        assert not (lowest.data_dir / "cluster.key").exists()

        ca.issue(lowest.name)
        lowest.await_ready()
        await_voters(cluster, nodes)
        assert call(cluster, lowest, lambda store: store.get("/a")).raw == b"1"
        assert shared_key(nodes) == key
        assert not any(key.strip() in node.log_path.read_text() for node in nodes)


def test_running_cluster_delivers_key_only_to_an_added_address(tmp_path, ca):
    with new_cluster(tmp_path, 3) as cluster:
        *founders, joiner = cluster.nodes
        for node in cluster.nodes:
            configure(node, ca.issue(node.name))
        joiner_arguments = joiner.arguments
        for node in founders:
            node.arguments = ("--seed-nodes", ",".join(map(cluster.raft_address, founders)))
        cluster.restart(*founders)
        await_voters(cluster, founders)
        for node in founders:
            node.stop()
            node.arguments = joiner_arguments
        cluster.restart(*founders)
        await_voters(cluster, founders)
        joiner.spawn()
        cluster.until(lambda: joiner.count_in_log("waiting for the cluster key.*were added"), "the reason to wait")
        assert not (joiner.data_dir / "cluster.key").exists()
        addresses = ("--raft-listen", joiner.raft_endpoint, *joiner_arguments)
        recovery = joiner.run("node", "recover", "--data-dir", str(tmp_path / "recovered"), *addresses)
        assert "stop all its nodes first" in recovery.stderr
        founders[0].run("members", "add", joiner.raft_endpoint, "--data-dir", str(founders[0].data_dir), check=True)
        joiner.await_ready()
        await_voters(cluster, cluster.nodes)
        shared_key(cluster.nodes)


def test_cluster_keeps_data_when_certificates_are_enabled_rotated_and_disabled(tmp_path, ca):
    with new_cluster(tmp_path, 2) as cluster:
        first, second = nodes = cluster.nodes
        cluster.restart(*nodes)
        call(cluster, first, lambda store: store.put("/a", 1))
        plain_environments = [node.environment.copy() for node in nodes]
        for node in nodes:
            # The members come from the log, because seeds can be outdated.
            node.arguments = ()
            configure(node, ca.issue(node.name))

        first.stop()
        first.spawn()
        cluster.until(lambda: first.count_in_log("runs without peer certificates; .*stop all nodes"), "the remedy")
        second.stop()
        cluster.restart(second)
        first.await_ready()
        assert call(cluster, second, lambda store: store.get("/a")).raw == b"1"
        old_key = shared_key(nodes)

        for node in nodes:
            node.stop()
            (node.data_dir / "cluster.key").unlink()
        cluster.restart(*nodes)
        assert call(cluster, first, lambda store: store.get("/a")).raw == b"1"
        assert shared_key(nodes) != old_key

        for node, environment in zip(nodes, plain_environments, strict=True):
            node.stop()
            node.environment = environment
        cluster.restart(*nodes)
        assert call(cluster, second, lambda store: store.get("/a")).raw == b"1"
        assert first.count_in_log("ran with peer certificates") == 1
