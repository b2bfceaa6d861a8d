"""Clusters in which nodes of a release run beside nodes of this checkout."""

import re

import pytest

from danube_raft import Key, Prefix, when
from danube_raft.client.core.operation import Request
from danube_raft.errors import Rejected, RequestTooLarge
from danube_raft.wire import limits
from danube_raft.wire.limits import FIRST_NEGATIVE_LEASE_ID
from tests.benchmarks.upgrade import (
    await_level,
    check_digests,
    check_downgrade_rejected,
    hold_level,
    raise_level,
    reach_level,
    replace_node,
)
from tests.process.release_scripts import DOWNGRADE_REMEDIES
from tests.support.compatibility.release import CHECKOUT, OLDEST_AND_NEWEST, load_release
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

LARGE_READ = when().then(Key("/visited").put(True), Prefix("/many/").get())
ALARM = Request("alarm", (1, "nospace", False), tuple)
"""Only the etcd port sends this operation, so the client has no method for it."""
CHANGE_MS = 60_000


@pytest.fixture(params=OLDEST_AND_NEWEST)
def old_release(request):
    return load_release(request.param)


def test_nodes_of_both_versions_form_one_cluster(old_release, tmp_path, monkeypatch):
    """Each node leads once and serves forwarded requests.

    Then the release runs on data that this checkout created.
    """
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    # Release 0.1.0 lacks the second setting, and deletes all at once.
    cluster = RealCluster(tmp_path, cluster_key_file=keys.path, delete_max_keys=50, digest_ms=0)
    cluster.nodes[0].release = old_release.variables
    with cluster, cluster.store(consistency="linearizable") as store:
        for leader in cluster.nodes:
            store.transfer_leadership(leader.raft_endpoint)
            for node in cluster.nodes:
                store.txn(when().then(*(Key(f"/many/{number}").put(number) for number in range(100))))
                with node.store() as node_store:
                    assert node_store.delete_prefix("/many/") == 100
                    node_store.put(f"/written/{leader.name}/{node.name}", 1)
        check_digests(cluster)
        for node in cluster.nodes[1:]:
            replace_node(node, old_release)
        check_digests(cluster)
        assert store.count("/") == len(cluster.nodes) ** 2


def check_level_3_is_rejected(node):
    """The write in the transaction would show in the digest of a replica that applied it."""
    with node.store() as store:
        with pytest.raises(RequestTooLarge):
            store.txn(LARGE_READ)
        with pytest.raises(Rejected):
            store.lease_grant(CHANGE_MS, lease=FIRST_NEGATIVE_LEASE_ID)
        with pytest.raises(Rejected):
            store._send(ALARM)


def purge_log(node):
    """Take snapshots until all present entries have left the log of the node."""
    with node.store() as store:
        applied = store.status()["applied_index"]

        def is_purged():
            store.put("/filler", 0)
            store.snapshot_take()
            return store.status()["purged_index"] >= applied

        until(is_purged, "a purged log")


def test_feature_level_3_requires_all_nodes_upgraded_and_operator_action(tmp_path):
    """Before the level rises, all nodes reject what needs it.

    Afterwards, release 0.2.0 rejects both the log and the snapshots.
    """
    old_release = load_release("0.2.0")
    cluster = RealCluster(tmp_path, digest_ms=0, snapshot_tail_entries=10)
    first, second, third = cluster.nodes
    first.release = old_release.variables
    with cluster, cluster.store(1, consistency="linearizable") as store:
        reach_level(cluster, 2)
        for start in range(0, limits.LEVEL_2_MAX_READ_RECORDS + 1, 100):
            store.txn(when().then(*(Key(f"/many/{number}").put(0) for number in range(start, start + 100))))
        for leader in (first, second):
            store.transfer_leadership(leader.raft_endpoint)
            for node in (first, third):
                check_level_3_is_rejected(node)
            check_digests(cluster)
        hold_level(cluster, old_release)
        replace_node(first, CHECKOUT)
        # A rise that the first digest had caused would precede the second one in the log.
        check_digests(cluster)
        check_digests(cluster)
        await_level(cluster, 2)
        check_level_3_is_rejected(first)

        raise_level(cluster)
        assert store.txn(LARGE_READ)
        assert store.lease_grant(CHANGE_MS, lease=FIRST_NEGATIVE_LEASE_ID) == FIRST_NEGATIVE_LEASE_ID
        store._send(ALARM)
        check_digests(cluster)

        assert not list(first.data_dir.glob("snapshots/*.snap"))
        assert check_downgrade_rejected(first, old_release).endswith(DOWNGRADE_REMEDIES)
        first.release = CHECKOUT.variables
        first.start()
        check_digests(cluster)
        purge_log(first)
        assert re.search(r"a newer version wrote \S+\.snap", check_downgrade_rejected(first, old_release))
