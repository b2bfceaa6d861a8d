"""Watches of a client that is far from its nodes, or behind a narrow link."""

from danube_raft import MetadataStore
from danube_raft.client.aio.watch_connection import ConnectionLoss, WatchConnection
from danube_raft.client.aio.watch_stream import MAX_CONNECT_TIMEOUT_MS
from danube_raft.testing.proxy import FROM_TARGET, Proxy
from tests.support.nodes.real_node import until

LIMIT_MS = 30_000
ROUND_TRIP_S = 0.6
"""A handshake then takes more than a second."""


def test_distant_watch_connects_and_leaves_a_silent_node(danube_node):
    with (
        MetadataStore(danube_node.endpoint) as near_store,
        Proxy(danube_node.endpoint) as first_proxy,
        Proxy(danube_node.endpoint) as second_proxy,
    ):
        proxies = {proxy.endpoint: proxy for proxy in (first_proxy, second_proxy)}
        for proxy in proxies.values():
            proxy.delay(ROUND_TRIP_S, direction=FROM_TARGET)
        revision = near_store.put("/a", 1).revision

        with (
            MetadataStore(list(proxies), timeout_ms=LIMIT_MS) as store,
            store.watch("/a", from_revision=revision) as watch,
        ):
            assert [event.revision for event in watch.changes(LIMIT_MS)] == [revision]
            stream = watch._reader.stream
            proxies[stream._connection.link.endpoint].black_hole()
            until(lambda: stream._connections.move_count, "a successful hedge")


def test_backlog_arrives_although_it_outlasts_the_wait_for_the_first_mark(danube_node, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.watch_protocol.PROGRESS_TIMEOUT_MS", 500)
    with MetadataStore(danube_node.endpoint) as near_store, Proxy(danube_node.endpoint, bytes_per_s=200_000) as proxy:
        revision = near_store.put("/a", "x" * 300_000).revision
        with MetadataStore(proxy.endpoint) as store, store.watch("/a", from_revision=revision) as watch:
            assert [event.revision for event in watch.changes(LIMIT_MS)] == [revision]


def test_outage_does_not_make_a_near_node_count_as_distant(danube_store, monkeypatch):
    timeouts_ms = []

    def time_out(connection, _is_lost):
        timeouts_ms.append(connection._connect_deadline - connection._opened_at)
        connection.fail(ConnectionLoss(has_timed_out=True))

    with danube_store.watch("/a") as watch:
        assert watch.changes(0) == []
        stream = watch._reader.stream
        until(lambda: stream.connected, "the subscription")
        monkeypatch.setattr(WatchConnection, "_check_connected", time_out)
        stream._call_in_loop(lambda: stream._connection.fail(ConnectionLoss()))
        until(lambda: len(timeouts_ms) >= 6, "six attempts")

    assert timeouts_ms[0] < timeouts_ms[5] < MAX_CONNECT_TIMEOUT_MS - 1
