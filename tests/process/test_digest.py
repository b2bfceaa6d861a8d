"""A real node loses only its state, because its snapshots were corrupted or falsified with valid checksums. It recovers
the leader's state, and serves no client until then.
"""

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoConnection, NoLeader, Timeout
from danube_raft.storage.snapshot_store import SnapshotDir
from tests.support.nodes.real_cluster import RealCluster
from tests.support.storage.falsified_snapshots import TRUE_VALUE, falsify

pytestmark = pytest.mark.process

SETTINGS = {
    "snapshot_log_bytes": 20_000,
    "snapshot_backoff_max_ms": 200,
    "snapshot_tail_entries": 5,
    "digest_ms": 0,
    # A transfer takes hundreds of round trips, which leaves time to query the receiving node.
    "snapshot_chunk_bytes": 64,
    "snapshot_window_chunks": 1,
}


DIVERGED_LOG_LINE = "diverged at or before entry .*: this node serves no clients until"


def write(cluster, count):
    with cluster.store() as store:
        for number in range(count):
            store.put(f"/k{number % 10}", {"n": number, "padding": "x" * 200})


def run_digest(cluster):
    node = cluster.nodes[0]
    return node.run("digest", "--endpoints", ",".join(cluster.endpoints), "--wait", "30s")


def snapshots(node):
    return sorted((node.data_dir / "snapshots").glob("*.snap"))


def status(cluster, node):
    return cluster.until(lambda: cluster.status(node), f"the status of {node.name}")


def restart_with_falsified_state(cluster, node):
    """Stop the node, falsify its snapshots, and restart it."""
    cluster_id = status(cluster, node)["cluster_id"]
    node.stop()
    falsified_count = falsify(SnapshotDir(node.data_dir / "snapshots", cluster_id))
    assert falsified_count == len(snapshots(node)) > 0
    cluster.restart(node)


def assert_serves_no_wrong_value(node):
    """The node rejects even stale reads until it has loaded the correct state, which may be soon."""
    with MetadataStore(node.endpoint, raw=True, timeout_ms=2_000) as store:
        try:
            record = store.get("/truth", consistency="stale")
        except (NoConnection, NoLeader, Timeout):
            return
    assert record.raw == TRUE_VALUE


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A cluster that holds /truth. Each test must leave it healthy."""
    with RealCluster(tmp_path_factory.mktemp("cluster"), **SETTINGS) as cluster:
        with cluster.store(raw=True) as store:
            store.put("/truth", TRUE_VALUE)
        yield cluster


def follower_with_purged_log(cluster):
    """A follower whose log is purged."""
    victim = cluster.follower()

    def is_purged():
        write(cluster, 100)
        return bool(status(cluster, victim)["purged_index"])

    cluster.until(is_purged, "a purged log")
    return victim


def assert_states_agree(cluster, victim):
    """Check that all nodes are healthy and have the same state."""
    cluster.await_converged()
    result = run_digest(cluster)
    assert result.returncode == 0, result
    assert result.stdout.count(" agrees") == 3
    with MetadataStore(victim.endpoint, raw=True) as store:
        record = store.get("/truth", consistency="stale")
        assert record.raw == TRUE_VALUE


def test_diverged_node_is_reported_and_loads_leader_state(cluster):
    victim = follower_with_purged_log(cluster)
    restart_with_falsified_state(cluster, victim)
    result = run_digest(cluster)
    assert result.returncode == 1, result
    diverged = [line for line in result.stdout.splitlines() if "DIFFERS" in line]
    assert len(diverged) == 1
    assert diverged[0].startswith(f"{victim.node_id} "), result
    cluster.until(lambda: victim.count_in_log(DIVERGED_LOG_LINE), "a start without the wrong state")
    assert (
        victim.count_in_log(
            "the state of this node has diverged: its digest at index .*; restarting the core processes in 0 ms"
        )
        == 1
    )
    assert_serves_no_wrong_value(victim)
    assert_states_agree(cluster, victim)
    assert list((victim.data_dir / "set-aside" / "snapshots").glob("*.snap"))
