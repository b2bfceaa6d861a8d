"""Scheduled backups on real nodes: which node takes them, retention, contents and failure reporting."""

import os
import stat
import time
from contextlib import closing
from http.client import HTTPConnection

import pytest
from cluster_keys import ClusterKeys
from ports import free_ports
from prometheus_client.parser import text_string_to_metric_families
from real_cluster import RealCluster
from real_node import WAIT_S, RealNode, until

from danube_raft.node.supervisor.backups import backup_name, list_backups

pytestmark = pytest.mark.process


def metrics(port):
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    return {each.name.removeprefix("danube_raft_"): each.value for family in families for each in family.samples}


def test_nodes_share_a_directory_and_a_backup_begins_a_new_cluster(tmp_path):
    shared = tmp_path / "backups"
    shared.mkdir()
    with RealCluster(tmp_path, backup_dir=shared, backup_ms=1_000, backup_keep=2) as cluster:
        with cluster.store() as store:
            cluster_id = store.status()["cluster_id"]
            shared.mkdir(exist_ok=True)
            foreign = {"notes.txt", backup_name(cluster_id + 1, 0), backup_name(cluster_id, 0) + ".kept", "other.tmp"}
            abandoned = f"danube-raft-{cluster_id}-node-1.tmp"
            for name in (*foreign, abandoned, backup_name(cluster_id, 0)):
                (shared / name).touch()
                os.utime(shared / name, (0, 0))
            store.put("/acknowledged", 1)
        written_at = time.time()

        def only_later_ones():
            found = list_backups(shared, cluster_id)
            return len(found) == 2 and found[0][0] > written_at and not (shared / abandoned).exists() and found

        for _, path in cluster.until(only_later_ones, "two more backups to replace the earlier ones"):
            assert sum(node.logged(f"{path.name} written") for node in cluster.nodes) == 1
        for node in cluster.nodes:
            assert not cluster.status(node)["request_errors"].keys() & {"LeaseExists", "ProtocolVersion"}
        cluster.kill_everything()
    assert foreign <= {path.name for path in shared.iterdir()}
    newest = list_backups(shared, cluster_id)[-1][1]
    assert stat.S_IMODE(newest.stat().st_mode) == 0o600

    new = RealNode(tmp_path / "new")
    addresses = ("--raft-listen", new.raft_endpoint, "--client-listen", new.endpoint)
    new.run("node", "recover", "--data-dir", str(new.data_dir), *addresses, "--from", str(newest), check=True)
    with new, new.store() as store:
        assert store.get("/acknowledged").value == 1


def test_a_node_with_keys_reports_a_directory_that_it_cannot_use_until_it_can(tmp_path):
    """The directory is a file at first: permissions would not stop root."""
    directory, (port,) = tmp_path / "backups", free_ports(1)
    directory.touch()
    keys = ClusterKeys(tmp_path / "cluster.key")
    settings = {"backup_dir": directory, "backup_ms": 2_000, "health_listen": f"127.0.0.1:{port}"}
    with RealNode(tmp_path / "data", cluster_key_file=keys.path, progress_ms=100, **settings) as node:
        until(lambda: metrics(port)["backups_failed_total"], "a backup to fail")
        assert node.logged(f"backup failed: cannot use backup_dir {directory}")
        assert metrics(port)["backup_bytes"] == 0
        directory.unlink()
        directory.mkdir()
        found = until(lambda: (now := metrics(port))["backup_bytes"] and now, "a backup")
        assert found["backup_bytes"] in [path.stat().st_size for path in directory.glob("*.snap")]
        assert found["backup_age_seconds"] < WAIT_S
        assert found["backup_interval_seconds"] == 2
