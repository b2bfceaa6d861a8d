"""A rotation of the cluster key on real nodes, in which the operator misses a host and an access key."""

import re
import shutil

import pytest

from tests.support.nodes.node_reports import fetch_from_health_port
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster

pytestmark = [pytest.mark.process, pytest.mark.nightly, pytest.mark.timeout(600, method="signal")]


def is_start_planned(node):
    _, page = fetch_from_health_port(node, "/metrics")
    current_epoch, planned_epoch = re.findall(r'danube_raft_(?:node|planned_start)_info\{boot_epoch="(\d+)"', page)
    return current_epoch == planned_epoch


def test_missed_steps_are_reported_and_can_be_repaired(tmp_path, monkeypatch, warm_cli):
    cluster = RealCluster(tmp_path)
    *updated_nodes, missed_node = cluster.nodes

    def run(line, code=0):
        result = warm_cli.run(*line.split(), cwd=tmp_path)
        print(line, result.returncode, result.stdout, result.stderr)
        assert code in (None, result.returncode)
        return result.stdout + result.stderr

    def roll_out(*nodes):
        for node in nodes:
            assert node.stop()[0] == 0
            node.start()
            assert is_start_planned(node)

    run("key new")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(tmp_path / "admin.key"))
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", missed_node.endpoint)
    for node, port in zip(cluster.nodes, free_ports(3), strict=True):
        node.environment["DANUBE_RAFT_CLUSTER_KEY_FILE"] = str(tmp_path / "cluster.key")
        node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = f"127.0.0.1:{port}"
    with cluster:
        run("user add viewer --read /a")
        shutil.copy(tmp_path / "viewer.key", tmp_path / "skipped.key")
        run("key next cluster.key")
        roll_out(*updated_nodes)
        assert missed_node.endpoint in run("key refresh viewer.key", 2)
        assert "different cluster keys" in run("doctor", None)

        (tmp_path / "admin.key").unlink()
        roll_out(missed_node)
        run("key refresh viewer.key")
        run("key admin cluster.key")
        run("key switch cluster.key")
        assert "still in use" in run("key retire cluster.key", 2)
        for node in cluster.nodes:
            cluster.until(lambda node=node: fetch_from_health_port(node, "/can-stop")[0] == 200, "a spare voter")
            roll_out(node)
        assert "--cluster-key-file" in run("key refresh skipped.key", 4)
        run("key refresh skipped.key --cluster-key-file cluster.key")
        run("user whoami --key-file skipped.key")

        run("key retire cluster.key")
        roll_out(*updated_nodes)
        run("key refresh viewer.key", 2)
        assert "different cluster keys" in run("doctor", None)
        missed_node.kill_supervisor()
        missed_node.start()
        assert not is_start_planned(missed_node)
        assert "valid for the current cluster key" in run("key refresh viewer.key")
        cluster.until(lambda: "all members have the same cluster key" in run("doctor", None), "equal keys")
