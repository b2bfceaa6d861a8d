"""Both stores detect a refused or lost connection immediately and fail over to the next node, whatever is in flight."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_node import DISCONNECT, DROP

from danube_raft import AsyncMetadataStore, MetadataStore, errors
from danube_raft.client.core import call, endpoints, watch_connection
from danube_raft.client.core.claim import run_claimed
from danube_raft.wire import client as wire

TIMEOUT_MS = 10_000


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """No timer helps: the end of a connection must be noticed when it happens."""
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(endpoints, "CONNECT_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(watch_connection, "CONNECT_TIMEOUT_MS", 600_000)


def by_tasks(endpoints, count, strike):
    """So many puts at once from one asynchronous store."""

    async def work():
        async with AsyncMetadataStore(endpoints, TIMEOUT_MS) as store:
            puts = [store.put(f"/k/{number}", number) for number in range(count)]
            await asyncio.gather(asyncio.to_thread(strike), *puts)

    asyncio.run(work())


def by_threads(endpoints, count, strike):
    """The same from one synchronous store."""
    with MetadataStore(endpoints, TIMEOUT_MS) as store, ThreadPoolExecutor(count) as pool:
        puts = [pool.submit(store.put, f"/k/{number}", number) for number in range(count)]
        strike()
        for put in puts:
            put.result()


@pytest.mark.parametrize(("write", "count"), [(by_tasks, 250), (by_threads, 100)])
def test_what_is_in_flight_when_a_node_dies_succeeds_at_the_next(node, other, write, count):
    """Silence was the only sign once: every writer stood still for a second."""
    node.script += [DROP] * count

    def strike():
        node.until(lambda: len(node.requests_for("put")) == count)
        node.close_port()

    write([node.endpoint, other.endpoint], count, strike)
    serials = sorted(put[wire.SERIAL] for put in other.requests_for("put"))
    assert serials == sorted(put[wire.SERIAL] for put in node.requests_for("put")) == list(range(1, count + 1))
    node.open_port()


def test_endpoints_that_refuse_are_passed_over(node, make):
    with make(["127.0.0.1:1", "127.0.0.1:2", node.endpoint], TIMEOUT_MS) as store:
        assert store.put("/a", 1).version == 1
        with store.watch("/a", from_revision=2) as watch:
            assert watch.changes(20) == []
            node.until(lambda: node.streams)


def test_a_node_that_restarts_is_found_again(node, make):
    """With a request in flight, and without."""
    with make(node.endpoint, TIMEOUT_MS) as store:
        store.put("/a", 1)
        node.script.append(DISCONNECT)
        assert store.put("/a", 2).version == 2
        node.close_port()
        node.open_port()
        assert store.put("/a", 3).version == 3


def test_waiting_for_a_dead_cluster_takes_no_processor_time(make, monkeypatch):
    """A poller without sockets returns at once, whatever it is told."""
    decisions = 0
    following = call.Call.next_attempt

    def count(self, now):
        nonlocal decisions
        decisions += 1
        return following(self, now)

    monkeypatch.setattr(call.Call, "next_attempt", count)
    with make("127.0.0.1:1", timeout_ms=500) as store, pytest.raises(errors.NoConnection):
        store.put("/a", 1)
    assert 3 <= decisions < 50


def test_idle_threads_keep_one_connection_each(node, other):
    """Else a hundred of them use up the descriptors of their process as they meet one node after the other."""
    with MetadataStore([node.endpoint, other.endpoint], TIMEOUT_MS) as store:
        for endpoint in (node.endpoint, other.endpoint):
            store.status(endpoint)
            (channel,) = store._pool._idle_channels
            assert list(channel._links) == [endpoint]


def test_threads_that_take_turns_do_not_connect_again_for_each_request(node, other, monkeypatch):
    """Some writes then begin while there is no other request, and go to the leader; the others do not."""
    monkeypatch.setattr(endpoints, "IDLE_WRITE_LATENCY_MS", math.inf)
    with MetadataStore([node.endpoint, other.endpoint], TIMEOUT_MS) as store:
        store.put("/a", 0)
        store._endpoints.leader_index = 1

        def put_beside_another_request(claim, number):
            store._pool._admit(claim, 0)
            store.put("/a", number)
            store._pool._finish_request(claim)

        for number in range(5):
            store.put("/a", number)
            run_claimed(put_beside_another_request, number)
        assert len(other.requests_for("put")) == 5
        assert len(node.connections) + len(other.connections) <= 4
