"""Watches, mirrors, locks and leadership handles share their connections, and still do not delay each other."""

import random
from contextlib import ExitStack, closing

import psutil
import pytest

from danube_raft import MetadataStore, State
from danube_raft.client.aio.watch_connection import ConnectionLoss
from danube_raft.testing.proxy import FROM_TARGET, Proxy
from danube_raft.wire.limits import WATCH_CREDIT_BYTES
from tests.support.nodes.real_node import until
from tests.support.suite.seeds import series

LIMIT_MS = 30_000


def test_service_needs_at_most_44_descriptors_and_survives_its_node(danube_cluster):
    process = psutil.Process()
    descriptor_count = process.num_fds()
    with ExitStack() as stack:
        store = stack.enter_context(danube_cluster.store(timeout_ms=LIMIT_MS))
        locks = [stack.enter_context(store.lock(f"/locks/{number}")) for number in range(50)]
        mirrors = [stack.enter_context(store.mirror(f"/m/{number}/")) for number in range(100)]
        watches = [stack.enter_context(store.watch("/m/0/")) for _ in range(10)]
        for _ in range(10):
            stack.enter_context(store.leadership())

        def check_delivery(value):
            store.put_many((f"/m/{number}/key", value) for number in range(100))
            revision = store.revision()
            for number, mirror in enumerate(mirrors):
                mirror.wait(revision, LIMIT_MS)
                assert mirror[f"/m/{number}/key"].value == value
            assert [next(watch).value for watch in watches] == [value] * len(watches)

        check_delivery("before")
        # A hedge or a bypass may be open for a moment.
        until(lambda: process.num_fds() - descriptor_count <= 44, "at most 44 descriptors")

        address = watches[0]._reader.stream._connection.link.endpoint
        (node,) = [node for node in danube_cluster.nodes if node.config.client_address == address]
        danube_cluster.kill(node)
        check_delivery("after")
        assert State.LOST not in [lock.state for lock in locks]


def test_consumer_that_does_not_read_delays_no_other_and_loses_nothing(danube_node, open_store):
    value = "x" * (WATCH_CREDIT_BYTES // 8)
    with open_store(danube_node.endpoint) as store, store.watch("/a") as idle_watch, store.watch("/a") as busy_watch:
        assert idle_watch.changes(0) == []
        revisions = []
        for _ in range(40):
            revisions.append(store.put("/a", value).revision)
            assert next(busy_watch).revision == revisions[-1]
        assert [next(idle_watch).revision for _ in revisions] == revisions


def test_lock_notices_its_deleted_key_while_another_watch_catches_up(danube_node):
    with (
        MetadataStore(danube_node.endpoint) as other_store,
        Proxy(danube_node.endpoint, bytes_per_s=50_000) as proxy,
        MetadataStore(proxy.endpoint) as store,
        closing(store.lock("/lock").open()) as lock,
        store.watch("/backlog") as watch,
    ):
        until(lambda: other_store.status()["watchers"] == 1, "the lock's watch")
        revisions = [other_store.put("/backlog", "x" * 10_000).revision for _ in range(60)]
        received_bytes = proxy.forwarded_bytes(FROM_TARGET)
        watch.changes(0)
        until(lambda: proxy.forwarded_bytes(FROM_TARGET) > received_bytes + 2_000, "the start of the backlog")

        other_store.delete(lock.key)
        until(lambda: lock.state is State.LOST, "the loss")
        assert proxy.forwarded_bytes(FROM_TARGET) < len(revisions) * 10_000 / 2


def test_unread_events_are_bounded_by_credit(danube_store):
    with danube_store.watch("/a") as idle_watch, danube_store.watch("/a") as busy_watch:
        assert idle_watch.changes(0) == []
        for _ in range(40):
            danube_store.put("/a", "x" * (WATCH_CREDIT_BYTES // 8))
            next(busy_watch)
        assert idle_watch._reader.stream.protocol.received_bytes < 2 * WATCH_CREDIT_BYTES


@pytest.mark.parametrize("seed", series(2, long=50))
def test_watches_match_a_model_through_opens_closes_and_disconnects(danube_node, seed, monkeypatch):
    monkeypatch.setattr("danube_raft.client.core.watch_protocol.WATCH_CREDIT_BYTES", 2_000)
    rng = random.Random(seed)
    unread_by_watch = {}
    with MetadataStore(danube_node.endpoint) as store, store.connection():
        background = store._pool.background
        for _ in range(300):
            prefix = rng.choice(["/a", "/ab", "/b"])
            action = rng.choice(["open", "close", "disconnect", *["put", "read"] * 5])
            if action == "open":
                unread_by_watch[store.watch(prefix), prefix] = []
            elif action == "put":
                revision = store.put(prefix, "x" * rng.randrange(1_500)).revision
                for (_, watched_prefix), unread in unread_by_watch.items():
                    if prefix.startswith(watched_prefix):
                        unread.append(revision)
            elif action == "disconnect":
                background._call_soon(lambda: disconnect(background._watch_connections))
            elif unread_by_watch:
                entry = rng.choice(list(unread_by_watch))
                read_some(entry[0], unread_by_watch[entry], rng)
                if action == "close":
                    entry[0].close()
                    del unread_by_watch[entry]


def disconnect(connections):
    for connection in list(connections._connections):
        connection.fail(ConnectionLoss())


def read_some(watch, unread, rng):
    for _ in range(rng.randint(0, len(unread))):
        assert [event.revision for event in watch.changes(LIMIT_MS)] == [unread.pop(0)]
    if unread:
        assert watch.revision < unread[0]
    else:
        assert watch.changes(0) == []
