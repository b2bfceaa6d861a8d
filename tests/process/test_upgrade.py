"""Upgrades from earlier releases: node by node from the latest, and with all nodes stopped from every release."""

import json
import re
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest

from danube_raft import Key, when
from tests.benchmarks.upgrade import (
    await_level,
    check_digests,
    check_downgrade_rejected,
    feature_levels,
    hold_level,
    raise_level,
    reach_level,
    released_cluster,
    replace_node,
)
from tests.process.release_scripts import DOWNGRADE_REMEDIES, run_script
from tests.support.compatibility.release import (
    CHECKOUT,
    LOWER_LEVEL_RELEASE,
    OLDEST_AND_NEWEST,
    UPGRADE_SOURCES,
    load_release,
)
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import WAIT_S, RealNode, until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

TOO_OLD = "is too old"
WRITE_KEYS = """
import sys
from danube_raft import MetadataStore

with MetadataStore(sys.argv[1].split(","), timeout_ms=60_000) as store:
    for number in range(100):
        store.put(f"/k/{number}", str(number) * 1_000)
"""


@pytest.mark.parametrize("version", UPGRADE_SOURCES)
def test_nodes_of_both_versions_form_one_cluster(version, tmp_path, monkeypatch):
    """Each node leads once and serves forwarded requests.

    Then the release runs on data that this checkout created.
    """
    old_release = load_release(version)
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    cluster = RealCluster(tmp_path, cluster_key_file=keys.path, delete_max_keys=50, digest_ms=0)
    cluster.nodes[0].release = old_release.variables
    with cluster, cluster.store(consistency="linearizable") as store:
        for leader in cluster.nodes:
            store.transfer_leadership(leader.raft_endpoint)
            for node in cluster.nodes:
                store.txn(when().then(*(Key(f"/many/{number}").put(number) for number in range(100))))
                with node.store() as node_store:
                    assert node_store.delete_prefix("/many/", atomic=False) == 100
                    node_store.put(f"/written/{leader.name}/{node.name}", 1)
        check_digests(cluster)
        for node in cluster.nodes[1:]:
            replace_node(node, old_release)
        check_digests(cluster)
        assert store.count("/") == len(cluster.nodes) ** 2


def purge_log(node):
    """Take snapshots until all present entries have left the log of the node."""
    with node.store() as store:
        applied = store.status()["applied_index"]

        def is_purged():
            store.put("/filler", 0)
            store.snapshot_take()
            return store.status()["purged_index"] >= applied

        until(is_purged, "a purged log")


@pytest.mark.parametrize("steps", [UPGRADE_SOURCES, pytest.param([], marks=pytest.mark.nightly)], ids=["each", "skip"])
def test_held_level_survives_rolling_upgrades_and_its_release_rejects_the_data_after_the_rise(steps, tmp_path):
    """No node can tell that a release was skipped (`NodeInfo.is_too_old`), so that must do no harm."""
    old_release = load_release(LOWER_LEVEL_RELEASE)
    cluster = RealCluster(tmp_path, digest_ms=0, snapshot_tail_entries=10, delete_max_keys=50)
    first = cluster.nodes[0]
    for node in cluster.nodes:
        node.release = old_release.variables
    with cluster:
        hold_level(cluster, old_release)
        for version in steps:
            for node in cluster.nodes:
                replace_node(node, load_release(version))
        for node in cluster.nodes:
            replace_node(node, CHECKOUT)
            with node.store() as store:
                store.txn(when().then(*(Key(f"/many/{number}").put(number) for number in range(100))))
                assert store.delete_prefix("/many/", atomic=False) == 100
                store.put("/written", node.name)
        # A rise that the first digest had caused would precede the second one in the log.
        check_digests(cluster)
        check_digests(cluster)
        await_level(cluster, old_release.feature_level)
        raise_level(cluster)

        assert not list(first.data_dir.glob("snapshots/*.snap"))
        assert check_downgrade_rejected(first, old_release).endswith(DOWNGRADE_REMEDIES)
        first.release = CHECKOUT.variables
        first.start()
        check_digests(cluster)
        purge_log(first)
        assert re.search(r"a newer version wrote \S+\.snap", check_downgrade_rejected(first, old_release))


