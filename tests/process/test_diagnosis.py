"""What /ready, /metrics and `doctor` report about real nodes that are misconfigured or crash in a loop."""

import json
import socket
import urllib.error
import urllib.request

import pytest
from certificates import issue, settings
from ports import free_ports
from prometheus_client.parser import text_string_to_metric_families
from real_cluster import RealCluster
from real_node import RealNode, until

from danube_raft import MetadataStore
from danube_raft_cli.diagnostics.checks import run_checks
from danube_raft_cli.diagnostics.survey import Surveyor

pytestmark = pytest.mark.process


def get(node, path):
    try:
        response = urllib.request.urlopen(f"http://{node.environment['DANUBE_RAFT_HEALTH_LISTEN']}{path}", timeout=10)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.read().decode()


def unready(node):
    return " ".join(json.loads(get(node, "/ready"))["reasons"])


def samples(node):
    families = text_string_to_metric_families(get(node, "/metrics"))
    return {
        (each.name.removeprefix("danube_raft_"), *each.labels.values()): each.value
        for family in families
        for each in family.samples
    }


def doctor(*endpoints, timeout_ms=2_000):
    """The problems and warnings as (check, finding and advice)."""
    with MetadataStore(list(endpoints), timeout_ms=timeout_ms) as store:
        results = run_checks(Surveyor(store, ",".join(endpoints)).collect())
    return [(each.check, f"{each.text} -> {each.step}") for each in results if each.level in ("problem", "warning")]


def assert_crash_loop_is_reported(node, words, cause):
    before = samples(node)["restarts_total",]
    until(lambda: samples(node)["restarts_total",] >= before + 1 and words in unready(node), "another restart")
    found = samples(node)
    assert found["last_restart_info", cause, "etcd"] == 1
    assert found["process_up", "etcd"] == 0
    assert json.loads(get(node, "/health"))["status"] == "ok"
    until(
        lambda: {check for check, text in doctor(node.endpoint) if words in text} == {"nodes", "restarts"},
        "doctor",
    )


def test_crash_loops_of_the_etcd_process_are_reported_with_their_cause(tmp_path):
    issue(tmp_path, "host1")
    health, etcd = free_ports(2)
    node = RealNode(
        tmp_path / "data",
        progress_ms=100,
        health_listen=f"127.0.0.1:{health}",
        etcd_listen=f"127.0.0.1:{etcd}",
        **settings(tmp_path, authority="host1"),
    )
    with socket.create_server(("127.0.0.1", etcd)) as occupant, node:
        assert_crash_loop_is_reported(node, "Address already in use", "PortInUse")

        hidden = (tmp_path / "host1-key.pem").rename(tmp_path / "hidden")
        assert_crash_loop_is_reported(node, "host1-key.pem", "ConfigInvalid")

        occupant.close()
        hidden.rename(tmp_path / "host1-key.pem")
        until(lambda: not unready(node), "the etcd port")
        until(lambda: "nodes" not in dict(doctor(node.endpoint)), "doctor to find the node ready")
        assert samples(node)["restarts_total",] == node.logged("restarting it in")

        node.kill_child("consensus")
        until(lambda: ("last_restart_info", "SIGKILL", "consensus") in samples(node), "the cause")


def test_a_restarted_etcd_process_does_not_block_an_upgrade_at_feature_level_1(tmp_path):
    health, etcd = (f"127.0.0.1:{port}" for port in free_ports(2))
    node = RealNode(tmp_path / "data", progress_ms=100, health_listen=health, etcd_listen=etcd)
    with node.hold_level_1():
        node.kill_child("etcd")
        until(lambda: samples(node)["restarts_total",] == 1, "the restart")
        until(lambda: not unready(node), "a ready node")


def test_doctor_names_client_advertise_while_writes_succeed(tmp_path):
    cluster = RealCluster(tmp_path)
    good, *wrong = cluster.nodes
    for node, port in zip(wrong, free_ports(2), strict=True):
        node.environment["DANUBE_RAFT_CLIENT_ADVERTISE"] = f"127.0.0.1:{port}"

    def names_both(*endpoints):
        found = doctor(*endpoints, timeout_ms=500)
        return "majority" not in dict(found) and sum("client_advertise" in text for _, text in found) == 2

    with cluster, good.store() as store:
        store.put("/a", 1)
        cluster.until(lambda: names_both(good.endpoint), "doctor through the correct node")
        cluster.until(lambda: names_both(*cluster.endpoints), "doctor through the listening addresses")
