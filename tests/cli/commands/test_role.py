"""`user`, `role` and `auth` with passwords and roles, against a real node."""

import asyncio
import io
import sys

import pytest
from cluster_keys import ClusterKeys
from real_node import own_node

from danube_raft import AsyncMetadataStore, MetadataStore
from danube_raft_cli.commands import user
from danube_raft_cli.ui.api import UiApi

NAME = "app ü@example"


@pytest.fixture
def endpoint(tmp_path, monkeypatch):
    """A node without a cluster key."""
    monkeypatch.chdir(tmp_path)
    with own_node(tmp_path / "data") as node:
        yield node.endpoint


@pytest.fixture
def typed(run, endpoint, monkeypatch):
    """Runs a command with this standard input, and checks its exit code."""

    def call(*arguments, given=b"", code=0):
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(given)))
        done = run("--endpoints", endpoint, *arguments)
        assert done.code == code, done.err
        return done

    return call


def test_a_user_with_only_a_password_needs_no_key(typed, tmp_path):
    typed("user", "add", "plain", "--no-key", "--read", "/a")
    assert typed("user", "list", "-o", "simple").out == "plain\t\t/a\t\t\n"
    typed("user", "add", NAME, "--password", given=b"secret\n")
    assert not list(tmp_path.glob("*.key"))
    assert "already exists" in typed("user", "add", NAME, "--password", given=b"other", code=2).err
    typed("user", "grant-role", NAME, "root")
    assert typed("user", "show", NAME, "-o", "simple").out == f"{NAME}\t\t\t\t\troot\tyes\n"
    typed("user", "revoke-role", NAME, "root")
    typed("user", "password", "remove", NAME)
    assert typed("user", "list", "-o", "json").json[NAME] == {
        "admin": False,
        "keys": {},
        "read": [],
        "write": [],
    }
    typed("user", "remove", NAME)
    assert f"user {NAME} does not exist" in typed("user", "show", NAME, code=3).err
    assert f"user {NAME} does not exist" in typed("user", "password", "set", NAME, given=b"secret", code=3).err
    assert "role missing does not exist" in typed("user", "grant-role", "plain", "missing", code=3).err


def test_bad_input_adds_no_user(typed):
    for given, cause in ((b"\n", "empty"), (b"a\nb\n", "one line"), (b"x" * 73, "72 bytes")):
        assert cause in typed("user", "add", "u", "--password", given=given, code=2).err
    typed("user", "add", NAME, "--no-key", "--read", "/a", code=2)
    assert typed("user", "list", "-o", "json").json == {}


def test_a_terminal_prompts_twice(run, endpoint, monkeypatch):
    answers = iter(["secret", "typo", "secret", "secret"])
    monkeypatch.setattr(user, "getpass", lambda _: next(answers))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    command = ("user", "add", "u", "--password", "--endpoints", endpoint)
    assert "differ" in run(*command).err
    assert run(*command).out == "added user u\n"


def test_permissions_are_listed_as_they_are_granted(typed):
    granted = [
        ("read", "/a"),
        ("write", "/b", "/d"),
        ("readwrite", "/e/", "--prefix"),
        ("read", "/f", "--from-key"),
    ]
    typed("role", "add", NAME)
    for permission in granted:
        typed("role", "grant", NAME, *permission)
    listed = typed("role", "list", "-o", "simple").out.splitlines()
    assert listed == [f"{NAME}\t{access}\t{' '.join(keys)}" for access, *keys in granted]
    typed("role", "grant", NAME, "read", "/a", "/b", "--prefix", code=2)
    assert "exactly that range" in typed("role", "revoke", NAME, "/e/", code=2).err
    for _, *keys in granted[1:]:
        typed("role", "revoke", NAME, *keys)
    assert typed("role", "show", NAME, "-o", "json").json == {NAME: [{"access": "read", "key": "/a", "end": None}]}
    typed("role", "remove", NAME)
    typed("role", "remove", NAME, code=3)


def test_authentication_needs_root(typed, endpoint):
    async def add_root():
        async with AsyncMetadataStore(endpoint) as store:
            await store.create_user("root", "secret")
            await store.grant_role("root", "root")

    assert "requires the user root" in typed("auth", "enable", code=2).err
    asyncio.run(add_root())
    for command, is_enabled in (("enable", True), ("disable", False)):
        typed("auth", command)
        assert typed("auth", "status", "-o", "json").json["enabled"] is is_enabled


def test_an_access_key_has_the_roles_of_its_user(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = ClusterKeys(tmp_path / "cluster.key")
    monkeypatch.setenv("DANUBE_RAFT_KEY_FILE", str(keys.write_admin(tmp_path / "admin.key")))
    with (
        own_node(tmp_path / "data", cluster_key_file=str(keys.path)) as node,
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
            page = UiApi(guest, node.endpoint)
            assert page.whoami({}) == {"user": "guest", "roles": ["viewer"]}
            assert [(each["text"], each["keys"]) for each in page.folder({})["entries"]] == [("/a/", 1)]
        # A user who may read the records lists them, as in earlier releases.
        assert list(run("user", "list", "--key-file", "all.key", "-o", "json").json) == ["all", "guest"]
