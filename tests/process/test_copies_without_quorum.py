"""Snapshots, exports and histories from the last node of a cluster, before and after that node restarts."""

import json

import pytest

from danube_raft import MetadataStore
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from tests.etcd.api.calls import call, download, login, start_call
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_cluster import RealCluster

pytestmark = pytest.mark.process
KEYS = [f"/a/{number}" for number in range(7)]
SETTINGS = {"page_max_records": 3, "heartbeat_ms": 50, "election_min_ms": 300, "election_max_ms": 600}


def snapshot_keys(file):
    return sorted(key for key in load_native_or_etcd_snapshot(file).machine.history.records if key.startswith("/a/"))


def check_commands(warm_cli, endpoints, file):
    """Each command needs the flag, and warns if it has it. The key `/a/gone` exists only in the history."""

    def run_stale(*arguments):
        result = warm_cli.run(*arguments, "--endpoints", endpoints, "--timeout", "30s", "--consistency", "stale")
        assert result.returncode == 0, result.stderr
        assert "may lack acknowledged writes" in result.stderr
        return result.stdout

    run_stale("snapshot", "save", file)
    assert snapshot_keys(file) == KEYS
    assert json.loads(run_stale("export", "/a/"))["count"] == len(KEYS)
    assert len(run_stale("history", "/a/", "--prefix", "-o", "json").splitlines()) == len(KEYS) + 2
    assert len(run_stale("history", "/a/gone", "-o", "json").splitlines()) == 2
    assert not run_stale("history", "/a/never", "-o", "json")


def check_error_suggests_flag(warm_cli, *arguments):
    """A command that is too slow to connect within its timeout has another error, so the timeout grows."""
    for timeout in ("1s", "5s", "30s"):
        result = warm_cli.run(*arguments, "--timeout", timeout)
        assert result.returncode
        if "NoConnection" not in result.stderr:
            break
    assert "pass --consistency stale" in result.stderr


def check_etcd_port(address, tokens, file):
    with start_call(address, "Maintenance/Snapshot", {}, metadata=tokens["root"]) as open_call:
        file.write_bytes(download(open_call))
    assert snapshot_keys(file) == KEYS
    for metadata in (tokens["app"], None):
        assert "blob" not in call(address, "Maintenance/Snapshot", {}, metadata=metadata)


def test_survivor_serves_copies_also_after_restart(tmp_path, warm_cli, monkeypatch):
    keys = ClusterKeys(tmp_path / "cluster.key")
    keys.write_admin(tmp_path / "admin.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(tmp_path / "admin.key"))
    with RealCluster(tmp_path, etcd=True, cluster_key_file=keys.path, **SETTINGS) as cluster:
        survivor, *lost_nodes = cluster.nodes
        address, endpoints = survivor.environment["DANUBE_RAFT_ETCD_LISTEN"], ",".join(cluster.endpoints)
        with MetadataStore(survivor.endpoint, timeout_ms=30_000) as store:
            store.put_many(dict.fromkeys([*KEYS, "/a/gone"], 1).items())
            store.delete("/a/gone")
            for name in ("root", "app"):
                store.create_user(name, f"{name}pw")
            store.grant_role("root", "root")
            store.enable_auth()
        tokens = {name: login(address, name) for name in ("root", "app")}
        for node in lost_nodes:
            node.kill_all()
        cluster.until(lambda: not cluster.await_status(survivor)["leader_id"], "the loss of the leader")

        for command in (("snapshot", "save", tmp_path / "none"), ("export",), ("history", KEYS[0])):
            check_error_suggests_flag(warm_cli, *command, "--endpoints", endpoints)
        assert not (tmp_path / "none").exists()
        denial = call(address, "Maintenance/Snapshot", {}, metadata=tokens["app"])
        assert denial["message"] == "etcdserver: permission denied"
        check_commands(warm_cli, endpoints, tmp_path / "running.snap")
        check_etcd_port(address, tokens, tmp_path / "running.db")
        assert survivor.count_in_log("may lack acknowledged writes") == 1

        survivor.kill_all()
        # Without these files, the node must take a new snapshot.
        for file in survivor.data_dir.rglob("*.snap"):
            file.unlink()
        survivor.spawn()
        cluster.until(lambda: reports_status(address, tokens["root"]), "the etcd port")
        check_commands(warm_cli, endpoints, tmp_path / "restarted.snap")
        check_etcd_port(address, tokens, tmp_path / "restarted.db")


def reports_status(address, token):
    try:
        return "version" in call(address, "Maintenance/Status", {}, metadata=token)
    except OSError:
        return False
