"""Both stores detect a refused or lost connection immediately and fail over to the next node, whatever is in flight."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, errors
from danube_raft.client.aio import watch_stream
from danube_raft.client.core import call, endpoints
from danube_raft.client.runtime.claim import run_claimed
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DISCONNECT, DROP

TIMEOUT_MS = 10_000


@pytest.fixture(autouse=True)
def disabled_timeouts(monkeypatch):
    """Disable the timeouts, so that only a disconnect can cause a failover."""
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(watch_stream, "CONNECT_TIMEOUT_MS", 600_000)


def put_from_tasks(endpoints, count, kill_node):
    """Send `count` concurrent puts from one asyncio store."""

    async def put_all():
        async with AsyncMetadataStore(endpoints, TIMEOUT_MS) as store:
            puts = [store.put(f"/k/{number}", number) for number in range(count)]
            await asyncio.gather(asyncio.to_thread(kill_node), *puts)

    asyncio.run(put_all())


def put_from_threads(endpoints, count, kill_node):
    """Send `count` concurrent puts from one synchronous store."""
    with MetadataStore(endpoints, TIMEOUT_MS) as store, ThreadPoolExecutor(count) as pool:
        puts = [pool.submit(store.put, f"/k/{number}", number) for number in range(count)]
        kill_node()
        for put in puts:
            put.result()


@pytest.mark.parametrize(("write", "count"), [(put_from_tasks, 250), (put_from_threads, 100)])
@pytest.mark.usefixtures("disabled_hedging")
def test_writes_in_flight_fail_over_when_node_dies(node, other_node, write, count):
    """The writers detect the disconnect immediately, without waiting for a timeout."""
    node.script += [DROP] * count

    def kill_node():
        node.until(lambda: len(node.requests_for("put")) == count)
        node.close_port()

    write([node.endpoint, other_node.endpoint], count, kill_node)
    serials = sorted(put[wire.SERIAL] for put in other_node.requests_for("put"))
    assert serials == sorted(put[wire.SERIAL] for put in node.requests_for("put")) == list(range(1, count + 1))
    node.open_port()


def test_store_skips_endpoints_that_refuse_connections(node, open_store):
    with open_store(["127.0.0.1:1", "127.0.0.1:2", node.endpoint], TIMEOUT_MS) as store:
        assert store.put("/a", 1).version == 1
        with store.watch("/a", from_revision=2) as watch:
            assert watch.changes(20) == []
            node.until(lambda: node.streams)


def test_store_reconnects_to_restarted_node(node, open_store):
    """The node restarts once with a request in flight, and once without."""
    with open_store(node.endpoint, TIMEOUT_MS) as store:
        store.put("/a", 1)
        node.script.append(DISCONNECT)
        assert store.put("/a", 2).version == 2
        node.close_port()
        node.open_port()
        assert store.put("/a", 3).version == 3


def test_waiting_for_dead_cluster_does_not_busy_loop(open_store, monkeypatch):
    """A poller without sockets returns immediately, regardless of its timeout."""
    call_count = 0
    original_next_attempt = call.Call.next_attempt

    def counting_next_attempt(*arguments):
        nonlocal call_count
        call_count += 1
        return original_next_attempt(*arguments)

    monkeypatch.setattr(call.Call, "next_attempt", counting_next_attempt)
    with open_store("127.0.0.1:1", timeout_ms=500) as store, pytest.raises(errors.NoConnection):
        store.put("/a", 1)
    assert 3 <= call_count < 50


def test_idle_threads_keep_one_connection_each(node, other_node):
    """Otherwise a hundred threads with a connection to every node would exhaust the process's descriptors."""
    with MetadataStore([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        for endpoint in (node.endpoint, other_node.endpoint):
            store.status(endpoint)
            (channel,) = store._pool._idle_channels
            assert list(channel._links) == [endpoint]


@pytest.mark.usefixtures("disabled_hedging")
def test_writes_alternating_between_two_nodes_reuse_connections(node, other_node, monkeypatch):
    """Lone writes go to the leader, and concurrent writes go to the preferred endpoint."""
    monkeypatch.setattr(endpoints, "MAX_IDLE_WRITE_LATENCY_MS", math.inf)
    with MetadataStore([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        store.put("/a", 0)
        store._endpoints.leader_index = 1

        def put_beside_another_request(claim, number):
            store._pool._admit_request(claim, 0)
            store.put("/a", number)
            store._pool._finish_request(claim)

        for number in range(5):
            store.put("/a", number)
            run_claimed(put_beside_another_request, number)
        assert len(other_node.requests_for("put")) == 5
        assert len(node.connections) + len(other_node.connections) <= 4


@pytest.mark.usefixtures("disabled_hedging")
@pytest.mark.parametrize("kind", ["watch", "mirror"])
def test_lone_writes_return_to_the_leader_after_the_last_watch(node, other_node, monkeypatch, kind):
    monkeypatch.setattr(endpoints, "MAX_IDLE_WRITE_LATENCY_MS", math.inf)
    with MetadataStore([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        store.put("/a", 0)
        store._endpoints.leader_index = 1
        with getattr(store, kind)("/b") as handle:
            if kind == "watch":
                handle.changes(0)
            store.put("/a", 1)
        assert not other_node.requests_for("put")
        store.put("/a", 2)
        assert len(other_node.requests_for("put")) == 1
