"""`danube-raft-etcd` as a process: its output, its exit codes, and a restart with changed flags."""

import http.client
import json
import re
import socket
import subprocess
import sys
from contextlib import closing, contextmanager

import psutil
import pytest

from tests.support.etcd.hosts import DANUBE_RAFT, inherit_environment
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import START_S, WAIT_S, until

pytestmark = pytest.mark.process
ENVIRONMENT = inherit_environment()


def run(directory, *arguments, command=DANUBE_RAFT):
    return subprocess.run(
        [*command, *arguments], cwd=directory, env=ENVIRONMENT, capture_output=True, text=True, timeout=60, check=False
    )


def url_flags(client_port, peer_port):
    client_url = f"http://127.0.0.1:{client_port}"
    return (
        "-listen-client-urls", client_url, f"-advertise-client-urls={client_url}",
        f"--listen-peer-urls=http://127.0.0.1:{peer_port}",
    )  # fmt: skip


@contextmanager
def running_node(directory, *arguments):
    with subprocess.Popen(
        [*DANUBE_RAFT, *arguments], cwd=directory, env=ENVIRONMENT, stdout=subprocess.DEVNULL
    ) as process:
        try:
            yield psutil.Process(process.pid)
            process.terminate()
            assert process.wait(WAIT_S) == 0
        finally:
            process.kill()


def read_quota(port):
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
            connection.request("POST", "/v3/maintenance/status", "{}")
            return int(json.load(connection.getresponse()).get("dbSizeQuota", 0))
    except OSError:
        return 0


def test_version_and_help_have_the_forms_that_launchers_parse(tmp_path):
    version, usage = run(tmp_path, "-version"), run(tmp_path, "--help")
    assert (version.returncode, usage.returncode, list(tmp_path.iterdir())) == (0, 0, [])
    assert re.match(r"etcd Version: 3\.\d+\.\d+\nGit SHA: .+\nGo Version: .+\nGo OS/Arch: linux/", version.stdout)
    assert "not etcd, but danube-raft" in version.stdout.splitlines()[4]
    assert re.search(r"^\s*--unsafe-no-fsync\b", usage.stdout, re.MULTILINE)


@pytest.mark.parametrize(
    ("argument", "code", "message"),
    [("--data_dir=a", 2, "did you mean --data-dir?"), ("--proxy=on", 1, "--proxy is not supported")],
)
def test_bad_flag_exits_with_etcds_code_and_creates_nothing(tmp_path, argument, code, message):
    completed = run(tmp_path, *url_flags(*free_ports(2)), argument)
    assert (completed.returncode, list(tmp_path.iterdir())) == (code, [])
    assert message in completed.stderr


@pytest.mark.parametrize(("has_served", "exit_code"), [(True, 0), (False, 17)])
def test_removed_member_exits_with_0_only_if_it_has_served(tmp_path, has_served, exit_code):
    script = (
        "from danube_raft import errors; from danube_raft.launch import start\n"
        f"def serve(config, view, **_): view.has_served = {has_served}; "
        "raise errors.RemovedFromCluster('this node was removed')\n"
        "start.serve = serve; from danube_raft_cli.etcd_command.main import main; main()"
    )
    completed = run(tmp_path, *url_flags(*free_ports(2)), command=(sys.executable, "-c", script))
    assert (completed.returncode, completed.stderr) == (exit_code, "error: this node was removed\n")


def test_busy_peer_port_error_names_the_flag(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        completed = run(tmp_path, *url_flags(free_ports(1)[0], listener.getsockname()[1]))
    assert completed.returncode == 15
    assert "raft_listen comes from --listen-peer-urls" in completed.stderr


def test_node_opens_two_ports_and_restart_changes_its_quota(tmp_path):
    client_port, peer_port = ports = free_ports(2)
    flags = (*url_flags(client_port, peer_port), "--name=a", "--snapshot-count=5", "--log-outputs=a.log")
    for quota_bytes in (4 << 20, 8 << 20):
        with running_node(tmp_path, *flags, f"--quota-backend-bytes={quota_bytes}") as node:
            until(lambda: read_quota(client_port) == quota_bytes, "the quota of the flag", START_S)  # noqa: B023
            connections = [each for process in (node, *node.children()) for each in process.net_connections("tcp")]
            assert {each.laddr.port for each in connections if each.status == psutil.CONN_LISTEN} == set(ports)
    messages = [json.loads(line)["message"] for line in (tmp_path / "a.log").read_text().splitlines()]
    assert sum(message.startswith("--snapshot-count is ignored") for message in messages) == 2
    assert sorted(path.name for path in tmp_path.iterdir()) == ["a.etcd", "a.log"]


def test_node_starts_on_empty_member_dir_like_etcd(tmp_path):
    client_port, peer_port = free_ports(2)
    member = tmp_path / "default.etcd" / "member"
    (member / "snap").mkdir(parents=True)
    with running_node(tmp_path, *url_flags(client_port, peer_port)):
        until(lambda: read_quota(client_port), "the node to serve", START_S)
    assert (member / "snap/.touch/README").is_file()
