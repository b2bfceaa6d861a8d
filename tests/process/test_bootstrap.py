"""Real nodes with seeds wait for each other by name and bootstrap one cluster, even if they stop or restart at any
point.
"""

import json
import shutil
import signal
import socket
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from danube_raft import Node, errors
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import ClusterNode
from tests.support.nodes.real_node import PROCESSES, WAIT_S, is_within_limit, until

# The timeout uses a signal, so that a test that times out still stops its nodes.
pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]


@contextmanager
def seeded_nodes(directory, count=3):
    """Yield nodes that have each other as seeds and are not started yet. All are killed on exit."""
    ports = iter(free_ports(2 * count))
    nodes = [ClusterNode(number, directory / f"n{number}") for number in range(count)]
    for node in nodes:
        node.endpoint, node.raft_endpoint = (f"127.0.0.1:{next(ports)}" for _ in range(2))
    for node in nodes:
        node.environment["DANUBE_RAFT_SEED_NODES"] = ",".join(other.raft_endpoint for other in nodes)
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.__exit__, None, None, None)
        yield nodes


def read_json(node, name):
    return json.loads((node.data_dir / name).read_text())


def await_log(node, pattern):
    until(
        lambda: node.log_path.exists() and node.count_in_log(pattern),
        f"{pattern!r} in the log of {node.raft_endpoint}",
    )


def await_serving(node):
    process = node.process
    until(lambda: node.count_in_log("supervisor ready ") or process.poll() is not None, "a node that serves")
    assert process.poll() is None, node.log_path.read_text()


def test_three_nodes_wait_for_each_other_and_bootstrap(tmp_path):
    with seeded_nodes(tmp_path) as nodes:
        node_1, node_2, node_3 = nodes
        node_1.spawn()
        await_log(node_1, f"waiting for {node_2.raft_endpoint} and {node_3.raft_endpoint} to respond")
        node_2.spawn()
        await_log(node_2, f"waiting for {node_3.raft_endpoint} to respond")
        await_log(node_1, f"waiting for {node_3.raft_endpoint} to respond")
        assert not any((node.data_dir / "founding.json").exists() for node in nodes)
        assert not any(node.child(name) for node in (node_1, node_2) for name in PROCESSES)
        node_3.spawn()
        for node in nodes:
            await_serving(node)
            assert node.count_in_log("joined cluster") == 1
            assert not node.count_in_log("Traceback|cannot listen")
        records = [read_json(node, "founding.json") for node in nodes]
        assert records[0] == records[1] == records[2]
        identities = [read_json(node, "identity.json") for node in nodes]
        assert {identity["cluster_id"] for identity in identities} == {records[0]["cluster_id"]}
        initialiser = min(nodes, key=lambda node: read_json(node, "identity.json")["node_id"])
        assert [node for node in nodes if node.count_in_log(r"bootstrapping cluster \d+ with")] == [initialiser]
        # With other seeds, the identity on disk still applies.
        assert node_1.stop()[0] == 0
        node_1.environment["DANUBE_RAFT_SEED_NODES"] = f"127.0.0.1:1,{node_1.raft_endpoint}"
        node_1.start()
        assert read_json(node_1, "identity.json") == identities[0]


def test_stop_during_bootstrap_is_quick_and_clean(tmp_path):
    with seeded_nodes(tmp_path) as nodes:
        nodes[0].spawn()
        await_log(nodes[0], "waiting for")
        code, elapsed_s = nodes[0].stop(signal.SIGINT)
        assert (code, nodes[0].survivors()) == (0, [])
        assert is_within_limit(elapsed_s, 2)
        assert not nodes[0].count_in_log("Traceback")


def test_node_killed_during_bootstrap_restarts_and_joins(tmp_path):
    with seeded_nodes(tmp_path) as nodes:
        for node in nodes[:2]:
            node.spawn()
        await_log(nodes[0], f"waiting for {nodes[2].raft_endpoint} to respond")
        identity = read_json(nodes[0], "identity.json")
        nodes[0].kill_all()
        nodes[2].spawn()
        # Any reason will do: the initialiser may have received a reply from the killed node just before.
        await_log(nodes[2], "waiting for ")
        nodes[0].spawn()
        for node in nodes:
            await_serving(node)
        assert read_json(nodes[0], "identity.json")["node_id"] == identity["node_id"]
        assert len({read_json(node, "identity.json")["cluster_id"] for node in nodes}) == 1


def test_cluster_starts_without_its_initialiser_which_returns_empty(tmp_path):
    with seeded_nodes(tmp_path) as nodes:
        for node in nodes:
            node.spawn()
        until(lambda: any(node.count_in_log("joined cluster") for node in nodes), "a node that has joined")
        (initialiser,) = (node for node in nodes if node.count_in_log(r"bootstrapping cluster \d+ with"))
        initialiser.kill_all()
        for node in set(nodes) - {initialiser}:
            await_log(node, "is the leader in term")

        shutil.rmtree(initialiser.data_dir)
        initialiser.spawn()
        until(lambda: any(node.count_in_log("in place of node") for node in nodes), "the replacement")
        assert len({read_json(node, "identity.json")["cluster_id"] for node in nodes}) == 1


def test_bootstrap_reports_locked_directory_and_busy_port(tmp_path):
    with seeded_nodes(tmp_path) as (first, second, other):
        other.data_dir = first.data_dir
        first.spawn()
        await_log(first, "waiting for")
        assert other.spawn().wait(WAIT_S) == 10
        host, port = second.raft_endpoint.split(":")
        with socket.socket() as occupant:
            occupant.bind((host, int(port)))
            occupant.listen()
            assert second.spawn().wait(WAIT_S) == 15
        assert second.raft_endpoint in second.log_path.read_text().strip().splitlines()[-1]


@pytest.mark.parametrize("threads", [False, True])
def test_embedded_node_times_out_waiting_for_seeds(tmp_path, threads):
    raft, client, absent_seed = (f"127.0.0.1:{port}" for port in free_ports(3))
    node = Node(
        data_dir=str(tmp_path / "data"),
        raft_listen=raft,
        client_listen=client,
        seed_nodes=(raft, absent_seed),
        threads=threads,
    )
    started_at = time.monotonic()
    with pytest.raises(errors.Timeout):
        node.start(1.5)
    assert is_within_limit(time.monotonic() - started_at, 1.5 + 3)
    # The directory is unlocked, and the node can start alone because it has not agreed to join a cluster.
    with Node(data_dir=str(tmp_path / "data"), raft_listen=raft, client_listen=client):
        pass


def test_three_threaded_nodes_bootstrap_a_cluster(tmp_path):
    ports = [f"127.0.0.1:{port}" for port in free_ports(6)]
    nodes = [
        Node(
            data_dir=str(tmp_path / str(n)),
            raft_listen=ports[n],
            client_listen=ports[n + 3],
            seed_nodes=ports[:3],
            threads=True,
        )
        for n in range(3)
    ]
    threads = [threading.Thread(target=node.start, args=(WAIT_S,)) for node in nodes]
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(WAIT_S)
            assert not thread.is_alive()
        cluster_ids = [json.loads((tmp_path / str(n) / "identity.json").read_text())["cluster_id"] for n in range(3)]
        assert cluster_ids[0]
        assert len(set(cluster_ids)) == 1
    finally:
        for node in nodes:
            node.stop()
