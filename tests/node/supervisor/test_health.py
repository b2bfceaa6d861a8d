"""The supervisor's health and readiness checks, and the HTTP port that exposes them."""

import json
import socket
import threading
from contextlib import closing
from http.client import HTTPConnection

import pytest
from fake_node import LOST, FakeNode
from ports import free_ports
from real_node import until

from danube_raft.config import Config
from danube_raft.errors import NoLeader, Overloaded, PortInUse, Timeout
from danube_raft.node.boot import Identity
from danube_raft.node.handler import CONSENSUS, KV, LOG
from danube_raft.node.supervisor import http_port as port_module
from danube_raft.node.supervisor.health import check_health, check_readiness
from danube_raft.node.supervisor.http_port import CONNECTIONS_MAX, HealthPort
from danube_raft.node.supervisor.view import IMPORT_TIMEOUT_MS, NodeView, ProcessView
from danube_raft.node.transport.client_port import LoopbackClient
from danube_raft.node.transport.loop import monotonic_ms
from danube_raft.wire.client import CONSISTENCY, LINEARIZABLE

STUCK_MS = 5_000
LEADING = {"term": 3, "leader_id": 1, "role": "leader", "missing": ""}


class Seen:
    """The supervisor's view of a leader, and a fake client port whose responses the test controls."""

    def __init__(self, node, own_port, now=10_000):
        self.node = node
        self.own_port = own_port
        self.now = now
        self.view = NodeView()
        self.processes = {
            name: ProcessView(name, pid, STUCK_MS, now) for pid, name in enumerate((LOG, CONSENSUS, KV), 101)
        }
        for process in self.processes.values():
            process.record_progress(now)
            process.ready = True
        self.processes[CONSENSUS].report = dict(LEADING)
        self.view.record_start(Identity(1, 2, 3), tuple(self.processes.values()))

    def reasons(self):
        """Why the node is not ready."""
        found = check_readiness(self.view, self.now, self.own_port)
        assert found["status"] == ("not ready" if found["reasons"] else "ready")
        return found["reasons"]


@pytest.fixture
def node():
    with FakeNode() as found:
        yield found


@pytest.fixture
def own_port(node):
    with closing(LoopbackClient(node.endpoint)) as found:
        yield found


@pytest.fixture
def seen(node, own_port):
    return Seen(node, own_port)


def test_a_node_that_waits_for_its_seeds_is_healthy_and_not_ready(own_port):
    """A liveness probe that restarted such a node would only delay bootstrapping."""
    view = NodeView()
    view.wait_reason = lambda: "waiting for host2:7650 to answer"
    assert check_health(view, 0) == {"status": "forming", "reasons": []}
    assert check_readiness(view, 0, own_port)["reasons"] == ["waiting for host2:7650 to answer"]


def test_three_processes_are_healthy_until_one_makes_no_progress_for_too_long(seen):
    assert check_health(seen.view, seen.now + STUCK_MS) == {"status": "ok", "reasons": []}
    seen.processes[LOG].progress_at += 1
    seen.processes[KV].progress_at += 1
    found = check_health(seen.view, seen.now + STUCK_MS + 1)
    assert found["status"] == "failing"
    (reason,) = found["reasons"]
    assert "consensus (pid 102) has made no progress for 5001 ms" in reason


def test_a_process_that_still_loads_its_modules_is_not_stuck(seen):
    """Imports are slow on an overloaded host. Each restart would add load, until the node gave up."""
    process = ProcessView(KV, 104, STUCK_MS, seen.now)
    assert not process.is_stuck(seen.now + IMPORT_TIMEOUT_MS)
    assert process.is_stuck(seen.now + IMPORT_TIMEOUT_MS + 1)
    process.record_progress(seen.now)
    assert process.is_stuck(seen.now + STUCK_MS + 1)


def test_a_node_whose_processes_ended_is_neither_until_they_are_back(seen):
    assert seen.reasons() == []
    seen.view.record_exit("kv-server (pid 103) terminated: killed by SIGKILL")
    assert check_health(seen.view, seen.now)["status"] == "failing"
    assert all("killed by SIGKILL" in reason for reason in seen.reasons())
    fresh = tuple(ProcessView(name, 200, STUCK_MS, seen.now) for name in (LOG, CONSENSUS, KV))
    seen.view.record_start(Identity(1, 2, 4), fresh)
    assert "killed by SIGKILL" in check_health(seen.view, seen.now)["reasons"][0]
    fresh[0].ready = True
    assert check_health(seen.view, seen.now)["reasons"] == []
    assert seen.reasons() == ["consensus is still starting", "kv-server is still starting"]
    assert len(seen.node.requests) == 1, "the port of a node that starts is not open yet"
    fresh[1].ready = fresh[2].ready = True
    assert seen.reasons() == []
    assert seen.view.restarts == 1


