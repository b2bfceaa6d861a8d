"""The supervisor's health and readiness checks, and the HTTP port that exposes them."""

import json
import socket
import threading
from contextlib import closing
from http.client import HTTPConnection

import pytest
import zmq

from danube_raft.config import Config
from danube_raft.errors import NoLeader, Overloaded, PortInUse, Timeout
from danube_raft.node.boot import Identity
from danube_raft.node.condition import Condition
from danube_raft.node.handler import CONSENSUS, KV, LOG
from danube_raft.node.supervisor import http_port as port_module
from danube_raft.node.supervisor.health import check_health, check_readiness
from danube_raft.node.supervisor.http_port import MAX_CONNECTIONS, HealthPort
from danube_raft.node.supervisor.view import MODULE_IMPORT_TIMEOUT_MS, STOPPING, NodeView, ProcessView, Restart
from danube_raft.node.system.clocks import monotonic_ms
from danube_raft.node.transport.loopback import LoopbackClient
from danube_raft.wire.client import CONSISTENCY, LINEARIZABLE
from tests.support.client.fake_node import DROP, FakeNode
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import until

STUCK_MS = 5_000
LEADER_REPORT = {"term": 3, "leader_id": 1, "role": "leader", "missing": ""}


def record_report(process, status):
    process.report, process.faults = status, Condition.from_status(status).message


class HealthyNode:
    """The supervisor's view of a leader, and a fake client port whose responses the test controls."""

    def __init__(self, node, loopback, now=10_000):
        self.node = node
        self.now = now
        self.view = NodeView()
        self.view.loopback = loopback
        self.processes = {
            name: ProcessView(name, pid, STUCK_MS, now) for pid, name in enumerate((LOG, CONSENSUS, KV), 101)
        }
        for process in self.processes.values():
            process.record_progress(now)
            process.ready = True
        self.processes[CONSENSUS].report = dict(LEADER_REPORT)
        self.view.record_start(Identity(1, 2, 3), tuple(self.processes.values()))

    def reasons(self):
        """Why the node is not ready."""
        result = check_readiness(self.view, self.now)
        assert result["status"] == ("not ready" if result["reasons"] else "ready")
        return result["reasons"]


@pytest.fixture
def node():
    with FakeNode() as fake_node:
        yield fake_node


@pytest.fixture
def loopback(node):
    with zmq.Context() as context, closing(LoopbackClient()) as client:
        client.connect(context, f"tcp://{node.endpoint}", None)
        yield client


@pytest.fixture
def healthy(node, loopback):
    return HealthyNode(node, loopback)


def test_bootstrapping_node_is_healthy_but_not_ready():
    """A liveness probe that restarted such a node would only delay bootstrapping."""
    view = NodeView()
    view.wait_reason = lambda: "waiting for host2:7650 to respond"
    assert check_health(view, 0) == {"status": "forming", "reasons": []}
    assert check_readiness(view, 0)["reasons"] == ["waiting for host2:7650 to respond"]


def test_stuck_process_makes_node_unhealthy(healthy):
    assert check_health(healthy.view, healthy.now + STUCK_MS) == {"status": "ok", "reasons": []}
    healthy.processes[LOG].last_progress_at += 1
    healthy.processes[KV].last_progress_at += 1
    result = check_health(healthy.view, healthy.now + STUCK_MS + 1)
    assert result["status"] == "failing"
    (reason,) = result["reasons"]
    assert "consensus (pid 102) has made no progress for 5001 ms" in reason


@pytest.mark.parametrize(
    ("is_ready", "cpu_ms_per_s", "stuck_after_s"),
    [(False, 0, 6), (False, 20, 256), (False, 1_000, 11), (True, 20, 6), (True, 1_000, 6)],
)
def test_cpu_time_is_progress_only_for_starting_process(is_ready, cpu_ms_per_s, stuck_after_s):
    process = ProcessView(KV, 104, 5_000, 0)
    process.ready = is_ready
    process.record_progress(0)
    for elapsed_s in range(stuck_after_s + 1):
        process.record_cpu_time(1_000 * elapsed_s, 7_000 + cpu_ms_per_s * elapsed_s)
        assert process.is_stuck(1_000 * elapsed_s) == (elapsed_s == stuck_after_s)


