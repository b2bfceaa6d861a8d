"""The node that the rows about users, roles and the quota share."""

import pytest

from danube_raft import MetadataStore
from tests.support.credentials.cluster_keys import ClusterKeys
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