def test_a_node_that_loads_much_data_says_how_far_it_is(seen):
    kv = seen.processes[KV]
    kv.record_progress(seen.now, "reading the snapshot: 40 of 900 MiB")
    assert seen.reasons() == ["kv-server is reading the snapshot: 40 of 900 MiB"], "a leader's, while the node runs"
    kv.ready = False
    assert seen.reasons() == ["kv-server is reading the snapshot: 40 of 900 MiB"]
    assert seen.node.requests == [], "nobody would answer"
    kv.record_progress(seen.now)
    kv.report = {"applied_index": 300}
    seen.processes[CONSENSUS].report["commit_index"] = 1_000
    assert seen.reasons() == ["kv-server is applying the log: entry 300 of 1000"]
    kv.report = {"applied_index": 1_000}
    assert seen.reasons() == ["kv-server is still starting"]
    kv.ready = True
    kv.report = {"applied_index": 900}
    assert seen.reasons() == [], "as ever under load"


def test_a_node_that_stops_is_not_ready(seen):
    seen.view.mark_stopping()
    assert seen.reasons() == ["the node is shutting down"]


def test_each_probe_is_one_linearizable_read_and_nothing_else_is_sent(seen):
    """A node that is not probed stays idle."""
    assert check_health(seen.view, seen.now)["status"] == "ok"
    assert seen.node.requests == []
    assert seen.reasons() == []
    (read,) = seen.node.requests
    assert read[CONSISTENCY] == LINEARIZABLE


def test_an_overloaded_node_is_ready(seen):
    """An overloaded node is serving at capacity. Removing it would shift its clients to the other nodes."""
    seen.node.script.append(Overloaded("10000 reads wait already"))
    assert seen.reasons() == []


@pytest.mark.parametrize("error", [NoLeader("no leader confirmed the read"), Timeout("it was not applied here")])
def test_what_a_client_is_told_is_the_reason(seen, error):
    seen.node.script.append(error)
    assert seen.reasons() == [error.message]


def test_a_port_that_does_not_answer_in_time_is_not_ready(seen, monkeypatch):
    monkeypatch.setattr("danube_raft.node.supervisor.health.RESPONSE_TIMEOUT_MS", 50)
    seen.node.script.append(LOST)
    assert seen.reasons() == [f"the client port {seen.node.endpoint} did not respond within 50 ms"]


def test_a_node_without_a_leader_names_the_members_that_it_waits_for(seen):
    report = seen.processes[CONSENSUS].report = {**LEADING, "leader_id": 0, "missing": "host2:7650 (node 2)"}
    assert seen.reasons() == [], "a read that was served proves that there is a leader by now"
    seen.node.script.append(NoLeader("no leader"))
    assert "no leader: waiting for host2:7650 (node 2)" in seen.reasons()[1]
    seen.processes[KV].ready = False
    starting, missing = seen.reasons()
    assert starting == "kv-server is still starting"
    assert "waiting for host2:7650 (node 2)" in missing
    seen.processes[KV].ready = True
    report["leader_id"] = 3
    seen.node.script.append(Timeout("it was not applied here"))
    assert len(seen.reasons()) == 1, "a member that is missing does not keep a node with a leader from serving"


def test_a_node_without_room_is_not_ready(seen):
    seen.processes[CONSENSUS].report = {**LEADING, "low_space": True, "disk_free_bytes": 100 << 20}
    seen.processes[KV].report = {"full": True}
    low, full = seen.reasons()
    assert "100 MiB free" in low
    assert "store is full" in full


# ---------------------------------------------------------------- the port


class Asked:
    """The HTTP port of a healthy node."""

    def __init__(self, node, own_port, host="127.0.0.1", health_open=False):
        (self.number,) = free_ports(1)
        self.config = Config(
            health_listen=f"{host}:{self.number}", client_listen=node.endpoint, health_open=health_open
        )
        self.view = Seen(node, own_port, monotonic_ms()).view
        self.port = HealthPort(self.config, self.view)

    def ask(self, method, path, body=None):
        connection = HTTPConnection("127.0.0.1", self.number, timeout=5)
        try:
            connection.request(method, path, body)
            answer = connection.getresponse()
            return answer, answer.read()
        finally:
            connection.close()

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.number), timeout=5)


@pytest.fixture
def asked(node, own_port):
    found = Asked(node, own_port)
    yield found
    found.port.close()