def test_process_importing_modules_is_not_reported_as_stuck(healthy):
    """Imports are slow on an overloaded host. Each restart would add load, until the node gave up."""
    process = ProcessView(KV, 104, STUCK_MS, healthy.now)
    assert not process.is_stuck(healthy.now + MODULE_IMPORT_TIMEOUT_MS)
    assert process.is_stuck(healthy.now + MODULE_IMPORT_TIMEOUT_MS + 1)
    process.record_progress(healthy.now)
    assert process.is_stuck(healthy.now + STUCK_MS + 1)


def test_restarting_node_is_neither_healthy_nor_ready(healthy):
    assert healthy.reasons() == []
    healthy.view.record_exit(Restart("kv-server (pid 103) terminated: killed by SIGKILL"))
    assert check_health(healthy.view, healthy.now)["status"] == "failing"
    assert all("killed by SIGKILL" in reason for reason in healthy.reasons())
    new_processes = tuple(ProcessView(name, 200, STUCK_MS, healthy.now) for name in (LOG, CONSENSUS, KV))
    healthy.view.record_start(Identity(1, 2, 4), new_processes)
    assert "killed by SIGKILL" in check_health(healthy.view, healthy.now)["reasons"][0]
    new_processes[0].ready = True
    assert check_health(healthy.view, healthy.now)["reasons"] == []
    assert healthy.reasons() == ["consensus is still starting", "kv-server is still starting"]
    assert len(healthy.node.requests) == 1, "the port of a starting node is not probed"
    new_processes[1].ready = new_processes[2].ready = True
    assert healthy.reasons() == []
    assert healthy.view.restarts == 1


def test_readiness_reports_loading_progress(healthy):
    kv = healthy.processes[KV]
    kv.record_progress(healthy.now, "reading the snapshot: 40 of 900 MiB")
    assert healthy.reasons() == ["kv-server is reading the snapshot: 40 of 900 MiB"], (
        "a running node loads the leader's snapshot"
    )
    kv.ready = False
    assert healthy.reasons() == ["kv-server is reading the snapshot: 40 of 900 MiB"]
    assert healthy.node.requests == [], "a starting node is not probed"
    kv.record_progress(healthy.now)
    kv.report = {"applied_index": 300}
    healthy.processes[CONSENSUS].report["commit_index"] = 1_000
    assert healthy.reasons() == ["kv-server is applying the log: entry 300 of 1000"]
    kv.report = {"applied_index": 1_000}
    assert healthy.reasons() == ["kv-server is still starting"]
    kv.ready = True
    kv.report = {"applied_index": 900}
    assert healthy.reasons() == [], "apply lag is normal under load"


def test_stopping_node_is_not_ready(healthy):
    healthy.view.phase = STOPPING
    assert healthy.reasons() == ["the node is shutting down"]


def test_readiness_probe_sends_one_linearizable_read(healthy):
    """A node that is not probed stays idle."""
    assert check_health(healthy.view, healthy.now)["status"] == "ok"
    assert healthy.node.requests == []
    assert healthy.reasons() == []
    (read,) = healthy.node.requests
    assert read[CONSISTENCY] == LINEARIZABLE


def test_overloaded_node_is_ready(healthy):
    """An overloaded node is serving at capacity. Removing it would shift its clients to the other nodes."""
    healthy.node.script.append(Overloaded("10000 reads wait already"))
    assert healthy.reasons() == []


@pytest.mark.parametrize("error", [NoLeader("no leader confirmed the read"), Timeout("it was not applied here")])
def test_read_error_becomes_unready_reason(healthy, error):
    healthy.node.script.append(error)
    assert healthy.reasons() == [error.message]


def test_unresponsive_client_port_is_not_ready(healthy, monkeypatch):
    monkeypatch.setattr("danube_raft.node.supervisor.health.RESPONSE_TIMEOUT_MS", 50)
    healthy.node.script.append(DROP)
    assert healthy.reasons() == ["the kv-server did not respond within 50 ms"]


