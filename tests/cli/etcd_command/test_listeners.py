"""A node that was started with etcd's flags: its URLs, its signs of readiness, its probes, and its limits."""

import json
import re
import socket
import stat
from base64 import b64encode
from contextlib import ExitStack

import psutil
import pytest

from tests.support.etcd.etcd_member import OUR_COMMAND, Endpoint, running_member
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


def member_flags(client_urls, peer_port, **flags):
    return {
        "listen-client-urls": client_urls,
        "advertise-client-urls": client_urls,
        "listen-peer-urls": f"http://127.0.0.1:{peer_port}",
        "initial-advertise-peer-urls": f"http://127.0.0.1:{peer_port}",
        "name": "a",
    } | {name.replace("_", "-"): value for name, value in flags.items()}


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
    wildcard_port, metrics_port, peer_port = ports = free_ports(3)
    data_dir, stale_path = tmp_path / "data", tmp_path / "data" / "etcd.sock"
    data_dir.mkdir(0o700)
    with socket.socket(socket.AF_UNIX) as stale_socket:
        stale_socket.bind(str(stale_path))
    urls = (f"http://0.0.0.0:{wildcard_port}", "http://localhost:0", f"unix://{stale_path}", "unix://localhost:1")
    advertised_urls = [f"http://127.0.0.1:{wildcard_port}", f"http://localhost:{wildcard_port}"]
    flags = member_flags(",".join(urls), peer_port, data_dir="data")
    flags |= {"advertise-client-urls": ",".join(advertised_urls)}
    flags |= {"listen-metrics-urls": f"http://127.0.0.1:{metrics_port}"}
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(2 * START_S)
        with running_member(OUR_COMMAND, tmp_path, flags, {"NOTIFY_SOCKET": str(tmp_path / "notify")}) as member:
            while b"READY=1" not in systemd.recv(4096).splitlines():
                pass
            assert "header" in post(f"http://127.0.0.2:{wildcard_port}", "kv/put", key=b"a")
            member.wait_until_serving()
            (line,) = (line for line in member.read_log().splitlines() if "ready to serve client requests" in line)
            assert '"status":"SERVING"' in line
            (chosen_port,) = map(int, re.findall(r'"http://localhost:(\d+)"', line))
            for url in (f"http://127.0.0.1:{chosen_port}", urls[2], f"unix://{tmp_path}/localhost:1"):
                assert post(url, "kv/range", key=b"a")["count"] == "1"
            assert post(urls[0], "cluster/member/list")["members"][0]["clientURLs"] == advertised_urls
            assert listening_ports(member) == {*ports, chosen_port}
            (tmp_path / "umask").mkdir()
            assert stat.S_IMODE(stale_path.stat().st_mode) == stat.S_IMODE((tmp_path / "umask").stat().st_mode)
    assert not stale_path.exists()
    assert not (tmp_path / "localhost:1").exists()


@pytest.mark.parametrize("flag", ["listen-client-urls", "listen-metrics-urls"])
def test_busy_url_stops_the_node_like_etcd(tmp_path, flag):
    client_port, peer_port = free_ports(2)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        flags = member_flags(f"http://127.0.0.1:{client_port}", peer_port)
        flags[flag] = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with running_member(OUR_COMMAND, tmp_path, flags) as member:
            assert member.process.wait(START_S) == 15
    assert f"error: cannot listen on {flags[flag]}" in member.read_log()
    assert "ready endpoint" not in member.read_log()


def test_auto_compaction_and_quota_take_effect(tmp_path):
    client_port, peer_port = free_ports(2)
    url = f"http://127.0.0.1:{client_port}"
    flags = member_flags(
        url, peer_port, auto_compaction_mode="revision", auto_compaction_retention=5, quota_backend_bytes=4 << 20
    )
    # As in etcd, the revisions are otherwise counted every five minutes.
    with running_member(OUR_COMMAND, tmp_path, flags, {"DANUBE_RAFT_HISTORY_CHECK_MS": "100"}) as member:
        member.wait_until_serving()
        for _ in range(30):
            revision = int(post(url, "kv/put", key=b"a")["header"]["revision"])
        member.wait_for(lambda: "compacted" in str(post(url, "kv/range", key=b"a", revision=2)), "the compaction")
        assert post(url, "kv/range", key=b"a", revision=revision - 5)["count"] == "1"
        responses = [post(url, "kv/put", key=bytes([number]), value=bytes(1 << 20)) for number in range(6)]
        assert "header" in responses[0]
        assert responses[-1]["message"] == "etcdserver: mvcc: database space exceeded"


class Pair:
    """A cluster of two members, which has a quorum only while both run."""

    def __init__(self, command, directory, exit_stack):
        self._command, self._directory, self._exit_stack = command, directory, exit_stack
        directory.mkdir()
        self._ports = {"a": free_ports(3), "b": free_ports(3)}
        self.metrics = Endpoint(f"http://127.0.0.1:{self._ports['a'][2]}")
        self.members = []

    def start(self, name):
        client_port, peer_port, metrics_port = self._ports[name]
        flags = member_flags(
            f"http://127.0.0.1:{client_port}",
            peer_port,
            name=name,
            listen_metrics_urls=f"http://127.0.0.1:{metrics_port}",
            initial_cluster=",".join(f"{each}=http://127.0.0.1:{ports[1]}" for each, ports in self._ports.items()),
        )
        member = running_member(self._command, self._directory / name, flags)
        self.members.append(self._exit_stack.enter_context(member))

    def wait_for_health(self, status):
        self.members[0].wait_for(lambda: self.metrics.request("/health")[0] == status, f"/health to return {status}")

    def probe(self, paths):
        """The status of each probe, and its body if that does not describe a failure."""
        responses = {path: self.metrics.request(path) for path in paths}
        return {path: (status, body.strip() if status == 200 else "") for path, (status, body) in responses.items()}


def test_probes_match_etcd_while_waiting_healthy_and_without_quorum(tmp_path):
    # Without a quorum, etcd's /readyz fails only after its request timeout of 7 s.
    prompt_probes = [path for path in PROBES if path != "/readyz"]
    with ExitStack() as exit_stack:
        ours = Pair(OUR_COMMAND, tmp_path / "ours", exit_stack)
        etcd = Pair((etcd_program("3.7"), "--unsafe-no-fsync"), tmp_path / "etcd", exit_stack)

        def compare_probes(health_status, paths):
            for pair in (ours, etcd):
                pair.wait_for_health(health_status)
            assert ours.probe(paths) == etcd.probe(paths)
            assert ours.metrics.request("/readyz")[0] == health_status
            assert ours.metrics.request("/health")[1].strip() == etcd.metrics.request("/health")[1].strip()

        for pair in (ours, etcd):
            pair.start("a")
        compare_probes(503, prompt_probes)
        assert "ready to serve client requests" not in ours.members[0].read_log()
        for pair in (ours, etcd):
            pair.start("b")
        compare_probes(200, PROBES)
        # Each process reports once a second, so the metrics lag behind the probes.
        ours.members[0].wait_for(
            lambda: "\netcd_server_has_leader 1" in ours.metrics.request("/metrics")[1], "the metrics to show a leader"
        )
        for pair in (ours, etcd):
            pair.members[1].process.kill()
        for pair in (ours, etcd):
            pair.members[0].wait_for(lambda: "NO LEADER" in pair.metrics.request("/health")[1], "no leader")  # noqa: B023
        compare_probes(503, prompt_probes)
        assert ours.metrics.request("/metrics")[0] == 200
