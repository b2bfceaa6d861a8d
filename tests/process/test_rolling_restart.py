"""A rolling restart of three nodes, as in an upgrade, while clients write and read through all of them.

The restart also rotates the cluster key. No operation may fail, and a leader transfers leadership before it stops.
`--seeds` restarts each node ten times instead of once, and also checks the guaranteed latencies:
fewer than 1 in 1,000 operations take 300 ms or more, and none takes a second. `-s` prints the figures.
"""

import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from danube_raft.wire.credentials import ClusterKey, UserKey, read_file
from tests.support.nodes.real_cluster import RealCluster
from tests.support.suite.seeds import is_long_run, series

ROUNDS = len(series(1, long=10))
CLIENTS = 8 if is_long_run() else 6
PACE_S = 0.02 if is_long_run() else 0.6
"""A client's pause before each write. The latency check needs many writes."""

pytestmark = [pytest.mark.process, pytest.mark.timeout(600 + 30 * ROUNDS, method="signal")]


class Client(threading.Thread):
    """Writes n = 1, 2, 3… to a key of its own, and reads each value back. Stops at the first failure."""

    def __init__(self, store, name, stop_event):
        super().__init__(name=name)
        self.failure = None
        self.delays_ms = []
        self._store = store
        self._stop_event = stop_event

    def run(self):
        run_key_command, number = f"/clients/{self.name}", 0
        try:
            while not self._stop_event.wait(PACE_S):
                number += 1
                started_at = time.monotonic()
                put = self._store.put(run_key_command, number)
                written_at = time.monotonic()
                record = self._store.get(run_key_command, consistency="linearizable")
                self.delays_ms += [1000 * (written_at - started_at), 1000 * (time.monotonic() - written_at)]
                assert put.version == record.value == number
        except BaseException as error:
            self.failure = error
            raise


@contextmanager
def running_clients(cluster):
    """Run clients for the duration of the block. No request may fail."""
    stop_event = threading.Event()
    with ExitStack() as stack:
        stores = [stack.enter_context(cluster.store(preferred)) for preferred in range(3)]
        clients = [Client(stores[number % 3], f"c{number}", stop_event) for number in range(CLIENTS)]
        for client in clients:
            client.start()
        try:
            yield
        finally:
            stop_event.set()
            for client in clients:
                client.join()
    assert [client.failure for client in clients] == [None] * CLIENTS
    delays_ms = sorted(delay for client in clients for delay in client.delays_ms)
    p999_ms, longest_ms = delays_ms[-1 - len(delays_ms) // 1000], delays_ms[-1]
    print(f"{len(delays_ms)} operations, p99.9: {p999_ms:.0f} ms, longest: {longest_ms:.0f} ms")
    if is_long_run():
        assert p999_ms < 300
        assert longest_ms < 1_000


def restart(cluster, node):
    was_leader, step_down_count = cluster.await_leader() is node, node.count_in_log("role=follower")
    assert node.stop()[0] == 0
    if was_leader:
        assert node.count_in_log("role=follower") > step_down_count, f"{node.name} did not transfer leadership"
    node.start()


def test_rolling_restart_with_key_rotation_fails_no_request(tmp_path, monkeypatch, warm_cli):
    """The cluster starts without a cluster key, and is stopped once to get its first."""
    nodes_file, users_file = tmp_path / "cluster.key", tmp_path / "admin.key"
    cluster = RealCluster(tmp_path)

    def run_key_command(*arguments):
        warm_cli.run("key", *arguments, cwd=tmp_path, check=True)

    run_key_command("new")
    run_key_command("next", "cluster.key")
    old, new = read_file(nodes_file, ClusterKey)
    (admin,) = read_file(users_file, UserKey)
    with cluster:
        with cluster.store() as store:
            store.put("/before", "keys")
        for node in cluster.nodes:
            node.stop()
            node.environment["DANUBE_RAFT_CLUSTER_KEY_FILE"] = str(nodes_file)
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(users_file))
        cluster.restart(*cluster.nodes)
        cluster.await_converged()
        with running_clients(cluster):
            run_key_command("refresh", "admin.key", "--endpoints", cluster.endpoints[0])
            run_key_command("switch", "cluster.key")
            for node in cluster.nodes * ROUNDS:
                restart(cluster, node)
                cluster.await_converged()
            run_key_command("refresh", "admin.key", "--endpoints", cluster.endpoints[0])
        with cluster.store() as store:
            assert store.get("/before").value == "keys"
    assert read_file(nodes_file, ClusterKey) == (new, old)
    first, second = read_file(users_file, UserKey)
    assert second == admin != first
    assert first.secret == admin.secret
