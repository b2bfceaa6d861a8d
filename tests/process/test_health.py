"""/health, /ready and /metrics of a real node: while serving, while its processes are dead, and without a quorum."""

import json
import shutil
import signal
import subprocess
from http.client import HTTPConnection

import pytest
from ports import free_ports
from prometheus_client.parser import text_string_to_metric_families
from real_cluster import RealCluster
from real_node import RealNode, until

pytestmark = pytest.mark.process

NAMES = {
    "has_leader", "is_leader", "leader_changes_total", "term", "commit_index", "applied_index", "proposals_pending",
    "proposals_committed_total", "proposals_applied_total", "proposals_failed_total", "log_fsync_seconds_bucket",
    "apply_seconds_bucket", "watchers", "keys",
}  # fmt: skip


def observed(data_dir, **settings):
    """A node with an HTTP port."""
    (port,) = free_ports(1)
    return RealNode(data_dir, health_listen=f"127.0.0.1:{port}", **settings)


def ask(node, path):
    host, port = node.environment["DANUBE_RAFT_HEALTH_LISTEN"].rsplit(":", 1)
    connection = HTTPConnection(host, int(port), timeout=10)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read()
    finally:
        connection.close()


def reasons(node, path):
    code, body = ask(node, path)
    found = json.loads(body)
    assert bool(found["reasons"]) is (code == 503)
    return code, " ".join(found["reasons"])


def metrics(node):
    """The value of each metric by its name without the prefix; the sum of those with labels."""
    code, page = ask(node, "/metrics")
    assert code == 200
    found = {}
    for family in text_string_to_metric_families(page.decode()):
        for sample in family.samples:
            name = sample.name.removeprefix("danube_raft_")
            found[name] = found.get(name, 0) + sample.value
    return found


@pytest.fixture(scope="module")
def sound(tmp_path_factory):
    """A shared node. Each test must leave it in its original state."""
    with observed(tmp_path_factory.mktemp("sound") / "data") as node:
        yield node


def test_a_node_that_serves_is_healthy_and_ready_and_counts(sound):
    node = sound
    with node.store() as store:
        assert ask(node, "/health") == (200, b'{"status": "ok", "reasons": []}\n')
        until(lambda: ask(node, "/ready")[0] == 200, "the node to be ready")
        for number in range(5):
            store.put(f"/k{number}", number)
        # Each process reports once a second, so the newest changes are missing at first.
        found = until(
            lambda: (
                (now := metrics(node)).get("keys") == 5
                and now["has_leader"]
                and now.get("log_fsync_seconds_sum")
                and now
            ),
            "the reports of all processes",
        )
        assert set(found) >= NAMES
        assert found["has_leader"] == found["is_leader"] == found["leader_changes_total"] == 1
        assert found["process_up"] == 3
        assert found["log_fsync_seconds_sum"] > 0
        assert found["apply_seconds_sum"] > 0
        assert found["restarts_total"] == 0
        assert [ask(node, path)[0] for path in ("/", "/metrics/x")] == [404, 404]


def test_a_node_whose_kv_server_does_nothing_is_not_ready_before_the_watchdog_notices(sound):
    until(lambda: ask(sound, "/ready")[0] == 200, "the node to be ready")
    kv = until(lambda: sound.child("kv-server"), "the kv-server")
    kv.send_signal(signal.SIGSTOP)
    until(lambda: ask(sound, "/ready")[0] == 503, "a read to stay without an answer")
    assert ask(sound, "/health")[0] == 200, "it has time to show progress"
    kv.send_signal(signal.SIGCONT)
    until(lambda: ask(sound, "/ready")[0] == 200, "the node to be ready again")