def test_readiness_check_without_leader_lists_unresponsive_members(healthy):
    report = healthy.processes[CONSENSUS].report = {**LEADER_REPORT, "leader_id": 0, "missing": "host2:7650 (node 2)"}
    assert healthy.reasons() == [], "a successful read shows that there is a leader now"
    healthy.node.script.append(NoLeader("no leader"))
    assert "no leader: waiting for host2:7650 (node 2)" in healthy.reasons()[1]
    healthy.processes[KV].ready = False
    starting_reason, no_leader_reason = healthy.reasons()
    assert starting_reason == "kv-server is still starting"
    assert "waiting for host2:7650 (node 2)" in no_leader_reason
    healthy.processes[KV].ready = True
    report["leader_id"] = 3
    healthy.node.script.append(Timeout("it was not applied here"))
    assert len(healthy.reasons()) == 1, "a node with a leader does not report silent members"


def test_node_without_space_is_not_ready(healthy):
    record_report(healthy.processes[CONSENSUS], {**LEADER_REPORT, "low_space": True, "disk_free_bytes": 100 << 20})
    record_report(healthy.processes[KV], {"full": True})
    low_space_reason, store_full_reason = healthy.reasons()
    assert "100 MiB free" in low_space_reason
    assert "store is full" in store_full_reason


def test_only_the_node_that_lacks_memory_is_not_ready(healthy):
    node_id, report = healthy.view.identity.node_id, {"low_memory": True, "memory_capacity_bytes": 40 << 20}
    record_report(healthy.processes[KV], {**report, "memory_node_id": node_id + 1})
    assert healthy.reasons() == []
    assert healthy.processes[KV].report["low_memory"], "the metrics must still show it"
    record_report(healthy.processes[KV], {**report, "memory_node_id": node_id})
    (reason,) = healthy.reasons()
    assert "not enough memory" in reason


# ---------------------------------------------------------------- the port


class HttpFixture:
    """The HTTP port of a healthy node."""

    def __init__(self, node, loopback, host="127.0.0.1", health_open=False):
        (self.port_number,) = free_ports(1)
        self.config = Config(
            health_listen=f"{host}:{self.port_number}", client_listen=node.endpoint, health_open=health_open
        )
        # Progress is dated in the future, so that the processes do not count as stuck however slowly the test runs.
        self.view = HealthyNode(node, loopback, monotonic_ms() + 3_600_000).view
        self.port = HealthPort(self.config, self.view)

    def request(self, method, path, body=None):
        connection = HTTPConnection("127.0.0.1", self.port_number, timeout=5)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response, response.read()
        finally:
            connection.close()

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.port_number), timeout=5)


@pytest.fixture
def http(node, loopback):
    fixture = HttpFixture(node, loopback)
    yield fixture
    fixture.port.close()


@pytest.mark.parametrize(
    ("report", "probe_status"),
    [
        ({"full": True}, 200),
        ({"low_memory": True, "memory_capacity_bytes": 1}, 200),
        ({"low_space": True}, 200),
        ({"low_space": True, "read_only": True}, 503),
        ({"full": True, "lost_file": "log"}, 503),
        ({"full": True, "blocked_by_disk": True}, 503),
    ],
)
def test_exclude_nospace_passes_only_if_deletes_work(http, report, probe_status):
    record_report(http.view.processes[-1], report | {"memory_node_id": http.view.identity.node_id})
    paths = ("/ready?exclude=NOSPACE", "/ready", "/ready?exclude=CORRUPT")
    assert [http.request("GET", path)[0].status for path in paths] == [probe_status, 503, 503]


def test_exclude_nospace_fails_without_a_leader(http, node):
    record_report(http.view.processes[-1], {"full": True})
    node.script.append(NoLeader("no leader"))
    response, body = http.request("GET", "/ready?exclude=NOSPACE")
    assert (response.status, json.loads(body)["reasons"]) == (503, ["no leader"])


def test_endpoints_return_status_code_and_reasons(http):
    response, body = http.request("GET", "/health?verbose")
    assert (response.status, json.loads(body)) == (200, {"status": "ok", "reasons": []})
    assert response.getheader("Content-Type") == "application/json"
    response, body = http.request("GET", "/ready")
    assert (response.status, json.loads(body)["status"]) == (200, "ready")
    http.view.record_exit(Restart("it broke"))
    for path in ("/health", "/ready"):
        response, body = http.request("GET", path)
        assert response.status == 503
        assert "it broke" in json.loads(body)["reasons"][0]


