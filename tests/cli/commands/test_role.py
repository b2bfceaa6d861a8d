"""`user`, `role` and `auth` with passwords and roles, against a real node."""

import asyncio
import io
import sys

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore
from danube_raft_cli.commands import user
from danube_raft_cli.ui.api import UiApi
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.real_node import embedded_node

NAME = "app ü@example"


@pytest.fixture
def endpoint(tmp_path, monkeypatch):
    """A node without a cluster key. Its Unix socket also serves while authentication is enabled."""
    monkeypatch.chdir(tmp_path)
    with embedded_node(tmp_path / "data", client_listen="local") as node:
        yield node.endpoint


@pytest.fixture
def run_checked(run, endpoint, monkeypatch):
    """Runs a command with this standard input, and checks its exit code."""

    def call(*arguments, stdin=b"", code=0):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        result = run("--endpoints", endpoint, *arguments)
        assert result.code == code, result.err
        return result

    return call


@pytest.mark.slow
def test_password_user_is_managed_without_access_key(run_checked, tmp_path):
    run_checked("user", "add", "plain", "--no-key", "--read", "/a")
    assert run_checked("user", "list", "-o", "simple").out == "plain\t\t/a\t\t\n"
    run_checked("user", "add", NAME, "--password", stdin=b"secret\n")
    assert not list(tmp_path.glob("*.key"))
    assert "already exists" in run_checked("user", "add", NAME, "--password", stdin=b"other", code=2).err
    run_checked("user", "grant-role", NAME, "root")
    assert run_checked("user", "show", NAME, "-o", "simple").out == f"{NAME}\t\t\t\t\troot\tyes\n"
    run_checked("user", "revoke-role", NAME, "root")
    run_checked("user", "password", "remove", NAME)
    assert run_checked("user", "list", "-o", "json").json[NAME] == {
        "admin": False,
        "keys": {},
        "read": [],
        "write": [],
    }
    run_checked("user", "remove", NAME)
    assert f"user {NAME} does not exist" in run_checked("user", "show", NAME, code=3).err
    assert f"user {NAME} does not exist" in run_checked("user", "password", "set", NAME, stdin=b"secret", code=3).err
    assert "role missing does not exist" in run_checked("user", "grant-role", "plain", "missing", code=3).err


def test_user_add_with_invalid_password_or_read_path_adds_no_user(run_checked):
    for stdin, cause in ((b"\n", "empty"), (b"a\nb\n", "one line"), (b"x" * 73, "72 bytes")):
        assert cause in run_checked("user", "add", "u", "--password", stdin=stdin, code=2).err
    run_checked("user", "add", NAME, "--no-key", "--read", "/a", code=2)
    assert run_checked("user", "list", "-o", "json").json == {}


def test_password_prompt_on_terminal_requires_confirmation(run, endpoint, monkeypatch):
    entered_passwords = iter(["secret", "typo", "secret", "secret"])
    monkeypatch.setattr(user, "getpass", lambda _: next(entered_passwords))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    command = ("user", "add", "u", "--password", "--endpoints", endpoint)
    assert "differ" in run(*command).err
    assert run(*command).out == "added user u\n"


def test_role_list_shows_permissions_in_grant_syntax(run_checked):
    permissions = [
        ("read", "/a"),
        ("write", "/b", "/d"),
        ("readwrite", "/e/", "--prefix"),
        ("read", "/f", "--from-key"),
    ]
    run_checked("role", "add", NAME)
    for permission in permissions:
        run_checked("role", "grant", NAME, *permission)
    lines = run_checked("role", "list", "-o", "simple").out.splitlines()
    assert lines == [f"{NAME}\t{access}\t{' '.join(keys)}" for access, *keys in permissions]
    run_checked("role", "grant", NAME, "read", "/a", "/b", "--prefix", code=2)
    assert "exactly that range" in run_checked("role", "revoke", NAME, "/e/", code=2).err
    for _, *keys in permissions[1:]:
        run_checked("role", "revoke", NAME, *keys)
    assert run_checked("role", "show", NAME, "-o", "json").json == {
        NAME: [{"access": "read", "key": "/a", "end": None}]
    }
    run_checked("role", "remove", NAME)
    run_checked("role", "remove", NAME, code=3)


def test_role_grant_of_a_pattern_suggests_prefix(run_checked):
    run_checked("role", "add", "r")
    for keys in ("/jobs/*", "/jobs/", "/jobs/* --prefix"):
        assert run_checked("role", "grant", "r", "read", *keys.split()).err.endswith("use --prefix\n")
    for keys in ("/jobs", "/jobs/ --prefix", "/jobs/ /k", "/jobs/ --from-key"):
        assert run_checked("role", "grant", "r", "read", *keys.split()).err == ""


def test_auth_enable_requires_root_user(run_checked, endpoint):
    async def add_root():
        async with AsyncMetadataStore(endpoint) as store:
            await store.create_user("root", "secret")
            await store.grant_role("root", "root")

    assert "requires the user root" in run_checked("auth", "enable", code=2).err
    asyncio.run(add_root())
    for command, is_enabled in (("enable", True), ("disable", False)):
        run_checked("auth", command)
        assert run_checked("auth", "status", "-o", "json").json["enabled"] is is_enabled


def test_access_key_inherits_the_roles_of_its_user(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with (
        embedded_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node,
        MetadataStore(node.endpoint) as admin,
    ):
        monkeypatch.setenv("DANUBE_RAFT_ENDPOINTS", node.endpoint)
        admin.put("/a/1", 1)
        admin.add_role("viewer")
        admin.grant_permission("viewer", "read", "/a/", prefix=True)
        assert run("user", "add", "guest").code == run("user", "add", "all", "--read", "*").code == 0
        admin.grant_role("guest", "viewer")
        monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", "guest.key")
        assert "roles: viewer\n" in run("user", "whoami").out
        assert run("role", "show", "viewer").code == run("user", "show", "guest").code == 0
        assert run("role", "list").code == run("user", "list").code == 1
        with MetadataStore(node.endpoint, raw=True) as guest:
            api = UiApi(guest, node.endpoint)
            assert api.whoami({}) == {"user": "guest", "roles": ["viewer"]}
            assert [(each["text"], each["keys"]) for each in api.folder({})["entries"]] == [("/a/", 1)]
        # A user who may read the records lists them, as in earlier releases.
        assert list(run("user", "list", "--key-file", "all.key", "-o", "json").json) == ["all", "guest"]
