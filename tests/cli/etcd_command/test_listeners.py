"""A node that was started with etcd's flags: its URLs, its signs of readiness, its probes, and its limits."""

import json
import re
import socket
import stat
from base64 import b64encode
from contextlib import ExitStack

import psutil
import pytest

from tests.support.etcd.endpoint import Endpoint
from tests.support.etcd.hosts import (
    DANUBE_RAFT,
    READY_MESSAGE,
    Host,
    Hosts,
)
from tests.support.etcd.real_etcd_versions import etcd_program
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
PROBES = (
    "/livez",
    "/livez?verbose",
    "/readyz",
    "/readyz?exclude=linearizable_read",
    "/readyz/non_learner",
    "/health",
    "/health?serializable=true",
    "/health?exclude=NOSPACE&serializable=true",
    "/version",
)


def post(url, path, **request):
    body = json.dumps(request, default=lambda data: b64encode(data).decode())
    return json.loads(Endpoint(url).request(f"/v3/{path}", body)[1])


def listening_ports(member):
    supervisor = psutil.Process(member.process.pid)
    return {
        connection.laddr.port
        for process in (supervisor, *supervisor.children(recursive=True))
        for connection in process.net_connections("inet")
        if not connection.raddr
    }


def test_every_url_serves_once_systemd_is_notified(tmp_path):
    member = Host(tmp_path)
    wildcard_port, _, metrics_port = ports = member.client_port, member.peer_port, *free_ports(1)
    data_dir, stale_path = tmp_path / "data", tmp_path / "data" / "etcd.sock"
    data_dir.mkdir(0o700)
    with socket.socket(socket.AF_UNIX) as stale_socket:
        stale_socket.bind(str(stale_path))
    urls = (f"http://0.0.0.0:{wildcard_port}", "http://localhost:0", f"unix://{stale_path}", "unix://localhost:1")
    advertised_urls = [f"http://127.0.0.1:{wildcard_port}", f"http://localhost:{wildcard_port}"]
    member.flags |= {"listen-client-urls": ",".join(urls), "data-dir": "data"}
    member.flags |= {"advertise-client-urls": ",".join(advertised_urls)}
    member.flags |= {"listen-metrics-urls": f"http://127.0.0.1:{metrics_port}"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(2 * START_S)
        with member:
            member.start(*DANUBE_RAFT, NOTIFY_SOCKET=str(tmp_path / "notify"))
            while b"READY=1" not in systemd.recv(4096).splitlines():
                pass
            assert "header" in post(f"http://127.0.0.2:{wildcard_port}", "kv/put", key=b"a")
            member.await_ready_message()
            (line,) = (line for line in member.log.splitlines() if READY_MESSAGE in line)
            assert '"status":"SERVING"' in line
            (chosen_port,) = map(int, re.findall(r'"http://localhost:(\d+)"', line))
            for url in (f"http://127.0.0.1:{chosen_port}", urls[2], f"unix://{tmp_path}/localhost:1"):
                assert post(url, "kv/range", key=b"a")["count"] == "1"
            assert post(urls[0], "cluster/member/list")["members"][0]["clientURLs"] == advertised_urls
            assert listening_ports(member) == {*ports, chosen_port}
            (tmp_path / "umask").mkdir()
            assert stat.S_IMODE(stale_path.stat().st_mode) == stat.S_IMODE((tmp_path / "umask").stat().st_mode)
            member.stop()
    assert not stale_path.exists()
    assert not (tmp_path / "localhost:1").exists()


@pytest.mark.parametrize("flag", ["listen-client-urls", "listen-metrics-urls"])
def test_busy_url_stops_the_node_like_etcd(tmp_path, flag):
    with socket.create_server(("127.0.0.1", 0)) as listener, Host(tmp_path) as member:
        member.flags[flag] = f"http://127.0.0.1:{listener.getsockname()[1]}"
        member.start(*DANUBE_RAFT)
        member.await_rejection(f"error: cannot listen on {member.flags[flag]}", 15)
    assert "ready endpoint" not in member.log


def test_auto_compaction_and_quota_take_effect(tmp_path):
    flags = {"auto-compaction-mode": "revision", "auto-compaction-retention": 5, "quota-backend-bytes": 4 << 20}
    with Hosts(tmp_path, 1, flags=flags) as (member,):
        url = member.client_url
        # As in etcd, the revisions are otherwise counted every five minutes.
        member.start(*DANUBE_RAFT, DANUBE_RAFT_HISTORY_CHECK_MS="100")
        member.await_ready_message()
        for _ in range(30):
            revision = int(post(url, "kv/put", key=b"a")["header"]["revision"])
        member.await_condition(
            lambda: "compacted" in str(post(url, "kv/range", key=b"a", revision=2)), "the compaction"
        )
        assert post(url, "kv/range", key=b"a", revision=revision - 5)["count"] == "1"
        responses = [post(url, "kv/put", key=bytes([number]), value=bytes(1 << 20)) for number in range(6)]
        assert "header" in responses[0]
        assert responses[-1]["message"] == "etcdserver: mvcc: database space exceeded"
        member.stop()


class Pair:
    """A cluster of two members, which has a quorum only while both run."""

    def __init__(self, command, directory, exit_stack):
        self._command, self.members = command, exit_stack.enter_context(Hosts(directory, 2))
        self.metrics = Endpoint(f"http://127.0.0.1:{free_ports(1)[0]}")
        self.members[0].flags["listen-metrics-urls"] = self.metrics.url

    def start(self, number):
        self.members[number].start(*self._command)

    def wait_for_health(self, status):
        self.members[0].await_condition(
            lambda: self.metrics.request("/health")[0] == status, f"/health to return {status}"
        )

    def probe(self, paths):
        """The status of each probe, and its body if that does not describe a failure."""
        responses = {path: self.metrics.request(path) for path in paths}
        return {path: (status, body.strip() if status == 200 else "") for path, (status, body) in responses.items()}


def test_probes_match_etcd_while_waiting_healthy_and_without_quorum(tmp_path):
    # Without a quorum, etcd's /readyz fails only after its request timeout of 7 s.
    prompt_probes = [path for path in PROBES if path != "/readyz"]
    with ExitStack() as exit_stack:
        ours = Pair(DANUBE_RAFT, tmp_path / "ours", exit_stack)
        etcd = Pair((etcd_program("3.7"), "--unsafe-no-fsync"), tmp_path / "etcd", exit_stack)

        def compare_probes(health_status, paths):
            for pair in (ours, etcd):
                pair.wait_for_health(health_status)
            assert ours.probe(paths) == etcd.probe(paths)
            assert ours.metrics.request("/readyz")[0] == health_status
            assert ours.metrics.request("/health")[1].strip() == etcd.metrics.request("/health")[1].strip()

        for pair in (ours, etcd):
            pair.start(0)
        compare_probes(503, prompt_probes)
        assert READY_MESSAGE not in ours.members[0].log
        for pair in (ours, etcd):
            pair.start(1)
        compare_probes(200, PROBES)
        # Each process reports once a second, so the metrics lag behind the probes.
        ours.members[0].await_condition(
            lambda: "\netcd_server_has_leader 1" in ours.metrics.request("/metrics")[1], "the metrics to show a leader"
        )
        for pair in (ours, etcd):
            pair.members[1].process.kill()
        for pair in (ours, etcd):
            pair.members[0].await_condition(lambda: "NO LEADER" in pair.metrics.request("/health")[1], "no leader")  # noqa: B023
        compare_probes(503, prompt_probes)
        assert ours.metrics.request("/metrics")[0] == 200
        ours.members.stop()
