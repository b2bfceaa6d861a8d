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


def unready_reasons(node):
    return " ".join(json.loads(get(node, "/ready"))["reasons"])


def samples(node):
    families = text_string_to_metric_families(get(node, "/metrics"))
    return {
        (item.name.removeprefix("danube_raft_"), *item.labels.values()): item.value
        for family in families
        for item in family.samples
    }


def doctor(*endpoints, timeout_ms=2_000):
    """The problems and warnings as (check, finding and advice)."""
    with MetadataStore(list(endpoints), timeout_ms=timeout_ms) as store:
        results = run_checks(Surveyor(store, ",".join(endpoints)).collect())
    return [(item.check, f"{item.text} -> {item.step}") for item in results if item.level in ("problem", "warning")]


def assert_crash_loop_is_reported(node, expected_text, cause):
    before = samples(node)["restarts_total",]
    until(
        lambda: samples(node)["restarts_total",] >= before + 1 and expected_text in unready_reasons(node),
        "another restart",
    )
    values = samples(node)
    assert values["last_restart_info", cause, "etcd"] == 1
    assert values["process_up", "etcd"] == 0
    assert json.loads(get(node, "/health"))["status"] == "ok"
    until(
        lambda: {check for check, text in doctor(node.endpoint) if expected_text in text} == {"nodes", "restarts"},
        "doctor",
    )


def test_etcd_process_crash_loop_is_reported_with_cause(tmp_path):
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

        hidden_key_file = (tmp_path / "host1-key.pem").rename(tmp_path / "hidden")
        assert_crash_loop_is_reported(node, "host1-key.pem", "ConfigInvalid")

        occupant.close()
        hidden_key_file.rename(tmp_path / "host1-key.pem")
        until(lambda: not unready_reasons(node), "the etcd port")
        until(lambda: "nodes" not in dict(doctor(node.endpoint)), "doctor to find the node ready")
        assert samples(node)["restarts_total",] == node.count_in_log("restarting it in")

        node.kill_child("consensus")
        until(lambda: ("last_restart_info", "SIGKILL", "consensus") in samples(node), "the cause")


def test_restarted_etcd_process_is_ready_at_feature_level_1(tmp_path):
    health, etcd = (f"127.0.0.1:{port}" for port in free_ports(2))
    node = RealNode(tmp_path / "data", progress_ms=100, health_listen=health, etcd_listen=etcd)
    with node.hold_level_1():
        node.kill_child("etcd")
        until(lambda: samples(node)["restarts_total",] == 1, "the restart")
        until(lambda: not unready_reasons(node), "a ready node")


def test_doctor_reports_wrong_client_advertise_although_writes_succeed(tmp_path):
    cluster = RealCluster(tmp_path)
    good_node, *misconfigured_nodes = cluster.nodes
    for node, port in zip(misconfigured_nodes, free_ports(2), strict=True):
        node.environment["DANUBE_RAFT_CLIENT_ADVERTISE"] = f"127.0.0.1:{port}"

    def reports_both_nodes(*endpoints):
        findings = doctor(*endpoints, timeout_ms=500)
        return "majority" not in dict(findings) and sum("client_advertise" in text for _, text in findings) == 2

    with cluster, good_node.store() as store:
        store.put("/a", 1)
        cluster.until(lambda: reports_both_nodes(good_node.endpoint), "doctor through the correct node")
        cluster.until(lambda: reports_both_nodes(*cluster.endpoints), "doctor through the listening addresses")
