"""A running client follows a recovery that replaces its cluster, and no other restore of the same backup."""

import contextlib

import pytest

from danube_raft.errors import ClusterIdMismatch
from tests.support.nodes.real_node import RealNode

pytestmark = pytest.mark.process


def test_user_follows_a_restore_but_not_its_sibling(tmp_path):
    node = RealNode(tmp_path / "source", cluster_key_file=tmp_path / "cluster.key")
    admin = ("--endpoints", node.endpoint, "--key-file", "admin.key")

    def run(*arguments):
        node.run(*arguments, cwd=tmp_path, check=True)

    def restore(name):
        node.data_dir = tmp_path / name
        addresses = ("--raft-listen", node.raft_endpoint, "--client-listen", node.endpoint)
        run("node", "recover", "--from", "backup.snap", "--data-dir", name, *addresses)

    run("key", "new")
    with contextlib.ExitStack() as stack:
        with node:
            run("user", "add", "app", "--write", "/a", *admin)
            store = stack.enter_context(node.store(key_file=str(tmp_path / "app.key"), timeout_ms=30_000))
            store.put("/a", "old")
            run("snapshot", "save", "backup.snap", *admin)

        restore("first")
        with node:
            assert store.get("/a").value == "old"
            store.put("/a", "new")

        restore("second")
        with node, pytest.raises(ClusterIdMismatch, match="is not a recovery that replaces it"):
            store.get("/a")

        node.data_dir = tmp_path / "first"
        with node:
            assert store.get("/a").value == "new"
