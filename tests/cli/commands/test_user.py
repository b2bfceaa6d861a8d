"""A failed `user add` leaves no incomplete user, or names the command that completes the user."""

import re
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest
from cluster_keys import ClusterKeys
from real_node import embedded_node

from danube_raft import MetadataStore
from danube_raft.errors import NoLeader, Uncertain
from danube_raft.wire.credentials import public_key

ADD_USER = ("user", "add", "app", "--write", "/app*")


@pytest.fixture
def admin(tmp_path, monkeypatch):
    """The admin's client of a node with a cluster key."""
    monkeypatch.chdir(tmp_path)
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with (
        embedded_node(tmp_path / "data", cluster_key_file=str(keys.path), quota_bytes=256 << 20) as node,
        MetadataStore(node.endpoint) as store,
    ):
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        yield store


def test_user_add_on_a_full_store_leaves_nothing(run, admin):
    for number in range(3):
        admin.put(f"/k{number}", "x" * 500_000)
    admin.set_user("other")
    admin.set_quota(1 << 20)
    for command in (ADD_USER, ("user", "add", "app", "--snapshot"), ("user", "key", "add", "other", "app")):
        result = run(*command)
        assert (result.code, "NoSpace" in result.err) == (1, True)
        assert list(admin.users()) == ["other"]
        assert not list(Path().glob("*app.key"))
    admin.set_quota(256 << 20)
    assert run(*ADD_USER).code == 0


@pytest.mark.parametrize("option", ["--no-key", "--password"])
def test_rejected_permissions_remove_the_user_without_key(run, admin, monkeypatch, option):
    monkeypatch.setattr("danube_raft_cli.commands.user._read_password", lambda _: "secret")
    monkeypatch.setattr(MetadataStore, "set_user", Mock(side_effect=NoLeader))
    assert run(*ADD_USER, option).code == 4
    assert admin.users() == {}


def test_rejected_user_add_keeps_the_user_of_a_concurrent_add(run, admin, monkeypatch):
    add_user_key = MetadataStore.add_user_key

    def lose_race(store, name, holder, key):
        add_user_key(admin, name, holder, public_key(bytes(range(32))))
        raise NoLeader

    monkeypatch.setattr(MetadataStore, "add_user_key", lose_race)
    assert run(*ADD_USER).code == 4
    assert list(admin.users()["app"]["keys"]) == ["app"]


@pytest.mark.parametrize(
    ("options", "failures", "code"),
    [
        ((), {"add_user_key": Uncertain}, 5),
        ((), {"add_user_key": KeyboardInterrupt}, 130),
        ((), {"add_user_key": NoLeader, "remove_user": NoLeader}, 4),
        (("--no-key",), {"set_user": Uncertain}, 5),
        (("--no-key",), {"set_user": NoLeader, "remove_user": Uncertain}, 4),
    ],
)
def test_command_in_the_warning_completes_the_user(run, admin, monkeypatch, options, failures, code):
    with monkeypatch.context() as patch:
        for method, error in failures.items():
            patch.setattr(MetadataStore, method, Mock(side_effect=error))
        result = run(*ADD_USER, *options)
    assert result.code == code
    assert Path("app.key").exists() == (not options and "remove_user" not in failures)
    *checks, remedy = map(shlex.split, re.findall(r"`danube-raft (.*?)`", result.err))
    for check in checks:
        assert run(*check, "--timeout", "2s" if "whoami" in check else "30s").code == (4 if "whoami" in check else 0)
    assert run(*remedy).code == 0
    user = admin.users()["app"]
    assert (list(user["write"]), list(user["keys"])) == (["/app*"], [] if options else ["app"])


@pytest.mark.parametrize(("options", "method"), [((), "set_user"), (("--no-key",), "create_user")])
def test_uncertain_first_step_warns_and_leaves_no_key_file(run, admin, monkeypatch, options, method):
    monkeypatch.setattr(MetadataStore, method, Mock(side_effect=Uncertain))
    result = run(*ADD_USER, *options)
    assert (result.code, "user app may have been added" in result.err) == (5, True)
    assert not Path("app.key").exists()


def test_user_add_writes_nothing_without_a_current_user_list(run, admin, monkeypatch):
    monkeypatch.setattr(MetadataStore, "revision", revision := Mock(side_effect=NoLeader))
    assert run(*ADD_USER).code == 4
    revision.assert_called_once_with(consistency="linearizable")
    assert admin.users() == {}
