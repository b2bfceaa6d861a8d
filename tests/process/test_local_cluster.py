"""`danube-raft cluster start` and `danube-raft members`, as a user runs them."""

import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest

from danube_raft import MetadataStore
from danube_raft.config import load
from danube_raft.errors import PortInUse
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import WAIT_S, is_running, until
from tests.support.nodes.server_process import kill_at_exit
from tests.support.nodes.warm_cli import WarmProcess, run_warm

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("DANUBE_RAFT_")}


def command(*arguments):
    return [sys.executable, "-m", "danube_raft_cli", *arguments]


class ClusterCommand:
    """One run of `cluster start`."""

    def __init__(self, directory, base_port, *extra_arguments):
        arguments = ("cluster", "start", "--data-dir", str(directory), "--base-port", str(base_port), *extra_arguments)
        self.process = WarmProcess(command(*arguments), stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=ENVIRONMENT)
        # If this process is killed, the supervisors exit because their pipes close.
        kill_at_exit(self.process.pid)
        self.processes = set()

    def first_line(self):
        text = self.process.stdout.readline().decode()
        self.processes = set(psutil.Process(self.process.pid).children(recursive=True))
        return text

    def stop(self, number=signal.SIGTERM):
        self.process.send_signal(number)
        return self.process.wait(WAIT_S)

    def close(self):
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait(WAIT_S)
        for stream in (self.process.stdout, self.process.stderr):
            stream.close()
        # The supervisors exit because their pipes have closed.
        until(lambda: not any(map(is_running, self.processes)), "every process of the cluster to exit")


@pytest.fixture
def clusters_to_close():
    clusters = []
    yield clusters
    for cluster in clusters:
        cluster.close()


def run(*arguments):
    return run_warm(command(*arguments), timeout=WAIT_S, env=ENVIRONMENT)


def list_members(endpoint):
    with MetadataStore(endpoint, timeout_ms=20_000) as store:
        return store.members()


def test_local_cluster_survives_node_loss_and_restart(tmp_path, clusters_to_close):
    base_port = free_ports(9)[0]
    ports = [f"127.0.0.1:{base_port + index}" for index in range(3)]
    cluster = ClusterCommand(tmp_path / "c", base_port)
    clusters_to_close.append(cluster)
    assert cluster.first_line() == f"ready endpoints={','.join(ports)} data_dir={tmp_path / 'c'}\n"
    assert len(cluster.processes) >= 12, "three supervisors with three processes each"
    for index, port in enumerate(ports):
        with MetadataStore(port) as store:
            store.put(f"/k{index}", index)

    for index in range(3):
        with urlopen(f"http://127.0.0.1:{base_port + 6 + index}/health", timeout=WAIT_S) as response:
            assert response.status == 200

    def list_members_without_lag():
        rows = list_members(ports[0])
        return all(row["lag_entries"] == 0 for row in rows) and rows

    members = until(list_members_without_lag, "every follower to acknowledge the last write")
    assert {row["client_addr"] for row in members} == set(ports)
    assert [row["is_leader"] for row in members].count(True) == 1
    assert all(row["reachable"] is True and row["kind"] == "voter" for row in members)

    leader = next(row for row in members if row["is_leader"])
    with MetadataStore(leader["client_addr"]) as store:
        victim = psutil.Process(store.status()["pids"]["consensus"]).parent()
    victim.kill()
    others = [port for port in ports if port != leader["client_addr"]]
    with MetadataStore(others, timeout_ms=20_000) as store:
        store.put("/after", 1)
    dead_member = until(
        lambda: next((row for row in list_members(others[0]) if row["reachable"] is False), None),
        "the dead member to be reported",
    )
    assert dead_member["node_id"] == leader["node_id"]
    assert cluster.stop() == 0
    stderr = cluster.process.stderr.read().decode()
    assert "has exited" in stderr
    assert "node start --config" in stderr
    assert not any(map(is_running, cluster.processes))

    restarted = ClusterCommand(tmp_path / "c", base_port)
    clusters_to_close.append(restarted)
    assert restarted.first_line().startswith("ready endpoints=")
    with MetadataStore(ports) as store:
        assert [store.get(f"/k{index}").value for index in range(3)] == [0, 1, 2]
        assert store.get("/after", consistency="linearizable").value == 1
    printed_members = json.loads(run("--endpoints", ports[1], "members", "--output", "json").stdout)
    assert {row["node_id"] for row in printed_members} == {row["node_id"] for row in members}
    assert restarted.stop(signal.SIGINT) == 0


def test_existing_cluster_keeps_its_size_ports_and_cluster_key_path(tmp_path, clusters_to_close):
    """The path is absolute, so that `node start --config` restarts a node from any working directory."""
    base_port = free_ports(3)[0]
    keys = ClusterKeys(tmp_path / "cluster.key")
    admin = keys.write_admin(tmp_path / "admin.key")
    key_options = ("--cluster-key-file", os.path.relpath(keys.path))
    cluster = ClusterCommand(tmp_path / "c", base_port, "--nodes", "1", *key_options)
    clusters_to_close.append(cluster)
    assert cluster.first_line().startswith("ready endpoints=")
    with MetadataStore(f"127.0.0.1:{base_port}", key_file=admin) as store:
        store.put("/a", 1)
    key_path = Path(load(tmp_path / "c" / "node1.yaml").cluster_key_file)
    assert key_path.is_absolute()
    assert key_path.samefile(keys.path)
    assert cluster.stop() == 0
    result = run("cluster", "start", "--data-dir", str(tmp_path / "c"), "--nodes", "3")
    assert result.returncode == 2
    assert "created with --nodes 1 " in result.stderr
    with socket.create_server(("127.0.0.1", base_port)):
        restarted = ClusterCommand(tmp_path / "c", base_port, *key_options)
        clusters_to_close.append(restarted)
        assert restarted.process.wait(WAIT_S) == PortInUse.exit_code
    assert restarted.process.stderr.read().endswith(b"because an existing cluster keeps its ports\n")


def test_cluster_start_fails_with_error_naming_the_occupied_port(tmp_path, clusters_to_close):
    base_port = free_ports(9)[0]
    with socket.socket() as occupant:
        occupant.bind(("127.0.0.1", base_port + 1))
        occupant.listen()
        cluster = ClusterCommand(tmp_path / "c", base_port, "--nodes", "2")
        clusters_to_close.append(cluster)
        cluster.process.wait(WAIT_S)
    stderr = cluster.process.stderr.read().decode()
    assert f"127.0.0.1:{base_port + 1}" in stderr
    assert "node 2" in stderr
    assert stderr.endswith("choose other ports with `cluster start --base-port PORT`\n")
    assert cluster.process.returncode == PortInUse.exit_code
    # No node has written data, so the directory is not bound to the occupied port.
    other = ClusterCommand(tmp_path / "c", free_ports(3)[0], "--nodes", "1")
    clusters_to_close.append(other)
    assert other.first_line().startswith("ready endpoints=")
