"""Audit records on real nodes: both ports, a backup, and the upgrade from the last release without them."""

import http.client
import time
from contextlib import closing

import pytest

from danube_raft.offline.saved_snapshot import load_native
from tests.benchmarks.upgrade import check_digests, reach_level, released_cluster
from tests.process.release_scripts import run_script
from tests.support.compatibility.release import CHECKOUT, load_release
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.process, pytest.mark.timeout(600, method="signal")]

PUT = """
import sys
from danube_raft import MetadataStore

with MetadataStore(sys.argv[1], timeout_ms=60_000) as store:
    print(store.put("/old", 1).revision)
"""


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
        old_revision = int(run_script(old_release, tmp_path, PUT, cluster.endpoints[0]))
        for node in cluster.nodes:
            node.stop()
            node.release = CHECKOUT.variables
        for node in cluster.nodes:
            node.spawn()
        for node in cluster.nodes:
            node.await_ready()
        reach_level(cluster, CHECKOUT.feature_level)
        assert store.audit([old_revision]) == {}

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
