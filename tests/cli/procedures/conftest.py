"""The nodes that the rows share."""

import pytest

from danube_raft import MetadataStore, Node
from tests.support.credentials.cluster_keys import ClusterKeys
from tests.support.nodes.ports import free_ports
from tests.support.nodes.real_node import embedded_node


@pytest.fixture(scope="module")
def secured_node(tmp_path_factory):
    """The endpoint of a node with a cluster key, the admin's key file, and the admin's client."""
    directory = tmp_path_factory.mktemp("secured")
    keys = ClusterKeys(directory / "cluster.key")
    key_file = keys.write_admin(directory / "admin.key")
    with (
        embedded_node(directory / "data", cluster_key_file=str(keys.path)) as node,
        MetadataStore(node.endpoint, key_file=key_file, timeout_ms=30_000) as store,
    ):
        yield node.endpoint, key_file, store


@pytest.fixture(scope="module")
def unsecured_socket(tmp_path_factory):
    """The Unix socket of a node without a cluster key."""
    data_dir, (port,) = tmp_path_factory.mktemp("unsecured") / "data", free_ports(1)
    with Node(data_dir=str(data_dir), client_listen="local", raft_listen=f"127.0.0.1:{port}", threads=True) as node:
        yield node.endpoint
