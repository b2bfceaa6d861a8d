"""Slowness does not make the stores repeat their large messages, and a failure does."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from danube_raft.client.core import call, link, silence
from danube_raft.errors import DanubeRaftError, Timeout, Uncertain
from danube_raft.testing.proxy import FROM_TARGET, TO_TARGET, Proxy
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DROP, HOLD, TIMEOUT_S
from tests.support.nodes.real_node import until

LARGE_VALUE = "v" * 200_000
TIMEOUT_MS = 60_000


def select_first_node(store, node):
    store._endpoints.is_cluster_selected, store._endpoints.connect_timeout_ms = True, TIMEOUT_MS
    store._pool.session.select_cluster(node.cluster_id)


def test_large_write_waits_at_node_that_completes_canaries(node, other_node, open_store, monkeypatch):
    monkeypatch.setattr(silence, "RESPONSE_TIME_FRACTION", 100)  # the test machine may delay one node
    node.script.append(HOLD)
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store, ThreadPoolExecutor(1) as pool:
        select_first_node(store, node)
        put = pool.submit(store.put, "/a", LARGE_VALUE)
        node.until(lambda: len(node.requests_for("range")) >= 4)
        node.release()
        assert put.result(TIMEOUT_S).version == 1
    assert len(node.requests_for("put") + other_node.requests_for("put")) == 1
    assert len(node.connections) == 2


def test_large_write_waits_at_the_only_node(node, open_store, monkeypatch):
    check_times = []
    monkeypatch.setattr(link.Link, "is_dead", lambda _, now: check_times.append(now))
    node.script.append(HOLD)
    with open_store([node.endpoint], TIMEOUT_MS) as store, ThreadPoolExecutor(1) as pool:
        put = pool.submit(store.put, "/a", LARGE_VALUE)
        until(lambda: len(check_times) >= 3, "the write to be late")
        node.release()
        assert put.result(TIMEOUT_S).version == 1
    assert (len(node.requests_for("put")), len(node.connections)) == (1, 1)


def test_write_on_a_dead_connection_is_retried_on_a_new_one(node, open_store, monkeypatch):
    monkeypatch.setattr(link, "is_connection_dead", lambda _: len(node.connections) == 1)
    node.script.append(DROP)
    with open_store([node.endpoint], TIMEOUT_MS) as store:
        assert store.put("/a", LARGE_VALUE).version == 1
    assert (len(node.requests_for("put")), len(node.connections)) == (2, 2)


@pytest.mark.parametrize("direction", [TO_TARGET, FROM_TARGET])
@pytest.mark.slow
def test_short_writes_succeed_again_after_a_proxy_stalls(node, open_store, monkeypatch, direction):
    monkeypatch.setattr(call, "RESPONSE_WAIT_MIN_MS", 0)
    monkeypatch.setattr(call, "RESPONSE_MARGIN_MS", 200)

    def try_put():
        with suppress(DanubeRaftError):
            return store.put("/a", 1)

    with Proxy(node.endpoint) as proxy, open_store([proxy.endpoint], 100) as store:
        store._endpoints.add_members = lambda _addresses: None
        until(try_put, "the first write")
        proxy.stall_connections(direction)
        until(try_put, "a write on a new connection", TIMEOUT_S)


def test_short_requests_keep_timing_out_at_a_frozen_node(node, open_store, monkeypatch):
    """A black hole looks like a frozen node: the kernel accepts connections, but no handshake completes."""
    monkeypatch.setattr(call, "RESPONSE_WAIT_MIN_MS", 0)
    monkeypatch.setattr(call, "RESPONSE_MARGIN_MS", 0)

    def try_get():
        with suppress(DanubeRaftError):
            return store.get("/a") is None

    with Proxy(node.endpoint) as proxy, open_store([proxy.endpoint], 100) as store:
        store._endpoints.add_members = lambda _addresses: None
        until(try_get, "the first read")
        proxy.black_hole()
        for _ in range(3):
            with pytest.raises(Timeout):
                store.get("/a")
            with pytest.raises(Uncertain):
                store.put("/b", 1)
        proxy.heal()
        until(try_get, "a read after the freeze")


def test_probe_leaves_the_last_descriptors_to_the_application(node, monkeypatch):
    monkeypatch.setattr(link.os, "sysconf", lambda _name: 4)
    with link.open_context() as context, closing(link._Probe(0)) as probe:
        probe.open(context, f"tcp://{node.endpoint}", None)
        assert probe._socket.closed


def test_large_write_leaves_silent_node(node, other_node, open_store):
    node.script += [DROP] * 1_000
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        select_first_node(store, node)
        assert store.put("/a", LARGE_VALUE).version == 1
    (first,), (retry,) = node.requests_for("put"), other_node.requests_for("put")
    assert first[wire.CLIENT_ID :] == retry[wire.CLIENT_ID :]
