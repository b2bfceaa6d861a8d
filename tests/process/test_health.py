"""/health, /ready and /metrics of a real node: while serving, while its processes are dead, and without a quorum."""

import json
import signal
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from itertools import dropwhile

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.nodes.node_reports import fetch_from_health_port
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import RealNode, until

pytestmark = pytest.mark.process

EXPECTED_METRICS = {
    "has_leader", "is_leader", "leader_changes_total", "term", "commit_index", "applied_index", "proposals_pending",
    "proposals_committed_total", "proposals_applied_total", "proposals_failed_total", "log_fsync_seconds_bucket",
    "apply_seconds_bucket", "watchers", "keys",
}  # fmt: skip


def node_with_http(data_dir, **settings):
    """A node with an HTTP port."""
    (port,) = free_ports(1)
    return RealNode(data_dir, health_listen=f"127.0.0.1:{port}", **settings)


def reasons(node, path):
    code, body = fetch_from_health_port(node, path)
    document = json.loads(body)
    assert bool(document["reasons"]) is (code == 503)
    return code, " ".join(document["reasons"])


def metrics(node):
    """The value of each metric by its name without the prefix; the sum of those with labels."""
    code, body = fetch_from_health_port(node, "/metrics")
    assert code == 200
    values = {}
    for family in text_string_to_metric_families(body):
        for sample in family.samples:
            name = sample.name.removeprefix("danube_raft_")
            values[name] = values.get(name, 0) + sample.value
    return values


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    """A shared node. Each test must leave it in its original state."""
    with node_with_http(tmp_path_factory.mktemp("sound") / "data") as node:
        yield node


def test_metrics_claim_the_format_that_every_scraper_accepts(shared_node):
    with closing(HTTPConnection(shared_node.environment["DANUBE_RAFT_HEALTH_LISTEN"], timeout=30)) as connection:
        connection.request("GET", "/metrics", headers={"Accept": "text/plain; version=0.0.4"})
        assert connection.getresponse().getheader("Content-Type") == "text/plain; version=0.0.4; charset=utf-8"


def test_serving_node_is_healthy_ready_and_exports_metrics(shared_node):
    node = shared_node
    with node.store() as store:
        assert fetch_from_health_port(node, "/health") == (200, '{"status": "ok", "reasons": []}\n')
        until(lambda: fetch_from_health_port(node, "/ready")[0] == 200, "the node to be ready")
        for number in range(5):
            store.put(f"/k{number}", number)
        # Each process reports once a second, so the newest changes are missing at first.
        values = until(
            lambda: (
                (current := metrics(node)).get("keys") == 5
                and current["has_leader"]
                and current.get("log_fsync_seconds_sum")
                and current
            ),
            "the reports of all processes",
        )
        assert set(values) >= EXPECTED_METRICS
        assert values["has_leader"] == values["is_leader"] == values["leader_changes_total"] == 1
        assert values["process_up"] == 3
        assert values["log_fsync_seconds_sum"] > 0
        assert values["apply_seconds_sum"] > 0
        assert values["restarts_total"] == 0
        assert [fetch_from_health_port(node, path)[0] for path in ("/", "/metrics/x")] == [404, 404]


def test_frozen_kv_server_fails_readiness_but_not_yet_liveness(shared_node):
    until(lambda: fetch_from_health_port(shared_node, "/ready")[0] == 200, "the node to be ready")
    kv = until(lambda: shared_node.child("kv-server"), "the kv-server")
    kv.send_signal(signal.SIGSTOP)
    until(lambda: fetch_from_health_port(shared_node, "/ready")[0] == 503, "the readiness read to time out")
    assert fetch_from_health_port(shared_node, "/health")[0] == 200, "the watchdog timeout has not passed yet"
    kv.send_signal(signal.SIGCONT)
    until(lambda: fetch_from_health_port(shared_node, "/ready")[0] == 200, "the node to be ready again")


