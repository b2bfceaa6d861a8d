"""Both stores route around a node that keeps its connections open but does not respond."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.aio import pool as async_pool
from danube_raft.client.core import endpoints, operation, watch_protocol
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DROP, HOLD, TIMEOUT_S, put_event
from tests.support.nodes.real_node import until

TIMEOUT_MS = 120_000


@pytest.fixture
def disabled_hedging():
    """Override the fixture, which `long_attempt_timeout` uses."""


@pytest.fixture(autouse=True)
def disabled_failover(long_attempt_timeout, monkeypatch):
    """Only a hedge reaches the second node."""
    monkeypatch.setattr(watch_protocol, "PROGRESS_TIMEOUT_MS", TIMEOUT_MS)


def test_write_is_hedged_with_same_serial(node, other_node, open_store):
    node.script.append(DROP)
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        assert store.put("/a", 1).version == 1
        assert (store._endpoints.hedging.hedge_count, store._endpoints.preferred_index) == (1, 1)
    (first,) = node.until(lambda: node.requests_for("put"))
    (hedge,) = other_node.requests_for("put")
    assert first[wire.CLIENT_ID :] == hedge[wire.CLIENT_ID :]


@pytest.mark.parametrize(
    "write", [lambda store: store.put("/a", 1), lambda store: store.put_many([("/a", 1)])], ids=["put", "put_many"]
)
def test_write_after_idle_time_has_a_current_revision(node, other_node, open_store, monkeypatch, write):
    """The first node still serves session reads, but only from its outdated state."""
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        store.put("/a", 0)
        node.requests.clear()
        other_node.revision = 1_000
        execute = node._execute

        def execute_without_quorum(connection, request):
            needs_quorum = request[wire.OP] == "put" or request[wire.CONSISTENCY] == wire.LINEARIZABLE
            return None if needs_quorum else execute(connection, request)

        monkeypatch.setattr(node, "_execute", execute_without_quorum)
        monkeypatch.setattr(endpoints, "MAX_REVISION_AGE_MS", 0, raising=False)
        write(store)
    assert other_node.requests_for("put")[-1][wire.MIN_REVISION] == (node.cluster_id, 1_000)


def test_hedge_without_connection_does_not_delay_response(node, open_store):
    node.script.append(HOLD)
    # The first connection fills the backlog, so the kernel ignores further attempts.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as listener,
        socket.create_connection(listener.getsockname()),
        open_store([node.endpoint, f"127.0.0.1:{listener.getsockname()[1]}"], TIMEOUT_MS) as store,
        ThreadPoolExecutor(1) as pool,
    ):
        store._endpoints.is_cluster_selected = True
        store._pool.session.select_cluster(node.cluster_id)
        put = pool.submit(store.put, "/a", 1)
        until(lambda: store._endpoints.hedging.hedge_count and node.requests_for("put"), "the hedge")
        node.release()
        assert put.result(TIMEOUT_S).version == 1


def test_watch_resumes_at_node_that_completes_its_check(node, other_node, open_store):
    node.script += [DROP] * 100
    with ThreadPoolExecutor(1) as pool, open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        events = pool.submit(store.watch("/a", from_revision=2).changes)
        other_node.until(lambda: other_node.streams)
        other_node.send_frame(wire.FRAME_EVENTS, [put_event("/a", b"1", 2)], 2, False)
        assert [event.revision for event in events.result(TIMEOUT_S)] == [2]


def test_sleeping_watches_follow_the_watch_that_has_checked(node, other_node, open_store, monkeypatch):
    monkeypatch.setattr(watch_protocol, "PROGRESS_INTERVAL_MS", TIMEOUT_MS)
    node.script += [DROP] * 100
    with ThreadPoolExecutor(8) as pool, open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        for watch in [store.watch("/a", from_revision=2) for _ in range(8)]:
            pool.submit(watch.changes)
        other_node.until(lambda: len(other_node.requests_for("watch")) == 8)
        assert len({request[wire.REQUEST_ID] for request in node.requests_for("range")}) < 8


async def test_watch_collected_during_close_does_not_block_it(node):
    store = AsyncMetadataStore(node.endpoint)
    watch = store.watch("/a", from_revision=2)
    while not watch.connected:
        await watch.changes(10)
    # The garbage collector clears weak references before it runs finalizers.
    store._pool.unregister(watch)
    await asyncio.wait_for(store.aclose(), TIMEOUT_S)
    assert not watch.connected


@pytest.mark.parametrize("request_", [operation.lease_confirm(7), operation.empty_read()], ids=["confirmation", "read"])
async def test_stalled_renewals_do_not_block_other_requests(node, monkeypatch, request_):
    """In a stall, each lease has several renewals in flight, so a few hundred leases reach their limit."""
    monkeypatch.setattr(async_pool, "MAX_OTHER_REQUESTS", 1)
    node.script += [DROP, errors.LeaseNotFound("from the node")]
    async with AsyncMetadataStore(node.endpoint, timeout_ms=TIMEOUT_MS) as store:
        renewal = asyncio.create_task(store.lease_keep_alive(7))
        try:
            await asyncio.to_thread(node.until, lambda: node.requests_for("lease_keep_alive"))
            with pytest.raises(errors.LeaseNotFound, match="from the node"):
                await asyncio.wait_for(store._send(request_), TIMEOUT_S)
        finally:
            renewal.cancel()
            await asyncio.wait([renewal])
