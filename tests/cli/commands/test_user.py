"""A failed `user add` leaves no incomplete user or names the remedy, and `user set` removes nothing silently."""

import re
import shlex
from pathlib import Path
from unittest.mock import Mock

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import NoLeader, Uncertain
from danube_raft.wire.credentials import public_key
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import embedded_node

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


def test_user_add_writes_nothing_among_application_keys(run, admin):
    assert (run(*ADD_USER).code, admin.count("/users/")) == (0, 0)
    assert run("user", "copies", "disable") == (0, "user copies are disabled; copies deleted: 0\n", "")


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


@pytest.mark.slow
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


def test_user_set_in_script_prints_each_removal_to_stderr(run, admin):
    everything = {"read": ["/r", "/keep/a"], "write": ["/w", "/p*"], "admin": True, "snapshot": True}
    for options, removals in {
        "": [
            "the admin permission",
            "the snapshot permission",
            "read and write access to /w",
            "read and write access to /p*",
            "read access to /r",
            "read access to /keep/a",
        ],
        "--admin --snapshot --write=*": [],
        "--admin --snapshot --read=/w --read=/keep --write=/r/ --write=/p": [
            "write access to /w",
            "read and write access to /p*",
            "read access to /r",
        ],
    }.items():
        admin.set_user("app", **everything)
        result = run("user", "set", "app", "-o", "json", *options.split())
        assert (result.code, result.out) == (0, "")
        assert result.err.splitlines() == [f"removed from user app: {removal}" for removal in removals]


def test_user_set_on_terminal_removes_only_what_is_confirmed(run, admin, monkeypatch):
    terminal = Mock(closed=False)
    monkeypatch.setattr("sys.stdin", terminal)

    def set_user(*responses, options=()):
        admin.set_user("app", write="/a")
        pending = iter(responses)
        terminal.buffer.readline = lambda: response() if callable(response := next(pending)) else response
        result = run("user", "set", "app", *options)
        assert result.err.count("[y/N]") == len(responses)
        return result.code, list(admin.users()["app"]["write"])

    def grant_more_and_confirm():
        admin.set_user("app", write=["/a", "/b"])
        return b"y\n"

    assert set_user(b"\n") == set_user(b"") == (1, ["/a"])
    assert set_user(b"y\n") == set_user(options=["--yes"]) == (0, [])
    assert set_user(options=["--write", "/a*"]) == (0, ["/a*"])
    assert set_user(grant_more_and_confirm, b"n\n") == (1, ["/a", "/b"])


def test_user_set_does_not_report_the_admin_role_as_removed(run, admin):
    admin.set_user("app")
    admin.grant_role("app", "root")
    assert run("user", "set", "app").err == ""