@pytest.mark.needs_tools("curl")
def test_health_endpoint_works_with_curl(shared_node):
    """curl sends HTTP/1.1 with keep-alive, as many monitors do."""
    command = ["curl", "-sS", "-m", "10", f"http://{shared_node.environment['DANUBE_RAFT_HEALTH_LISTEN']}/health"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert (result.returncode, result.stdout) == (0, '{"status": "ok", "reasons": []}\n')


def test_frozen_process_fails_probes_and_is_restarted(tmp_path):
    """After SIGSTOP the process exists but makes no progress, and no read can be served without consensus."""
    limits = {"kv_stuck_ms": 3_000, "log_stuck_ms": 3_000, "consensus_stuck_ms": 3_000}
    with node_with_http(tmp_path / "data", **limits) as node:
        until(lambda: fetch_from_health_port(node, "/ready")[0] == 200, "the node to be ready")
        process = until(lambda: node.child("consensus"), "consensus")
        process.send_signal(signal.SIGSTOP)
        reason_text = until(
            lambda: (probe := reasons(node, "/ready"))[0] == 503 and probe[1], "the node not to be ready"
        )
        assert "a leader to confirm the read" in reason_text or "no progress" in reason_text
        until(lambda: "made no progress" in reasons(node, "/health")[1], "/health to report the stuck process")
        until(lambda: fetch_from_health_port(node, "/ready")[0] == 200, "the node to be ready again")
        assert fetch_from_health_port(node, "/health")[0] == 200
        assert metrics(node)["restarts_total"] == node.count_in_log("restarting the core processes") > 0


MAX_KILLS = 8
"""Fewer than the number of consecutive failures that counts as a crash loop."""


def test_http_port_responds_while_a_process_is_dead(tmp_path):
    """The processes restart quickly. If the test misses the outage, it kills another process."""
    with node_with_http(tmp_path / "data") as node:
        until(lambda: fetch_from_health_port(node, "/ready")[0] == 200, "the node to be ready")
        paths, killed_pids, failures = {"/health", "/ready"}, [], {}

        def has_recovered():
            return (
                metrics(node)["restarts_total"] == len(killed_pids) and fetch_from_health_port(node, "/ready")[0] == 200
            )

        def probe_until_restart():
            # The outage may begin just before the count rises, so the last probes must follow it.
            is_restarting = metrics(node)["restarts_total"] == len(killed_pids)
            for path in paths - failures.keys():
                code, reason = reasons(node, path)
                if code == 503:
                    failures[path] = reason
            return is_restarting

        while failures.keys() != paths:
            assert len(killed_pids) < MAX_KILLS, f"{paths - failures.keys()} never failed"
            killed_pids.append(node.kill_child("consensus"))
            until(probe_until_restart, "the restart")
            until(has_recovered, "the node to be ready again")
        assert any(f"consensus (pid {pid}) terminated: killed by SIGKILL" in failures["/health"] for pid in killed_pids)


def test_node_without_quorum_is_healthy_but_not_ready(tmp_path):
    cluster = RealCluster(tmp_path)
    for node, port in zip(cluster.nodes, free_ports(3), strict=True):
        node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = f"127.0.0.1:{port}"
    with cluster:
        until(
            lambda: {fetch_from_health_port(node, "/ready")[0] for node in cluster.nodes} == {200},
            "every node to be ready",
        )
        survivor, *others = cluster.nodes
        until(lambda: sum(metrics(node)["is_leader"] for node in cluster.nodes) == 1, "the metrics to show one leader")
        for node in others:
            node.kill_all()
        probe = until(
            lambda: (
                "no leader: waiting for" in (current := reasons(survivor, "/ready"))[1]
                and all(node.raft_endpoint in current[1] for node in others)
                and current
            ),
            "/ready to name the missing members",
        )
        assert probe[0] == 503
        assert reasons(survivor, "/health") == (200, "")
        until(lambda: metrics(survivor)["has_leader"] == 0, "the metrics to show no leader")
        others[0].start()
        until(lambda: fetch_from_health_port(survivor, "/ready")[0] == 200, "a majority to make it ready")


def test_json_log_format_survives_process_restart(tmp_path):
    with node_with_http(tmp_path / "data", log_format="json") as node:
        node.kill_child("kv-server")
        until(lambda: node.count_in_log('"message": "ready ') == 2, "the second start")
        assert node.stop()[0] == 0
    lines = [json.loads(line) for line in node.log_path.read_text().splitlines()]
    assert {line["process"] for line in lines} == {"supervisor", "consensus", "kv-server"}
    # Warnings about the host, such as a container's writable layer, are logged before the node has an ID.
    assert len(set(dropwhile(lambda node_id: node_id == 0, (line["node_id"] for line in lines)))) == 1
    assert all(set(line) >= {"time", "level", "process", "node_id", "message"} for line in lines)
    assert any(line.get("role") == "leader" and line["term"] > 0 for line in lines)
    (restart_line,) = [line for line in lines if "restarting the core processes" in line["message"]]
    assert "kv-server" in restart_line["reason"]
