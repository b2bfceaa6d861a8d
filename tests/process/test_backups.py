"""Scheduled backups on real nodes: which node takes them, retention, contents and failure reporting."""

import os
import stat
import time
from contextlib import closing, suppress
from http.client import HTTPConnection

import pytest
from prometheus_client.parser import text_string_to_metric_families

from danube_raft.backup.catalog import backup_name, find_backups
from danube_raft.backup.location import BackupDirectory
from danube_raft.errors import LeaseExists
from danube_raft.wire.limits import BACKUP_LEASE_ID
from tests.support.backup.s3_mock import BUCKET, S3Mock
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_cluster import RealCluster
from tests.support.nodes.real_node import PROCESSES, WAIT_S, RealNode, until

pytestmark = pytest.mark.process


def list_backups(directory, cluster_id):
    backups = find_backups(BackupDirectory(directory).list_files(), time.time(), cluster_id)
    return [(backup.started_at, directory / backup.name) for backup in backups]


def scrape_metrics(port):
    with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
    return {sample.name.removeprefix("danube_raft_"): sample.value for family in families for sample in family.samples}


def test_backups_continue_beside_a_clients_lease_with_their_id(tmp_path):
    backup_dir = tmp_path / "backups"
    backup_dir.mkdir()
    with RealCluster(tmp_path, backup_dir=backup_dir, backup_ms=1_000) as cluster, cluster.store() as store:
        cluster_id = store.status()["cluster_id"]

        def try_grant():
            with suppress(LeaseExists):
                return store.lease_grant(60_000, lease=BACKUP_LEASE_ID)

        cluster.until(try_grant, "the lease")
        granted_at = time.time()
        cluster.until(
            lambda: any(started_at > granted_at for started_at, _ in list_backups(backup_dir, cluster_id)), "a backup"
        )
        assert time.time() < granted_at + 60
        assert not try_grant()


def test_nodes_share_backup_dir_and_backup_is_restorable(tmp_path):
    backup_dir = tmp_path / "backups"
    backup_dir.mkdir()
    with RealCluster(tmp_path, backup_dir=backup_dir, backup_ms=1_000, backup_keep=2) as cluster:
        with cluster.store() as store:
            cluster_id = store.status()["cluster_id"]
            backup_dir.mkdir(exist_ok=True)
            foreign_names = {
                "notes.txt",
                backup_name(cluster_id + 1, 0),
                backup_name(cluster_id, 0) + ".kept",
                "other.tmp",
            }
            abandoned_name = f"danube-raft-{cluster_id}-node-1.tmp"
            for name in (*foreign_names, abandoned_name):
                (backup_dir / name).touch()
                os.utime(backup_dir / name, (0, 0))
            (backup_dir / backup_name(cluster_id, 0)).touch()
            store.put("/acknowledged", 1)
        written_at = time.time()

        def has_only_new_backups():
            backups = list_backups(backup_dir, cluster_id)
            return (
                len(backups) == 2
                and backups[0][0] > written_at
                and not (backup_dir / abandoned_name).exists()
                and backups
            )

        for _, path in cluster.until(has_only_new_backups, "two more backups to replace the earlier ones"):
            assert sum(node.count_in_log(f"{path.name} written") for node in cluster.nodes) == 1
        for node in cluster.nodes:
            assert not cluster.await_status(node)["request_errors"].keys() & {"LeaseExists", "ProtocolVersion"}
        cluster.kill_everything()
    assert foreign_names <= {path.name for path in backup_dir.iterdir()}
    newest = list_backups(backup_dir, cluster_id)[-1][1]
    assert stat.S_IMODE(newest.stat().st_mode) == 0o600

    new_node = RealNode(tmp_path / "new")
    addresses = ("--raft-listen", new_node.raft_endpoint, "--client-listen", new_node.endpoint)
    new_node.run("node", "recover", "--data-dir", str(new_node.data_dir), *addresses, "--from", str(newest), check=True)
    with new_node, new_node.store() as store:
        assert store.get("/acknowledged").value == 1


def test_unusable_backup_dir_is_reported_until_fixed(tmp_path):
    """The directory is a file at first: permissions would not stop root."""
    directory, (port,) = tmp_path / "backups", free_ports(1)
    directory.touch()
    keys = ClusterKeys(tmp_path / "cluster.key")
    settings = {"backup_dir": directory, "backup_ms": 2_000, "health_listen": f"127.0.0.1:{port}"}
    with RealNode(tmp_path / "data", cluster_key_file=keys.path, progress_ms=100, **settings) as node:
        until(lambda: scrape_metrics(port)["backups_failed_total"], "a backup to fail")
        assert node.count_in_log(f"backup failed: cannot use backup_dir {directory}")
        assert scrape_metrics(port)["backup_bytes"] == 0
        directory.unlink()
        directory.mkdir()
        values = until(lambda: (current := scrape_metrics(port))["backup_bytes"] and current, "a backup")
        assert values["backup_bytes"] in [path.stat().st_size for path in directory.glob("*.snap")]
        assert values["backup_age_seconds"] < WAIT_S
        assert values["backup_interval_seconds"] == 2


def test_failed_retention_and_corrupt_leftover_are_reported(tmp_path, monkeypatch):
    (port,), faults = free_ports(1), {"delete": "no_effect", "complete_upload": "corrupt"}
    settings = {"backup_dir": f"s3://{BUCKET}", "backup_ms": 1_000, "backup_keep": 1, "progress_ms": 100}
    with S3Mock() as server:
        server.use(monkeypatch)
        server.choose_fault = faults.get
        with RealNode(tmp_path / "data", health_listen=f"127.0.0.1:{port}", **settings) as node:
            doctor = "doctor", "--endpoints", node.endpoint
            until(lambda: scrape_metrics(port)["backups_failed_total"] >= 2, "a backup to fail twice")
            assert server.objects
            assert scrape_metrics(port)["backup_bytes"] == 0

            del faults["complete_upload"]
            until(lambda: node.count_in_log("cannot delete old backups: .* still exists"), "retention to fail")
            failure_count = scrape_metrics(port)["backups_failed_total"]
            until(lambda: "cannot delete old backups" in node.run(*doctor).stdout, "doctor to report the failure")
            until(lambda: scrape_metrics(port)["backups_failed_total"] > failure_count, "retention to fail again")

            faults.clear()
            until(lambda: len(server.objects) == 1, "retention to succeed")
            until(lambda: "the latest backup is" in node.run(*doctor).stdout, "doctor to report no failure")


def test_future_dated_backup_is_reported_and_postpones_nothing(tmp_path):
    directory = tmp_path / "backups"
    directory.mkdir()
    with RealNode(tmp_path / "data", progress_ms=100) as node:
        with node.store() as store:
            (directory / backup_name(store.status()["cluster_id"], time.time() + 1_800)).touch()
        node.stop()
        node.environment["DANUBE_RAFT_BACKUP_DIR"] = str(directory)
        node.start()
        until(lambda: node.count_in_log("written and verified"), "a backup")
        until(lambda: "dated in the future" in node.run("doctor", "--endpoints", node.endpoint).stdout, "the warning")
        until(lambda: len(node.processes()) == 2 + len(PROCESSES), "the backup process to exit")
    assert len(list(directory.glob("*.snap"))) == 2
