"""A user that may only save snapshots, on both ports of a real node with a cluster key."""

import json

import pytest

from danube_raft.errors import PermissionDenied
from danube_raft.offline.saved_snapshot import load_native_or_etcd_snapshot
from tests.etcd.api.calls import call, call_ok, download, login, start_call
from tests.etcd.api.single_servers import await_port
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import RealNode

pytestmark = pytest.mark.process


def test_backup_user_saves_snapshots_and_nothing_else(tmp_path):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    node = RealNode(tmp_path / "data", cluster_key_file=tmp_path / "cluster.key", etcd_listen=address)
    node.run("key", "new", cwd=tmp_path, check=True)

    def run_as(user, *arguments):
        options = "--endpoints", node.endpoint, "--key-file", f"{user}.key", "--timeout", "30s"
        return node.run(*arguments, *options, cwd=tmp_path)

    with node, node.store(key_file=tmp_path / "admin.key") as admin:
        await_port(address)
        admin.put("/a", 1)
        assert "guess the passwords" in run_as("admin", "user", "add", "backup", "--snapshot").stderr
        assert admin.users()["backup"]["snapshot"]
        assert run_as("backup", "snapshot", "save", "native.snap").returncode == 0
        with node.store(key_file=tmp_path / "backup.key") as backup:
            assert backup.whoami()["snapshot"]
            with pytest.raises(PermissionDenied):
                backup.get("/a")

        admin.create_user("root", "rootpw")
        admin.grant_role("root", "root")
        admin.set_password("backup", "backuppw")
        call_ok(address, "Auth/AuthEnable", {}, metadata=login(address, "root"))
        token = login(address, "backup")
        with start_call(address, "Maintenance/Snapshot", {}, metadata=token) as open_call:
            (tmp_path / "etcd.db").write_bytes(download(open_call))
        for method, request in (("KV/Put", {"key": b"/a"}), ("Lease/LeaseGrant", {"TTL": 9}), ("Auth/AuthDisable", {})):
            assert call(address, method, request, metadata=token)["message"] == "etcdserver: permission denied"

        assert run_as("admin", "user", "set", "backup").returncode == 0
        assert "snapshot" not in json.loads(run_as("admin", "user", "list", "-o", "json").stdout)["backup"]
        assert "the snapshot permission" in run_as("backup", "snapshot", "save", "denied.snap").stderr
        assert "permission denied" in call(address, "Maintenance/Snapshot", {}, metadata=token)["message"]
    for name in ("native.snap", "etcd.db"):
        assert "/a" in load_native_or_etcd_snapshot(tmp_path / name).machine.history.records