def test_health_and_readiness_are_a_code_and_reasons(asked):
    answer, body = asked.ask("GET", "/health?verbose")
    assert (answer.status, json.loads(body)) == (200, {"status": "ok", "reasons": []})
    assert answer.getheader("Content-Type") == "application/json"
    answer, body = asked.ask("GET", "/ready")
    assert (answer.status, json.loads(body)["status"]) == (200, "ready")
    asked.view.record_exit("it broke")
    for path in ("/health", "/ready"):
        answer, body = asked.ask("GET", path)
        assert answer.status == 503
        assert "it broke" in json.loads(body)["reasons"][0]


def test_other_paths_and_methods_are_refused_as_http_has_it(asked):
    assert asked.ask("GET", "/")[0].status == 404
    assert asked.ask("GET", "/health/x")[0].status == 404
    for method in ("POST", "PUT", "DELETE", "PATCH", "OPTIONS"):
        answer, _ = asked.ask(method, "/health", b"body")
        assert (answer.status, answer.getheader("Allow")) == (405, "GET, HEAD")


def test_a_head_is_the_answer_without_its_body(asked):
    with asked.connect() as client:
        client.sendall(b"HEAD /metrics HTTP/1.1\r\n\r\n")
        with client.makefile("rb") as answer:
            lines = answer.read()
    head, _, body = lines.partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.0 200 ")
    assert b"Content-Length: 0" not in head
    assert body == b""


@pytest.mark.parametrize(
    "sent",
    [b"\r\n\r\n", b"GET\r\n\r\n", b"\xff\xfe\r\n\r\n", b"GET /health HTTP/9.9\r\n\r\n", b"BREW / HTTP/1.1\r\n\r\n",
     b"GET /" + b"a" * 9_000, b"GET /health HTTP/1.1\r\n" + b"a: b\r\n" * 2_000],
)  # fmt: skip
def test_what_is_not_http_harms_nothing(asked, sent):
    with asked.connect() as client:
        client.sendall(sent)
        try:
            while client.recv(4_096):
                pass
        except ConnectionResetError:
            pass
    assert asked.ask("GET", "/health")[0].status == 200


def test_a_client_that_sends_a_byte_now_and_then_is_dropped(asked, monkeypatch, capsys):
    monkeypatch.setattr(port_module, "IO_TIMEOUT_S", 0.3)
    with asked.connect() as client:
        client.settimeout(0.02)

        def is_dropped():
            try:
                client.sendall(b"a")
                return client.recv(1) == b""
            except TimeoutError:
                return False
            except OSError:
                return True

        until(is_dropped, "the connection to end", 3)
    assert asked.ask("GET", "/health")[0].status == 200
    assert capsys.readouterr().err == "", "what a client does wrong is no event of the node"


def test_nobody_keeps_probes_out_by_holding_connections_open(asked, monkeypatch):
    """Eight idle connections must not make a healthy node look dead."""
    monkeypatch.setattr(port_module, "IO_TIMEOUT_S", 30.0)
    crowd = [asked.connect() for _ in range(2 * CONNECTIONS_MAX)]
    for _ in range(3):
        assert asked.ask("GET", "/health")[0].status == 200
    assert crowd[0].recv(1) == b"", "the oldest ones have lost their places"
    assert threading.active_count() < 3 * CONNECTIONS_MAX
    for client in crowd:
        client.close()


@pytest.mark.parametrize("opened", [False, True])
def test_other_hosts_see_whether_a_node_is_well_but_not_why(node, own_port, opened):
    asked = Asked(node, own_port, "0.0.0.0", health_open=opened)
    try:
        asked.view.record_exit("host7 broke")
        for path in ("/health", "/ready"):
            answer, body = asked.ask("GET", path)
            assert answer.status == 503
            assert (b"host7" in body, b"reasons" in body) == (opened, opened)
        assert asked.ask("GET", "/metrics")[0].status == (200 if opened else 403)
    finally:
        asked.port.close()


def test_a_port_that_is_taken_is_an_error_that_says_what_to_do(asked):
    with pytest.raises(
        PortInUse, match=f"127.0.0.1:{asked.number} .health_listen.: .*give each node on this host its own"
    ):
        HealthPort(asked.config, NodeView())


def test_a_port_is_free_again_when_the_node_has_ended():
    (number,) = free_ports(1)
    view = NodeView()
    for _ in range(2):
        with closing(HealthPort(Config(health_listen=f"127.0.0.1:{number}"), view)):
            socket.create_connection(("127.0.0.1", number), timeout=5).close()


def names(value):
    return {thread.name for thread in threading.enumerate() if thread.name.startswith(value)}


def test_no_thread_outlives_the_port(asked):
    assert names("danube-raft-health")
    asked.port.close()
    assert not names("danube-raft-health")
