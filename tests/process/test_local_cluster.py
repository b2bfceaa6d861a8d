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
from cluster_keys import ClusterKeys
from ports import free_ports
from real_cluster import Guard
from real_node import WAIT_S, runs, until

from danube_raft import MetadataStore
from danube_raft.config import load
from danube_raft.errors import PortInUse

pytestmark = [pytest.mark.process, pytest.mark.timeout(90, method="signal")]

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("DANUBE_RAFT_")}


def command(*arguments):
    return [sys.executable, "-m", "danube_raft_cli", *arguments]


class Cluster:
    """One run of `cluster start`."""

    def __init__(self, directory, base, *more):
        arguments = ("cluster", "start", "--data-dir", str(directory), "--base-port", str(base), *more)
        self.process = subprocess.Popen(
            command(*arguments),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=ENVIRONMENT,
            process_group=0,
        )
        # Should this process be killed, the supervisors hear from their pipes that their parent is gone.
        self._guard = Guard()
        self._guard.watch(self.process.pid)
        self.seen = set()

    def first_line(self):
        text = self.process.stdout.readline().decode()
        self.seen = set(psutil.Process(self.process.pid).children(recursive=True))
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
        self._guard.close()
        # The supervisors hear from their pipe that the parent is gone.
        until(lambda: not any(map(runs, self.seen)), "every process of the cluster to end")


@pytest.fixture
def started():
    clusters = []
    yield clusters
    for cluster in clusters:
        cluster.close()


def run(*arguments):
    return subprocess.run(
        command(*arguments), capture_output=True, text=True, timeout=WAIT_S, check=False, env=ENVIRONMENT
    )


def ask(*arguments):
    return json.loads(run(*arguments, "--output", "json").stdout)


def test_a_cluster_serves_on_its_ports_survives_a_node_and_is_the_same_again(tmp_path, started):
    base = free_ports(9)[0]
    ports = [f"127.0.0.1:{base + place}" for place in range(3)]
    cluster = Cluster(tmp_path / "c", base)
    started.append(cluster)
    assert cluster.first_line() == f"ready endpoints={','.join(ports)} data_dir={tmp_path / 'c'}\n"
    assert len(cluster.seen) >= 12, "three supervisors with three processes each"
    for place, port in enumerate(ports):
        with MetadataStore(port) as store:
            store.put(f"/k{place}", place)

    for place in range(3):
        with urlopen(f"http://127.0.0.1:{base + 6 + place}/health", timeout=WAIT_S) as answer:
            assert answer.status == 200

    members = ask("--endpoints", ports[0], "members")
    assert {row["client_addr"] for row in members} == set(ports)
    assert [row["is_leader"] for row in members].count(True) == 1
    assert all(row["reachable"] is True and row["kind"] == "voter" for row in members)
    assert all(row["lag_entries"] == 0 for row in members)

    leader = next(row for row in members if row["is_leader"])
    with MetadataStore(leader["client_addr"]) as store:
        victim = psutil.Process(store.status()["pids"]["consensus"]).parent()
    victim.kill()
    others = [port for port in ports if port != leader["client_addr"]]
    with MetadataStore(others, timeout_ms=20_000) as store:
        store.put("/after", 1)
    gone = until(
        lambda: next((row for row in ask("--endpoints", others[0], "members") if row["reachable"] is False), None),
        "the dead member to be reported",
    )
    assert gone["node_id"] == leader["node_id"]
    assert cluster.stop() == 0
    said = cluster.process.stderr.read().decode()
    assert "has exited" in said
    assert "node start --config" in said
    assert not any(map(runs, cluster.seen))

    again = Cluster(tmp_path / "c", base)
    started.append(again)
    assert again.first_line().startswith("ready endpoints=")
    with MetadataStore(ports) as store:
        assert [store.get(f"/k{place}").value for place in range(3)] == [0, 1, 2]
        assert store.get("/after", consistency="linearizable").value == 1
    assert {row["node_id"] for row in ask("--endpoints", ports[1], "members")} == {row["node_id"] for row in members}
    assert again.stop(signal.SIGINT) == 0


def test_a_cluster_with_a_key_and_each_node_by_itself_later(tmp_path, started):
    """`node start --config` continues a node, in whatever directory it is called."""
    base = free_ports(3)[0]
    keys = ClusterKeys(tmp_path / "cluster.key")
    admin = keys.write_admin(tmp_path / "admin.key")
    one = ("--nodes", "1", "--cluster-key-file", os.path.relpath(keys.path))
    started.append(Cluster(tmp_path / "all", base, *one))
    assert started[0].first_line().startswith("ready")
    with MetadataStore(f"127.0.0.1:{base}", key_file=admin) as store:
        store.put("/a", 1)
    kept = Path(load(tmp_path / "all" / "node1.yaml").cluster_key_file)
    assert kept.is_absolute()
    assert kept.samefile(keys.path)


def test_a_directory_keeps_its_number_of_nodes_and_its_ports(tmp_path, started):
    base = free_ports(3)[0]
    cluster = Cluster(tmp_path / "c", base, "--nodes", "1")
    started.append(cluster)
    assert cluster.first_line().startswith("ready endpoints=")
    assert cluster.stop() == 0
    refused = run("cluster", "start", "--data-dir", str(tmp_path / "c"), "--nodes", "3")
    assert refused.returncode == 2
    assert "created with --nodes 1 " in refused.stderr
    with socket.create_server(("127.0.0.1", base)):
        again = Cluster(tmp_path / "c", base)
        started.append(again)
        assert again.process.wait(WAIT_S) == PortInUse.exit_code
    assert again.process.stderr.read().endswith(b"because an existing cluster keeps its ports\n")


def test_a_port_that_is_taken_stops_the_whole_cluster_and_is_named(tmp_path, started):
    base = free_ports(9)[0]
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", base + 1))
        taken.listen()
        cluster = Cluster(tmp_path / "c", base)
        started.append(cluster)
        cluster.process.wait(WAIT_S)
    said = cluster.process.stderr.read().decode()
    assert f"127.0.0.1:{base + 1}" in said
    assert "node 2" in said
    assert said.endswith("choose other ports with `cluster start --base-port PORT`\n")
    assert cluster.process.returncode == PortInUse.exit_code
    # No node has begun anything: the directory is not bound to the port that was taken.
    other = Cluster(tmp_path / "c", free_ports(3)[0], "--nodes", "1")
    started.append(other)
    assert other.first_line().startswith("ready endpoints=")