def test_the_health_of_a_node_is_served_to_curl(sound):
    """curl sends HTTP/1.1 with keep-alive, as many monitors do."""
    curl = shutil.which("curl")
    if curl is None:
        pytest.skip("there is no curl here")
    command = [curl, "-sS", "-m", "10", f"http://{sound.environment['DANUBE_RAFT_HEALTH_LISTEN']}/health"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert (done.returncode, done.stdout) == (0, '{"status": "ok", "reasons": []}\n')


def test_a_stopped_process_is_killed_and_the_node_is_neither_healthy_nor_ready_meanwhile(tmp_path):
    """After SIGSTOP the process exists but makes no progress, and no read can be served without consensus."""
    limits = {"kv_stuck_ms": 3_000, "log_stuck_ms": 3_000, "consensus_stuck_ms": 3_000}
    with observed(tmp_path / "data", **limits) as node:
        until(lambda: ask(node, "/ready")[0] == 200, "the node to be ready")
        process = until(lambda: node.child("consensus"), "consensus")
        process.send_signal(signal.SIGSTOP)
        said = until(lambda: (told := reasons(node, "/ready"))[0] == 503 and told[1], "it not to be ready")
        assert "a leader to confirm the read" in said or "no progress" in said
        until(lambda: "made no progress" in reasons(node, "/health")[1], "health to say what was wrong")
        until(lambda: ask(node, "/ready")[0] == 200, "the node to be ready again")
        assert ask(node, "/health")[0] == 200
        assert metrics(node)["restarts_total"] == node.logged("restarting the core processes") > 0


KILLS_MAX = 8
"""Fewer than the number of consecutive failures that counts as a crash loop."""


def test_the_port_answers_while_a_process_is_dead(tmp_path):
    """The processes restart quickly. If the test misses the outage, it kills another process."""
    with observed(tmp_path / "data") as node:
        until(lambda: ask(node, "/ready")[0] == 200, "the node to be ready")
        killed = []

        def is_back():
            return metrics(node)["restarts_total"] == len(killed) and ask(node, "/ready")[0] == 200

        for path in ("/health", "/ready"):
            said = []

            def fails_or_is_back(path=path, said=said):
                code, why = reasons(node, path)
                said += [why] if code == 503 else []
                return bool(said) or metrics(node)["restarts_total"] == len(killed)

            while not said:
                assert len(killed) < KILLS_MAX, f"{path} never failed"
                killed.append(node.kill_child("consensus"))
                until(fails_or_is_back, f"{path} to fail")
                until(is_back, "the node to be ready again")
            if path == "/health":
                assert any(f"consensus (pid {pid}) terminated: killed by SIGKILL" in said[0] for pid in killed)


def test_a_node_without_a_majority_is_healthy_but_not_ready_and_names_the_missing_members(tmp_path):
    cluster = RealCluster(tmp_path)
    for node, port in zip(cluster.nodes, free_ports(3), strict=True):
        node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = f"127.0.0.1:{port}"
    with cluster:
        until(lambda: {ask(node, "/ready")[0] for node in cluster.nodes} == {200}, "every node to be ready")
        last, *others = cluster.nodes
        until(lambda: sum(metrics(node)["is_leader"] for node in cluster.nodes) == 1, "one leader to be told")
        for node in others:
            node.kill_all()
        told = until(
            lambda: (
                "no leader: waiting for" in (said := reasons(last, "/ready"))[1]
                and all(node.raft_endpoint in said[1] for node in others)
                and said
            ),
            "it to say for whom it waits",
        )
        assert told[0] == 503
        assert reasons(last, "/health") == (200, "")
        until(lambda: metrics(last)["has_leader"] == 0, "the metrics to say it too")
        others[0].start()
        until(lambda: ask(last, "/ready")[0] == 200, "a majority to make it ready")


def test_log_lines_are_json_if_configured_also_after_a_restart_of_the_processes(tmp_path):
    with observed(tmp_path / "data", log_format="json") as node:
        node.kill_child("kv-server")
        until(lambda: node.logged('"message": "ready ') == 2, "the second start")
        assert node.stop()[0] == 0
    lines = [json.loads(line) for line in node.log_path.read_text().splitlines()]
    assert {line["process"] for line in lines} == {"supervisor", "consensus", "kv-server"}
    assert len({line["node_id"] for line in lines}) == 1
    assert all(set(line) >= {"time", "level", "process", "node_id", "message"} for line in lines)
    assert any(line.get("role") == "leader" and line["term"] > 0 for line in lines)
    (again,) = [line for line in lines if "restarting the core processes" in line["message"]]
    assert "kv-server" in again["reason"]