def test_other_paths_and_methods_get_404_and_405(http):
    assert http.request("GET", "/")[0].status == 404
    assert http.request("GET", "/health/x")[0].status == 404
    for method in ("POST", "PUT", "DELETE", "PATCH", "OPTIONS"):
        response, _ = http.request(method, "/health", b"body")
        assert (response.status, response.getheader("Allow")) == (405, "GET, HEAD")


def test_head_response_has_no_body(http):
    with http.connect() as client:
        client.sendall(b"HEAD /metrics HTTP/1.1\r\n\r\n")
        with client.makefile("rb") as response:
            lines = response.read()
    head, _, body = lines.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.0 200 ")
    assert b"Content-Length: 0" not in head
    assert body == b""


@pytest.mark.parametrize(
    "request_bytes",
    [b"\r\n\r\n", b"GET\r\n\r\n", b"\xff\xfe\r\n\r\n", b"GET /health HTTP/9.9\r\n\r\n", b"BREW / HTTP/1.1\r\n\r\n",
     b"GET /" + b"a" * 9_000, b"GET /health HTTP/1.1\r\n" + b"a: b\r\n" * 2_000],
)  # fmt: skip
def test_malformed_http_leaves_port_working(http, request_bytes):
    with http.connect() as client:
        client.sendall(request_bytes)
        try:
            while client.recv(4_096):
                pass
        except ConnectionResetError:
            pass
    assert http.request("GET", "/health")[0].status == 200


def test_trickling_client_is_disconnected(http, monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.setattr(port_module, "IO_TIMEOUT_S", 0.3)
        client = http.connect()
        client.settimeout(0.02)

        def is_dropped():
            try:
                client.sendall(b"a")
                return client.recv(1) == b""
            except TimeoutError:
                return False
            except OSError:
                return True

        with client:
            until(is_dropped, "the connection to close")
    assert http.request("GET", "/health")[0].status == 200
    assert capsys.readouterr().err == "", "client errors are not logged"


def test_idle_connections_cannot_block_probes(http, monkeypatch):
    """Eight idle connections must not make a healthy node look dead."""
    monkeypatch.setattr(port_module, "IO_TIMEOUT_S", 30.0)
    idle_clients = [http.connect() for _ in range(2 * MAX_CONNECTIONS)]
    for _ in range(3):
        assert http.request("GET", "/health")[0].status == 200
    assert idle_clients[0].recv(1) == b"", "the oldest connections were evicted"
    assert threading.active_count() < 3 * MAX_CONNECTIONS
    for client in idle_clients:
        client.close()


@pytest.mark.parametrize("health_open", [False, True])
def test_remote_hosts_see_unready_reasons_only_if_health_open_is_set(node, loopback, health_open):
    http = HttpFixture(node, loopback, "0.0.0.0", health_open=health_open)
    try:
        http.view.record_exit(Restart("host7 broke"))
        for path in ("/health", "/ready"):
            response, body = http.request("GET", path)
            assert response.status == 503
            assert (b"host7" in body, b"reasons" in body) == (health_open, health_open)
        assert http.request("GET", "/metrics")[0].status == (200 if health_open else 403)
    finally:
        http.port.close()


def test_occupied_health_port_raises_error_with_remedy(http):
    with pytest.raises(
        PortInUse, match=f"127.0.0.1:{http.port_number} .health_listen.: .*give each node on this host its own"
    ):
        HealthPort(http.config, NodeView())


def test_health_port_is_free_after_close():
    (port_number,) = free_ports(1)
    view = NodeView()
    for _ in range(2):
        with closing(HealthPort(Config(health_listen=f"127.0.0.1:{port_number}"), view)):
            socket.create_connection(("127.0.0.1", port_number), timeout=5).close()


def thread_names(prefix):
    return {thread.name for thread in threading.enumerate() if thread.name.startswith(prefix)}


def test_close_stops_the_accept_thread(http):
    assert thread_names("danube-raft-health")
    http.port.close()
    assert not thread_names("danube-raft-health")
