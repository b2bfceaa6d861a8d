"""Both stores route around a node that keeps its connections open but does not respond."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from fake_node import DROP, HOLD, TIMEOUT_S, put_event
from real_node import until

from danube_raft.client.core import watch_protocol
from danube_raft.wire import client as wire

TIMEOUT_MS = 120_000


@pytest.fixture(autouse=True)
def disabled_hedging(long_attempt_timeout, monkeypatch):
    """Override the fixture, so that only a hedge reaches the second node."""
    monkeypatch.setattr(watch_protocol, "PROBE_TIMEOUT_MS", TIMEOUT_MS)


def test_write_is_hedged_with_same_serial(node, other_node, open_store):
    node.script.append(DROP)
    with open_store([node.endpoint, other_node.endpoint], TIMEOUT_MS) as store:
        assert store.put("/a", 1).version == 1
        assert (store._endpoints.hedging.hedge_count, store._endpoints.preferred_index) == (1, 1)
    (first,) = node.until(lambda: node.requests_for("put"))
    (hedge,) = other_node.requests_for("put")
    assert first[wire.CLIENT_ID :] == hedge[wire.CLIENT_ID :]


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
