"""Enabling authentication on real nodes as documented, with key files as the only configuration."""

import pytest

from danube_raft import errors
from danube_raft_cli.main import main
from tests.support.nodes.real_node import RealNode

pytestmark = pytest.mark.process


def danube_raft(node, directory, *arguments, **variables):
    """Run a command in `directory`, as a user would."""
    environment = {
        **node.environment,
        "HOME": str(directory),
        "DANUBE_RAFT_ENDPOINTS": node.endpoint,
        **variables,
    }
    return node.run(*arguments, cwd=directory, env=environment)


def test_cluster_with_auth_serves_only_clients_with_access_key(tmp_path):
    node = RealNode(tmp_path / "data", cluster_key_file=tmp_path / "cluster.key")
    assert danube_raft(node, tmp_path, "key", "new").returncode == 0
    with node:
        result = danube_raft(node, tmp_path, "put", "/topics/orders", "{}")
        assert (result.returncode, result.stdout) == (4, "")
        assert "requires an access key" in result.stderr
        result = danube_raft(node, tmp_path, "put", "/topics/orders", "{}", DANUBE_RAFT_KEY_FILE="admin.key")
        assert (result.returncode, result.stderr) == (0, "")
        home = tmp_path / ".config" / "danube-raft"
        home.mkdir(parents=True)
        (tmp_path / "admin.key").rename(home / "key")
        assert danube_raft(node, tmp_path, "get", "/topics/orders").stdout == "{}\n"
        with node.store(key_file=home / "key") as store:
            assert store.count("/topics/") == 1
        other = tmp_path / "other"
        other.mkdir()
        danube_raft(node, other, "key", "new")
        with (
            node.store(key_file=other / "admin.key") as store,
            pytest.raises(errors.Unauthenticated, match="failed to authenticate"),
        ):
            store.get("/topics/orders")


def test_user_permissions_and_access_keys_apply_until_revoked(tmp_path, monkeypatch, capfd):
    """The commands run in this process, because there are many."""
    node = RealNode(tmp_path / "data", cluster_key_file=tmp_path / "cluster.key")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)

    def run(*arguments, key="admin.key"):
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", key)
        capfd.readouterr()
        with pytest.raises(SystemExit) as exit_info:
            main(list(arguments))
        return exit_info.value.code, "".join(capfd.readouterr())

    assert run("key", "new")[0] == 0
    with node:
        assert run("user", "add", "broker", "--write", "*")[0] == 0
        assert run("user", "add", "viewer", "--read", "/topics")[0] == 0
        assert (tmp_path / "viewer.key").stat().st_mode & 0o777 == 0o600
        assert run("put", "/topics/orders", "{}", key="broker.key")[0] == 0
        assert run("get", "/topics/orders", key="viewer.key") == (0, "{}\n")
        code, text = run("put", "/topics/orders", "{}", key="viewer.key")
        assert (code, text) == (
            1, "error: PermissionDenied: user viewer may not write /topics/orders; it may read /topics\n",
        )  # fmt: skip
        assert run("user", "add", "viewer")[0] == 2, "its key file exists"
        for change in ("add", "set"):
            code, text = run("user", change, "other", "--read", "/a", key="viewer.key")
            assert (code, "only admins may add and change users" in text) == (1, True)
        assert not (tmp_path / "other.key").exists()
        assert "viewer" in run("user", "whoami", key="viewer.key")[1]
        assert run("user", "key", "add", "viewer", "laptop")[0] == 0
        with node.store(key_file=tmp_path / "viewer-laptop.key") as open_store:
            assert open_store.count("/topics/") == 1
            watch = open_store.watch("/topics/")
            assert open_store.whoami()["holder"] == "laptop"
            assert run("user", "key", "remove", "viewer", "laptop")[0] == 0
            with pytest.raises(errors.Unauthenticated):
                open_store.count("/topics/")
            with pytest.raises(errors.Unauthenticated):
                watch.changes()
        assert run("get", "/topics/orders", key="viewer-laptop.key")[0] == 4
        assert run("get", "/topics/orders", key="viewer.key")[0] == 0, "the other key of that user"
        assert run("user", "set", "viewer", "--read", "/cluster")[0] == 0
        assert run("get", "/topics/orders", key="viewer.key")[0] == 1
        assert run("user", "remove", "viewer")[0] == 0
        assert run("user", "remove", "viewer")[0] == 3
        code, text = run("user", "list", "--output", "simple")
        assert (code, text) == (0, "broker\t\t\t*\tbroker\n")
