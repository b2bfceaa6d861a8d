"""Real clusters with authentication enabled: bootstrapping, membership changes, key rotation, and rejection of
outsiders.
"""

import shutil
from contextlib import closing

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import Unauthenticated
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, embedded_node, until

# The timeout uses a signal, so that a test that times out still stops its nodes.
pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

CHANGE_MS = 30_000
REMOVED_EXIT_CODE = 17


@pytest.fixture
def keys(tmp_path, monkeypatch):
    """Cluster keys. Every store in the test uses the admin's access key."""
    cluster_keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(cluster_keys.write_admin(tmp_path / "admin.key")))
    return cluster_keys


def test_threaded_node_requires_access_key(tmp_path, keys):
    """With threads, both ports are in one process."""
    with embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node:
        with MetadataStore(node.endpoint) as store:
            assert store.put("/a", 1).version == 1
        with MetadataStore(node.endpoint, key_file="") as store, pytest.raises(Unauthenticated):
            store.put("/a", 2)


def assert_exits_as_removed(node):
    assert node.process.wait(WAIT_S) == REMOVED_EXIT_CODE, node.log_path.read_text()


def test_wiped_former_member_needs_members_add_to_rejoin(tmp_path, keys):
    """test_containers.py covers a lost disk and new addresses."""
    with closing(RealCluster(tmp_path, 4, cluster_key_file=keys.path)) as cluster:
        *first, last = cluster.nodes
        for node in first:
            node.arguments = ("--seed-nodes", ",".join(seed.raft_endpoint for seed in first))
        cluster.restart(*first)
        cluster.await_voters(first)
        with cluster.store(timeout_ms=CHANGE_MS) as store:
            last.arguments = (*last.arguments, "--join")
            last.spawn()
            until(lambda: last.count_in_log("members add"), "the command that adds it")
            store.add_member(last.raft_endpoint)
            last.await_ready()
            cluster.await_voters(cluster.nodes)

            store.remove_member(last.raft_endpoint)
            assert_exits_as_removed(last)
            shutil.rmtree(last.data_dir)
            last.log_path.unlink()
            last.spawn()
            until(lambda: last.count_in_log("members add"), "the command that adds it again")
            cluster.await_voters(first)
