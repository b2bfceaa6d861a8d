"""A node that other hosts can reach without a credential never runs with authentication enabled.

Nodes in threads only pretend to be exposed, so that all ports stay on loopback.
"""

import socket

import pytest

from danube_raft import MetadataStore
from danube_raft.config import Config
from danube_raft.errors import ConfigInvalid, InvalidArgument
from danube_raft.storage.auth_marker import AuthMarker
from tests.support.nodes.real_node import RealNode, embedded_node

pytestmark = pytest.mark.process

REMEDY = "danube-raft key new"


@pytest.fixture
def expose(monkeypatch):
    """From this call on, the nodes in threads are exposed."""
    return lambda: monkeypatch.setattr(Config, "is_exposed", True)


def add_root(store):
    store.create_user("root")
    store.grant_role("root", "root")


def check_start_is_rejected(node):
    """The test holds the port, so a node that tried to open it would fail with another error."""
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        port = occupant.getsockname()[1]
        result = node.run(
            "node", "start", "--data-dir", str(node.data_dir), "--raft-listen", node.raft_endpoint, "--insecure",
            "--client-listen", f"0.0.0.0:{port}", "--client-advertise", f"127.0.0.1:{port}",
        )  # fmt: skip
    assert (result.returncode, REMEDY in result.stderr) == (ConfigInvalid.exit_code, True), result.stderr


def test_insecure_exposed_node_rejects_enabling_auth(tmp_path, expose):
    expose()
    with embedded_node(tmp_path / "data") as node, MetadataStore(node.endpoint) as store:
        add_root(store)
        with pytest.raises(InvalidArgument, match=REMEDY):
            store.enable_auth()


def test_exposed_node_does_not_start_on_auth_enabled_data(tmp_path):
    node, recovered = RealNode(tmp_path / "data"), RealNode(tmp_path / "recovered")
    node.endpoint = f"unix:{node.data_dir}/run/clients"
    snapshot_path = str(tmp_path / "saved.snap")
    with node, node.store() as store:
        add_root(store)
        node.run("auth", "enable", "--endpoints", node.endpoint, check=True)
        node.run("snapshot", "save", snapshot_path, "--endpoints", node.endpoint, check=True)
        node.kill_all()
    check_start_is_rejected(node)
    node.run("node", "verify", "--data-dir", str(node.data_dir), check=True)
    node.run(
        "node",
        "recover",
        "--from",
        snapshot_path,
        "--data-dir",
        str(recovered.data_dir),
        "--yes",
        str(node.node_id),
        check=True,
    )
    check_start_is_rejected(recovered)


def test_exposed_node_exits_if_log_replay_shows_auth_is_enabled(tmp_path, expose):
    marker = AuthMarker(tmp_path / "data")
    with embedded_node(tmp_path / "data") as node, MetadataStore(node.endpoint) as store:
        add_root(store)
        store.enable_auth()
    marker.path.unlink()
    expose()
    with pytest.raises(ConfigInvalid, match=REMEDY), embedded_node(tmp_path / "data"):
        pass
    assert marker.read()


def test_exposed_node_starts_if_auth_was_disabled_again(tmp_path, expose):
    with embedded_node(tmp_path / "data", client_listen="local") as node, MetadataStore(node.endpoint) as store:
        add_root(store)
        store.enable_auth()
        store.disable_auth()
    expose()
    with embedded_node(tmp_path / "data") as node, MetadataStore(node.endpoint) as store:
        assert list(store.users()) == ["root"]


def test_exposed_node_exits_on_joining_auth_cluster(tmp_path, expose):
    with RealNode(tmp_path / "first") as first, first.store() as store:
        add_root(store)
        store.enable_auth()
        expose()
        joining = embedded_node(tmp_path / "joining", seed_nodes=[first.raft_endpoint], join=True)
        with pytest.raises(ConfigInvalid, match=REMEDY), joining:
            pass
