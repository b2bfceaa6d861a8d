"""Real nodes with peer certificates: bootstrapping, growth, lost disks, rotation, and switching certificates on."""

import contextlib
import itertools
import shutil
import stat
from functools import partial
from urllib.request import urlopen

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import DanubeRaftError
from tests.etcd.api.gateway import post_json
from tests.support.credentials.issuer import EXPIRED, issue_certificate
from tests.support.credentials.peer_ca import PeerCa
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.stepped.stepped_kv import machine_after, members, plant_snapshot, put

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


def test_first_node_delivers_key_only_to_added_or_reserved_addresses(tmp_path, ca):
    with new_cluster(tmp_path, 3) as cluster:
        first, added, reserved = nodes = cluster.nodes
        for node in nodes:
            configure(node, ca.issue(node.name) | {"may_bootstrap": node is first})
        etcd_address = f"127.0.0.1:{free_ports(1)[0]}"
        configure(first, {"etcd_listen": etcd_address, "etcd_access_rules": True})
        seed_arguments, first.arguments = first.arguments, ()
        first.start().stop()
        first.arguments = seed_arguments
        first.start()
        for node in (added, reserved):
            node.spawn()
        for node in (added, reserved):
            cluster.until(partial(node.count_in_log, "waiting for the cluster key.*were added"), "the reason to wait")
        recovery = added.run("node", "recover", "--data-dir", str(tmp_path / "recovered"), *seed_arguments)
        assert "stop all its nodes first" in recovery.stderr
        assert not (added.data_dir / "cluster.key").exists()

        first.run("members", "add", added.raft_endpoint, "--data-dir", str(first.data_dir), check=True)
        await_voters(cluster, [first, added.await_ready()])
        assert not (reserved.data_dir / "cluster.key").exists()

        request = {"peerURLs": [f"https://{reserved.raft_endpoint}"]}
        cluster.until(lambda: "member" in post_json(etcd_address, "cluster/member/add", **request), "the reservation")
        reserved.await_ready()
        await_voters(cluster, nodes)
        shared_key(nodes)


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


def test_recovered_node_generates_a_key_without_its_old_seeds(tmp_path, ca):
    plant_snapshot(tmp_path / "saved", machine_after(members(1, 1, 2, 3), put(2, "/a", b"1")))
    (snapshot,) = (tmp_path / "saved").glob("*.snap")
    with new_cluster(tmp_path, 3) as cluster:
        node = cluster.nodes[0]
        configure(node, ca.issue(node.name))
        options = ("--data-dir", str(node.data_dir), "--raft-listen", node.raft_endpoint, "--client-listen", "local")
        node.run("node", "recover", *options, *node.arguments, "--from", str(snapshot), check=True)
        node.start()
        assert call(cluster, node, lambda store: store.get("/a")).raw == b"1"
        shared_key([node])


def test_expired_peer_ca_is_reported_although_the_bundle_has_a_valid_ca(tmp_path):
    """The two CAs have the same name, so only the key identifies the issuer."""
    authority = {"subject": "ca", "basicConstraints": "critical,CA:TRUE"}
    old_ca = issue_certificate(tmp_path, "old", validity=EXPIRED, **authority)
    new_ca = issue_certificate(tmp_path, "new", **authority)
    bundle = tmp_path / "bundle.pem"
    bundle.write_text(old_ca.file.read_text() + new_ca.file.read_text())
    (port,) = free_ports(1)

    with new_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        for issuer, expiry_s, is_problem in ((new_ca, 3_786_912_000, False), (old_ca, 1_609_459_200, True)):
            file, key_file = issue_certificate(tmp_path, "node", issuer, subjectAltName="IP:127.0.0.1")
            configure(node, {"raft_cert_file": file, "raft_key_file": key_file, "raft_ca_file": bundle})
            configure(node, {"health_listen": f"127.0.0.1:{port}"})
            cluster.restart(node)
            assert call(cluster, node, lambda store: store.diagnostics().get("raft_ca_expiry_seconds")) == expiry_s
            report = node.run("doctor", "--data-dir", str(node.data_dir)).stdout
            assert ("a certificate in raft_ca_file" in report) == is_problem
            with urlopen(f"http://127.0.0.1:{port}/metrics", timeout=20) as response:
                samples = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
            assert float(samples["danube_raft_raft_ca_expiry_seconds"]) == expiry_s
            assert float(samples["danube_raft_raft_certificate_expiry_seconds"]) == 3_786_912_000
            node.stop()
