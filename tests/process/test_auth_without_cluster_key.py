"""With authentication enabled, a node without a cluster key serves no client of its TCP client port."""

import pytest

from danube_raft import MetadataStore
from danube_raft.errors import Unauthenticated
from tests.support.nodes.real_node import WAIT_S, embedded_node

pytestmark = pytest.mark.process

REMEDY = "danube-raft key new"


def enable_auth(store):
    store.put("/secret", "value")
    store.create_user("root")
    store.grant_role("root", "root")
    store.enable_auth()


def test_client_port_rejects_requests_and_closes_watches(tmp_path):
    with embedded_node(tmp_path) as node, MetadataStore(node.endpoint) as store:
        revision = store.put("/watched", 1).revision
        with store.watch("/watched", from_revision=revision) as watch:
            assert next(watch).key == "/watched"
            enable_auth(store)
            with pytest.raises(Unauthenticated, match=REMEDY):
                watch.changes(timeout_ms=WAIT_S * 1_000)

        for request in (
            lambda: store.get("/secret"),
            lambda: store.get("/secret", consistency="stale"),
            lambda: store.put("/secret", "changed"),
            store.disable_auth,
        ):
            with pytest.raises(Unauthenticated, match=REMEDY):
                request()


def test_local_socket_can_disable_auth_after_a_restart(tmp_path):
    with embedded_node(tmp_path) as node, MetadataStore(node.endpoint) as store:
        enable_auth(store)
    with embedded_node(tmp_path) as node, MetadataStore(node.endpoint) as store, pytest.raises(Unauthenticated):
        store.get("/secret", consistency="stale")
    with embedded_node(tmp_path, client_listen="local") as node, MetadataStore(node.endpoint) as store:
        store.disable_auth()
    with embedded_node(tmp_path) as node, MetadataStore(node.endpoint) as store:
        assert store.get("/secret").value == "value"
