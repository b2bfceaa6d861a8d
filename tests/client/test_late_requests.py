"""Slowness does not make the stores or the REQ example repeat their large messages."""

from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest

from danube_raft.client.core import probing
from danube_raft.wire import client as wire
from examples import req_client
from tests.support.client.fake_node import DISCONNECT, DROP, HOLD, TIMEOUT_S
from tests.support.faults.proxy import Proxy

LARGE_VALUE = "v" * 200_000
TIMEOUT_MS = 60_000


def select_first_node(store, node):
    store._endpoints.is_cluster_selected, store._endpoints.connect_timeout_ms = True, TIMEOUT_MS
    store._pool.session.select_cluster(node.cluster_id)


def test_large_write_waits_at_node_that_completes_probes(node, other_node, open_store, monkeypatch):
    monkeypatch.setattr(probing, "RESPONSE_TIME_FRACTION", 100)  # the test machine may delay one node
    node.script.append(HOLD)
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store, ThreadPoolExecutor(1) as pool:
        select_first_node(store, node)
        put = pool.submit(store.put, "/a", LARGE_VALUE)
        node.until(lambda: len(node.requests_for("range")) >= 4)
        node.release()
        assert put.result(TIMEOUT_S).version == 1
    assert len(node.requests_for("put") + other_node.requests_for("put")) == 1
    assert len(node.connections) == 2


def test_large_write_leaves_silent_node(node, other_node, open_store):
    node.script += [DROP] * 1_000
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        select_first_node(store, node)
        assert store.put("/a", LARGE_VALUE).version == 1
    (first,), (retry,) = node.requests_for("put"), other_node.requests_for("put")
    assert first[wire.CLIENT_ID :] == retry[wire.CLIENT_ID :]


def test_req_example_sends_large_write_once_to_slow_node(node, monkeypatch):
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 10)
    node.script.append(HOLD)
    with closing(req_client.Client([node.endpoint])) as client, ThreadPoolExecutor(1) as pool:
        put = pool.submit(client.call, "put", "/a", LARGE_VALUE.encode())
        node.until(lambda: node.requests_for("put"))
        assert not wait([put], timeout=0.3).done
        node.release()
        assert put.result(TIMEOUT_S)[1] == 1
    assert len(node.requests) == len(node.connections) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("step", "timeout_ms"), [(DROP, 2_000), (DISCONNECT, TIMEOUT_MS)], ids=["frozen", "restarted"])
def test_req_example_takes_large_write_from_failed_node(node, other_node, monkeypatch, step, timeout_ms):
    monkeypatch.setattr(req_client, "LARGE_ATTEMPT_MS", timeout_ms)
    node.script.append(step)
    with closing(req_client.Client([node.endpoint, other_node.endpoint])) as client:
        assert client.call("put", "/a", LARGE_VALUE.encode())[1] == 1
    assert len(other_node.requests_for("put")) == 1


@pytest.mark.slow
def test_req_example_waits_for_a_response_that_is_still_arriving(node, monkeypatch):
    """The download takes longer than the timeout, whose half outlasts the pauses of a busy machine."""
    monkeypatch.setattr(req_client, "ATTEMPT_MS", 4_000)
    value = bytes(1_500_000)
    with closing(req_client.Client([node.endpoint])) as client:
        client.call("put", "/a", value)
    with Proxy(node.endpoint, bytes_per_s=250_000) as proxy, closing(req_client.Client([proxy.endpoint])) as client:
        assert client.call("get", "/a")[0][1] == value
    assert len(node.requests_for("get")) == 1
