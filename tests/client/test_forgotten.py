"""Objects that the application no longer references are closed automatically, unless they still work on its behalf."""

import asyncio
import gc
import threading
from functools import partial
from pathlib import Path

import pytest
from fake_node import put_event
from real_node import until

from danube_raft import AsyncMetadataStore, MetadataStore, State
from danube_raft.wire import client as wire

TIMES = 20


def open_files():
    """How many descriptors this process has."""
    return len(list(Path("/proc/self/fd").iterdir()))


def serve(node, monkeypatch):
    """Every watch gets an event as soon as it begins."""
    event = put_event("/a", b"1", 2)
    answer = node._watch

    def begin(op, connection, request_id, args):
        result = answer(op, connection, request_id, args)
        return (wire.FRAME_EVENTS, (event,), 2, False) if op == "watch" else result

    monkeypatch.setattr(node, "_watch", begin)


def test_a_loop_over_a_watch_may_be_left_without_closing_it(node, monkeypatch):
    serve(node, monkeypatch)

    def first(store):
        for event in store.watch("/a", from_revision=2):
            return event.value
        return None

    with MetadataStore(node.endpoint) as store:
        assert first(store) == 1
        before = open_files()
        assert [first(store) for _ in range(TIMES)] == [1] * TIMES
        until(lambda: open_files() <= before, "that its sockets are closed")
        node.until(lambda: not node.streams, "that no watch is left at the node")


async def test_so_may_a_loop_of_a_task(node, monkeypatch):
    serve(node, monkeypatch)

    async def first(store):
        async for event in store.watch("/a", from_revision=2):
            return event.value
        return None

    async with AsyncMetadataStore(node.endpoint) as store:
        assert await first(store) == 1
        before = open_files()
        assert [await first(store) for _ in range(TIMES)] == [1] * TIMES
        until(lambda: open_files() <= before, "that its sockets are closed")


async def test_so_may_a_loop_over_the_leaders(node):
    async def leader(store):
        async for state in store.leadership().changes():
            if state.current_leader is not None:
                return state.current_leader
        return None

    async with AsyncMetadataStore(node.endpoint) as store:
        before = asyncio.all_tasks()
        assert await leader(store) == node.leader
        while left := asyncio.all_tasks() - before:
            await asyncio.wait(left)


def test_mirrors_and_handles_that_nobody_holds_end(node):
    with MetadataStore(node.endpoint) as store:
        held = store.mirror("/").open()
        before, threads = open_files(), threading.active_count()
        for _ in range(TIMES):
            store.mirror("/").open()
            store.connection().open()
            store.leadership()
        gc.collect()
        until(lambda: threading.active_count() == threads, "the end of the threads")
        until(lambda: open_files() <= before, "that all sockets are closed")
        assert held.state is State.CONNECTED


def renewed(store, lease, lefts):
    """Whether the lease has more time than when this was last called."""
    lefts.append(store.lease_time_to_live(lease).left_ms)
    return lefts[-1] > lefts[-2]


@pytest.fixture
def short_collections():
    """Exclude the objects of earlier tests from garbage collection.

    A collection stops all threads. On a busy machine, scanning the whole heap of pytest can outlast a lease.
    """
    gc.freeze()
    yield
    gc.unfreeze()


def test_what_was_opened_for_its_effect_stays_without_a_holder(danube_node, short_collections):
    seen = []
    states = []
    with MetadataStore(danube_node.endpoint) as store:
        store.lock("/locks/only-one", ttl_ms=6_000).open()
        lease = store.lease(ttl_ms=6_000).open().id
        store.put("/register/b1", "up", lease=lease)
        store.mirror("/a", on_change=seen.extend).open()
        connection = store.connection().open()
        connection.add_listener(states.append)
        del connection
        gc.collect()
        (place,) = store.keys("/locks/")
        for one in (lease, int(place.rpartition("/")[2])):
            until(partial(renewed, store, one, [6_000]), "a renewal")
        store.put("/a", 1)
        until(lambda: seen, "the change")
        assert states == []


def background_threads():
    return {thread for thread in threading.enumerate() if thread.name == "danube-raft-background"}


def wait_for_exit(threads):
    until(lambda: gc.collect() >= 0 and not threads & background_threads(), "the exit of the background thread")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_dropped_client_stops_its_background_thread(danube_node, short_collections):
    descriptors, others = open_files(), background_threads()
    store = MetadataStore(danube_node.endpoint)
    with store.lock("/locks/a"), store.mirror("/a", on_change=len):
        store.put("/a", 1)
    store.mirror("/a").open()
    threads = background_threads() - others
    assert threads
    del store
    wait_for_exit(threads)
    until(lambda: gc.collect() >= 0 and open_files() <= descriptors, "that all sockets are closed")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_open_lock_and_mirror_outlive_their_dropped_client(danube_node, danube_store, short_collections):
    seen, others = [], background_threads()

    def open_and_drop(create):
        opened = create(MetadataStore(danube_node.endpoint)).open()
        return opened._background

    backgrounds = [
        open_and_drop(lambda store: store.lock("/locks/a", ttl_ms=6_000)),
        open_and_drop(lambda store: store.mirror("/a", on_change=seen.extend)),
    ]
    try:
        gc.collect()
        (key,) = danube_store.keys("/locks/")
        until(partial(renewed, danube_store, int(key.rpartition("/")[2]), [6_000]), "a renewal")
        danube_store.put("/a", 1)
        until(lambda: seen, "the change")
        assert len(background_threads() - others) == 2
    finally:
        for background in backgrounds:
            background.close()