@pytest.mark.parametrize("version", OLDEST_AND_NEWEST)
def test_data_of_a_release_opens_after_an_upgrade_with_all_nodes_stopped(version, tmp_path):
    old_release = load_release(version)
    with released_cluster(tmp_path, old_release) as cluster:
        run_script(old_release, tmp_path, WRITE_KEYS, ",".join(cluster.endpoints))
        for node in cluster.nodes:
            node.stop()
        for node in cluster.nodes:
            node.release = CHECKOUT.variables
            node.spawn()
        for node in cluster.nodes:
            node.await_ready()
        with cluster.store(consistency="linearizable") as store:
            assert {record.key: record.value for record in store.get_prefix("/k/")} == {
                f"/k/{number}": str(number) * 1_000 for number in range(100)
            }
            store.put("/after", 1)
        check_digests(cluster)


WRITE_BLOCKING_KEYS = """
import sys
from danube_raft import MetadataStore

with MetadataStore([sys.argv[1]], timeout_ms=60_000) as store:
    store.put("/danube-raft/users/mine", "old")
    store.put("/kept", store.allocate_monotonic_id("ids"))
"""


def test_store_at_level_1_rises_once_its_blocking_keys_are_exported_and_deleted(tmp_path):
    old_release = load_release("0.1.0")
    node = RealNode(tmp_path / "data")
    node.release = old_release.variables
    with node:
        run_script(old_release, tmp_path, WRITE_BLOCKING_KEYS, node.endpoint)
        node.stop()
        node.release = CHECKOUT.variables
        node.spawn()

        def run(*arguments, **options):
            return node.run(*arguments, "--endpoints", node.endpoint, **options)

        until(lambda: "export" in run("put", "/new", "1", "--timeout", "1s").stderr, "the way on")
        assert json.loads(run("export", "/danube-raft/", check=True).stdout)["count"] == 1
        run("delete", "--prefix", "/danube-raft/users/", check=True)
        node.await_ready()
        with node.store() as store:
            assert (store.get("/kept").value, store.allocate_monotonic_id("ids"), store.get("/new")) == (1, 2, None)


def test_node_takes_no_part_in_a_cluster_of_0_10_0_until_it_is_downgraded(tmp_path):
    old_release = load_release("0.10.0")
    with released_cluster(tmp_path, old_release) as cluster:
        reach_level(cluster, old_release.feature_level)
        node = cluster.await_leader()
        others = [other for other in cluster.nodes if other is not node]
        node.stop()
        node.release = CHECKOUT.variables
        health_address = f"127.0.0.1:{free_ports(1)[0]}"
        node.environment["DANUBE_RAFT_HEALTH_LISTEN"] = health_address
        node.spawn()

        def names_all_others():
            with suppress(OSError), closing(HTTPConnection(health_address, timeout=WAIT_S)) as connection:
                connection.request("GET", "/ready")
                response = connection.getresponse()
                text = response.read().decode()
                return response.status == 503 and TOO_OLD in text and all(each.raft_endpoint in text for each in others)
            return False

        cluster.until(names_all_others, "the reason for being unready")
        run_script(old_release, tmp_path, WRITE_KEYS, ",".join(other.endpoint for other in others))
        assert cluster.await_status(node)["leader_id"] == 0
        lines = [line for line in node.log_path.read_text().splitlines() if TOO_OLD in line and "ERROR" in line]
        assert len(lines) == len(others)

        replace_node(node, old_release)
        check_digests(cluster)
        assert feature_levels(cluster) == {old_release.feature_level}


def test_new_node_does_not_bootstrap_with_nodes_of_0_10_0(tmp_path):
    with closing(released_cluster(tmp_path, load_release("0.10.0"))) as cluster:
        node = cluster.nodes[0]
        node.release = CHECKOUT.variables
        for each in cluster.nodes:
            each.spawn()
        cluster.until(lambda: node.count_in_log(TOO_OLD), "the reason")
        assert not node.count_in_log("joined cluster")


def test_node_of_0_10_0_cannot_join(tmp_path):
    (tmp_path / "old").mkdir()
    with RealCluster(tmp_path, nodes=1) as cluster, closing(RealCluster(tmp_path / "old", nodes=1)) as old_cluster:
        (leader,), (old_node,) = cluster.nodes, old_cluster.nodes
        old_node.release = load_release("0.10.0").variables
        old_node.arguments = ("--seed-nodes", leader.raft_endpoint)
        old_node.environment["DANUBE_RAFT_JOIN"] = "true"
        old_node.spawn()
        cluster.until(lambda: leader.count_in_log(TOO_OLD), "the reason")
        with cluster.store() as store:
            assert len(store.members()) == 1
