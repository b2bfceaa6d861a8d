"""A store's connection state, and its discovery of members beyond the configured endpoints."""

import sys

import pytest

from danube_raft import MetadataStore, Node, State, errors
from danube_raft.client.aio import mirror as async_mirror
from danube_raft.client.core import endpoints
from danube_raft.client.core.endpoints import Endpoints
from danube_raft.wire import client as wire
from tests.support.client.blocking_store import set_timeout
from tests.support.client.fake_node import CLUSTER_ID, MEMBER, FakeNode
from tests.support.nodes.real_node import run_command, until


def test_connection_state_follows_node_stop_and_restart(danube_node, monkeypatch):
    monkeypatch.setattr(async_mirror, "STATE_CHECK_INTERVAL_MS", 20)
    states = []
    config = danube_node.config
    with MetadataStore(danube_node.endpoint) as store, store.connection() as connection:
        connection.add_listener(states.append)
        assert connection.state.value == "connected"
        # `open` returns before the watch has subscribed, which may take longer than the short grace period.
        until(lambda: connection._async_resource._watch.connected, "the subscription")
        monkeypatch.setattr(async_mirror, "FAILOVER_GRACE_MS", 60)
        danube_node.stop()
        until(lambda: states == [State.SUSPENDED], "the loss of the node")
        restarted_node = Node(
            data_dir=config.data_dir,
            threads=True,
            client_listen=config.client_listen,
            raft_listen=config.raft_listen,
            ballast_bytes=0,
            low_space_bytes=0,
        )
        with restarted_node:
            until(lambda: states == [State.SUSPENDED, State.CONNECTED], "the node to be back")
            store.put("/a", 1)
    assert connection.state is State.LOST


def test_store_fails_over_to_discovered_member(node, monkeypatch):
    """All configured endpoints may eventually be replaced."""
    monkeypatch.setattr(endpoints, "MEMBER_DISCOVERY_INTERVAL_MS", 1)
    with FakeNode() as other_node, MetadataStore(node.endpoint, timeout_ms=2_000) as store:
        monkeypatch.setattr(
            node,
            "_members",
            lambda: ([{**MEMBER, "client_addr": member.endpoint} for member in (node, other_node)], True),
        )
        store.put("/a", 1)
        until(lambda: store.put("/a", 2) and node.requests_for("members"), "member discovery")
        node.run_on_thread(node._close_port)
        assert store.put("/b", 1).version == 1
        assert other_node.requests_for("put")


def test_discovered_endpoint_of_other_cluster_is_not_used(node, monkeypatch):
    """Members may advertise 127.0.0.1, where the client's host runs a node of another cluster."""
    monkeypatch.setattr(endpoints, "MEMBER_DISCOVERY_INTERVAL_MS", 1)
    with FakeNode() as foreign_node, MetadataStore(node.endpoint) as store:
        foreign_node.cluster_id = CLUSTER_ID + 1
        monkeypatch.setattr(node, "_members", lambda: ([{**MEMBER, "client_addr": foreign_node.endpoint}], True))
        until(lambda: store.put("/a", 1) and node.requests_for("members"), "member discovery")
        node.close_port()
        set_timeout(store, 500)
        for request in (lambda: store.put("/a", 2), lambda: store.get("/a")):
            with pytest.raises(errors.DanubeRaftError):
                request()
        assert foreign_node.records == {}
        node.open_port()
        set_timeout(store, 20_000)
        assert store.put("/a", 3)


@pytest.mark.usefixtures("long_attempt_timeout")
def test_mirror_loads_with_session_reads_even_if_store_uses_stale_reads(node):
    with (
        MetadataStore(node.endpoint, consistency="stale") as store,
        store.mirror("/"),
    ):
        assert [request[wire.CONSISTENCY] for request in node.requests_for("range")] == ["session"]


@pytest.mark.parametrize("endpoint_list", ['"a:1,b:1"', "'a:1, b:1'", "\"a:1\",'b:1',"])
def test_endpoint_parsing_strips_quotes(endpoint_list):
    """`docker --env-file` keeps the quotes of the file."""
    assert Endpoints.parse(endpoint_list).addresses == ("a:1", "b:1")


def test_discovery_keeps_configured_and_replaces_removed_endpoints():
    endpoints = Endpoints.parse("a:1,b:1")
    endpoints.add_members(["b:1", "c:1", "d:1", "not an address"])
    assert endpoints.addresses == ("a:1", "b:1", "c:1", "d:1")
    endpoints.mark_down(2, 0.0)
    endpoints.add_members(["d:1", "e:1"])
    assert endpoints.addresses == ("a:1", "b:1", "e:1", "d:1")
    assert endpoints.next_available_index(2, 0.0) == 2, "the new endpoint is not marked down"


def test_unresponsive_endpoint_is_no_longer_preferred():
    endpoints = Endpoints.parse("a:1,b:1")
    endpoints.deprioritize(1)
    assert endpoints.preferred_index == 0
    endpoints.deprioritize(0)
    assert endpoints.preferred_index == 1


def test_opening_resources_without_node_raises_no_connection():
    """The timeout also applies to objects that the background thread opens."""
    with MetadataStore("127.0.0.1:1", timeout_ms=100) as store:
        for resource in (store.mirror("/a"), store.lease(), store.lock("/a")):
            with pytest.raises(errors.NoConnection):
                resource.open()
        with store.connection() as connection:
            assert connection.state is State.SUSPENDED


UNCLOSED_STORES_SCRIPT = """
import asyncio, gc, sys
from danube_raft import AsyncMetadataStore, MetadataStore

async def forget():
    await AsyncMetadataStore(sys.argv[1]).put("/a", 1)

def forget_too():
    store = MetadataStore(sys.argv[1])
    store.watch("/a").changes(timeout_ms=100)
    store.lease(ttl_ms=1_000).open()

asyncio.run(forget())
gc.collect()
forget_too()
gc.collect()
print("goes on")
"""


@pytest.mark.process
def test_unclosed_store_does_not_block_garbage_collection(danube_node):
    """The ZeroMQ context of a collected store must not wait for its sockets."""
    process = run_command(sys.executable, "-c", UNCLOSED_STORES_SCRIPT, danube_node.endpoint)
    assert (process.stdout, process.returncode) == ("goes on\n", 0)
