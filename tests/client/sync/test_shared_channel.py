"""Concurrent threads of the synchronous store share one channel."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from danube_raft import MetadataStore, errors
from danube_raft.client.core import call
from danube_raft.client.core.multiplexer import Multiplexer
from danube_raft.client.sync import pool
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DROP, HOLD, OK, TIMEOUT_S, reject_with


@pytest.fixture(autouse=True)
def always_shared(monkeypatch):
    monkeypatch.setattr(pool, "SHARED_CHANNEL_CONCURRENCY_MIN", 1)


@pytest.fixture
def disabled_timeouts(short_attempt_timeout, monkeypatch):
    """No retry and no timer wakes the I/O thread."""
    monkeypatch.setattr(call, "ATTEMPT_TIMEOUT_MS", 60_000)
    monkeypatch.setattr("danube_raft.client.core.endpoints.CONNECT_TIMEOUT_MS", 60_000)


def start_held_put(node, store, threads, key):
    count = len(node.requests_for("put"))
    node.script.append(HOLD)
    put = threads.submit(store.put, key, 1)
    node.until(lambda: len(node.requests_for("put")) > count)
    return put


@pytest.mark.slow
def test_threads_share_connection_and_get_own_results(node):
    def work(name):
        for number in range(1, 21):
            assert store.put(f"/{name}", [name, number]).version == number
            assert store.get(f"/{name}").value == [name, number]

    node.script += [*[OK] * 50, reject_with(errors.NoLeader("none"))] * 10 + [DROP]
    with MetadataStore(node.endpoint) as store, ThreadPoolExecutor(32) as workers:
        list(workers.map(work, range(32), timeout=30))
    assert len(node.connections) == 1
    assert len(node.bodies) < len(node.requests)
    assert node.revision == 1 + 32 * 20
    assert store._pool.context.closed


def test_new_request_wakes_io_thread_and_error_reaches_only_its_caller(node, threads, disabled_timeouts):
    with MetadataStore(node.endpoint, timeout_ms=60_000) as store:
        io_thread_put = start_held_put(node, store, threads, "/a")
        node.script.append(reject_with(errors.LeaseNotFound("gone")))
        assert type(threads.submit(store.put, "/b", 1).exception(TIMEOUT_S)) is errors.LeaseNotFound
        assert threads.submit(store.put, "/b", 1).result(TIMEOUT_S).version == 1
        node.release()
        assert io_thread_put.result(TIMEOUT_S).version == 1


def test_waiting_thread_takes_over_io_after_io_thread_returns(node, threads, disabled_timeouts):
    with MetadataStore(node.endpoint, timeout_ms=60_000) as store:
        puts = [start_held_put(node, store, threads, f"/{number}") for number in range(3)]
        held_replies = node.run_on_thread(lambda: [node._held_replies.pop(0) for _ in puts])
        for put, reply in zip(puts, held_replies, strict=True):
            node._held_replies.append(reply)
            node.release()
            assert put.result(TIMEOUT_S).version == 1


def test_main_thread_never_uses_shared_channel(node):
    with MetadataStore(node.endpoint) as store:
        assert threading.current_thread() is threading.main_thread()
        store.put("/a", 1)
        assert not store._pool._shared_channel


def test_finalizer_in_io_thread_of_shared_channel_can_use_store(node, threads, monkeypatch):
    flush, versions = Multiplexer.flush, []

    def flush_with_put(multiplexer, link):
        versions.append(store.put("/finalizer", 1).version)
        flush(multiplexer, link)

    monkeypatch.setattr(Multiplexer, "flush", flush_with_put)
    with MetadataStore(node.endpoint) as store:
        assert threads.submit(store.put, "/a", 1).result(TIMEOUT_S).version == 1
    assert versions[0] == 1


def test_exception_in_io_thread_makes_other_requests_uncertain(node, threads, disabled_timeouts, monkeypatch):
    def raise_system_exit(*_):
        raise SystemExit

    with MetadataStore(node.endpoint, timeout_ms=60_000) as store:
        io_thread_put, follower = (start_held_put(node, store, threads, key) for key in ("/a", "/b"))
        with monkeypatch.context() as patch:
            patch.setattr(Multiplexer, "_deliver_replies", raise_system_exit)
            node.release()
            assert type(io_thread_put.exception(TIMEOUT_S)) is SystemExit
        assert type(follower.exception(TIMEOUT_S)) is errors.Uncertain
        assert threads.submit(store.put, "/a", 2).result(TIMEOUT_S).version == 2
    assert node.requests[-1][wire.LOW_WATER] == 3


@pytest.mark.usefixtures("disabled_hedging")
def test_requests_of_all_threads_fail_over_with_their_serials(node, other_node, threads, disabled_timeouts):
    with MetadataStore([node.endpoint, other_node.endpoint], timeout_ms=60_000) as store:
        puts = [start_held_put(node, store, threads, f"/{number}") for number in range(3)]
        node.close_port()
        assert [put.result(TIMEOUT_S).version for put in puts] == [1, 1, 1]
    assert sorted(put[wire.SERIAL] for put in other_node.requests_for("put")) == [1, 2, 3]
    node.open_port()


def test_closed_store_closes_shared_channel_after_last_request_completes(node, threads, disabled_timeouts):
    store = MetadataStore(node.endpoint, timeout_ms=60_000)
    puts = [start_held_put(node, store, threads, key) for key in ("/a", "/b")]
    shared = store._pool._shared_channel
    pipe = os.fstat(shared._wake_read_end)
    store.close()
    assert os.fstat(shared._wake_read_end).st_ino == pipe.st_ino
    node.release()
    assert [put.result(TIMEOUT_S).version for put in puts] == [1, 1]
    assert store._pool.context.closed
    assert not shared._close_pipe.alive
