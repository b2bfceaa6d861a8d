"""Audit records on real nodes: both ports, a backup, and the upgrade from the last release without them."""

import http.client
import time
from contextlib import closing

import pytest

from danube_raft.offline.saved_snapshot import load_native
from tests.benchmarks.upgrade import check_digests, hold_level, raise_level, released_cluster, replace_node
from tests.support.compatibility.release import CHECKOUT, load_release
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]


def put_through_etcd_port(node, source_host):
    address = node.environment["DANUBE_RAFT_ETCD_LISTEN"]
    with closing(http.client.HTTPConnection(address, timeout=60, source_address=(source_host, 0))) as connection:
        try:
            connection.connect()
        except ConnectionRefusedError:
            return False
        connection.request("POST", "/v3/kv/put", '{"key": "eg=="}')
        assert connection.getresponse().status == 200
    return True


@pytest.mark.parametrize("node_count", [1, pytest.param(3, marks=pytest.mark.nightly)])
def test_records_start_with_the_upgrade_and_reach_the_backup(tmp_path, node_count):
    old_release, started_ms = load_release("0.7.0"), time.time_ns() // 1_000_000
    with (
        released_cluster(tmp_path, old_release, nodes=node_count, etcd=True) as cluster,
        cluster.store(consistency="linearizable", timeout_ms=60_000) as store,
    ):
        hold_level(cluster, old_release)
        for node in cluster.nodes:
            assert store.audit([store.put("/old", 1).revision]) == {}
            assert store.revisions_before(2 * started_ms) == (None, None)
            replace_node(node, CHECKOUT)
        raise_level(cluster)

        lease = store.lease_grant(600_000)
        first_revision = store.put("/leased", 1, lease=lease).revision
        store.lease_revoke(lease)
        until(lambda: put_through_etcd_port(cluster.nodes[-1], "127.0.0.5"), "the etcd port")
        store.put_with_ttl("/short", 1, 1)
        until(lambda: store.get("/short") is None, "the expiry")

        records = store.audit(reversed(range(2_500)))
        assert [(revision - first_revision, *record[2:]) for revision, record in sorted(records.items())] == [
            (0, "request", "", "127.0.0.1"),
            (1, "revocation", "", "127.0.0.1"),
            (2, "request", "", "127.0.0.5"),
            (3, "request", "", "127.0.0.1"),
            (4, "expiry", "", ""),
        ]
        assert all(started_ms <= record.time_ms <= time.time() * 1_000 for record in records.values())
        assert store.revisions_before(2 * started_ms) == (max(records), max(records))
        restore = ("restore", "/old", "--dry-run", "--before", str(records[first_revision].time_ms))
        assert f"is revision {first_revision - 1}\n" in node.run(*restore, "--endpoints", node.endpoint).stdout
        check_digests(cluster)
        node.run("snapshot", "save", str(tmp_path / "backup.snap"), "--endpoints", node.endpoint, check=True)
    _, machine = load_native(tmp_path / "backup.snap")
    assert machine.audit.find_all(records) == list(records.values())
