"""Objects that the application no longer references are closed automatically, unless they still work on its behalf."""

import asyncio
import gc
import threading
from functools import partial
from pathlib import Path

import pytest

from danube_raft import AsyncMetadataStore, MetadataStore, State
from danube_raft.wire import client as wire
from tests.support.client.fake_node import put_event
from tests.support.nodes.real_node import until

REPETITIONS = 20


def count_descriptors():
    """Return the number of open descriptors of this process."""
    return len(list(Path("/proc/self/fd").iterdir()))


def send_event_on_subscribe(node, monkeypatch):
    """Make the node send an event to every new watch."""
    event = put_event("/a", b"1", 2)
    original_watch = node._watch

    def watch_with_event(op, connection, request_id, args):
        result = original_watch(op, connection, request_id, args)
        return (wire.FRAME_EVENTS, (event,), 2, False) if op == "watch" else result

    monkeypatch.setattr(node, "_watch", watch_with_event)


def test_abandoned_watch_closes_its_sockets(node, monkeypatch):
    send_event_on_subscribe(node, monkeypatch)

    def read_first_value(store):
        for event in store.watch("/a", from_revision=2):
            return event.value
        return None

    with MetadataStore(node.endpoint) as store:
        assert read_first_value(store) == 1
        baseline = count_descriptors()
        assert [read_first_value(store) for _ in range(REPETITIONS)] == [1] * REPETITIONS
        until(lambda: count_descriptors() <= baseline, "that its sockets are closed")
        node.until(lambda: not node.streams, "that no watch is left at the node")


async def test_abandoned_async_watch_closes_its_sockets(node, monkeypatch):
    send_event_on_subscribe(node, monkeypatch)

    async def read_first_value(store):
        async for event in store.watch("/a", from_revision=2):
            return event.value
        return None

    async with AsyncMetadataStore(node.endpoint) as store:
        assert await read_first_value(store) == 1
        baseline = count_descriptors()
        assert [await read_first_value(store) for _ in range(REPETITIONS)] == [1] * REPETITIONS
        until(lambda: count_descriptors() <= baseline, "that its sockets are closed")


async def test_abandoned_leadership_iteration_stops_its_task(node):
    async def read_leader(store):
        async for state in store.leadership().changes():
            if state.current_leader is not None:
                return state.current_leader
        return None

    async with AsyncMetadataStore(node.endpoint) as store:
        baseline = asyncio.all_tasks()
        assert await read_leader(store) == node.leader
        while remaining_tasks := asyncio.all_tasks() - baseline:
            await asyncio.wait(remaining_tasks)


def test_unreferenced_mirrors_and_handles_are_closed(node):
    with MetadataStore(node.endpoint) as store:
        referenced_mirror = store.mirror("/").open()
        node.until(lambda: node.streams, "the mirror's watch, which may connect after `open` has returned")
        baseline, threads = count_descriptors(), set(threading.enumerate())
        for _ in range(REPETITIONS):
            store.mirror("/").open()
            store.connection().open()
            store.leadership()
        gc.collect()
        until(lambda: set(threading.enumerate()) <= threads, "the end of the threads")
        until(lambda: count_descriptors() <= baseline, "that all sockets are closed")
        assert referenced_mirror.state is State.CONNECTED


def was_renewed(store, lease, remaining_ms_samples):
    """Whether the lease has more time left than at the previous call."""
    remaining_ms_samples.append(store.lease_time_to_live(lease).left_ms)
    return remaining_ms_samples[-1] > remaining_ms_samples[-2]


def test_unreferenced_locks_leases_and_callbacks_stay_active(danube_node):
    events = []
    states = []
    with MetadataStore(danube_node.endpoint) as store:
        store.lock("/locks/only-one", ttl_ms=6_000).open()
        lease = store.lease(ttl_ms=6_000).open().id
        store.put("/register/b1", "up", lease=lease)
        store.mirror("/a", on_change=events.extend).open()
        connection = store.connection().open()
        connection.add_listener(states.append)
        del connection
        gc.collect()
        (lock_key,) = store.keys("/locks/")
        for lease_id in (lease, int(lock_key.rpartition("/")[2])):
            until(partial(was_renewed, store, lease_id, [6_000]), "a renewal")
        store.put("/a", 1)
        until(lambda: events, "the change")
        assert states == []


def background_threads():
    return {thread for thread in threading.enumerate() if thread.name == "danube-raft-background"}


def wait_for_exit(threads):
    until(lambda: gc.collect() >= 0 and not threads & background_threads(), "the exit of the background thread")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_unreferenced_client_stops_its_background_thread(danube_node):
    descriptors, existing_threads = count_descriptors(), background_threads()
    store = MetadataStore(danube_node.endpoint)
    with store.lock("/locks/a"), store.mirror("/a", on_change=len):
        store.put("/a", 1)
    store.mirror("/a").open()
    threads = background_threads() - existing_threads
    assert threads
    del store
    wait_for_exit(threads)
    until(lambda: gc.collect() >= 0 and count_descriptors() <= descriptors, "that all sockets are closed")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_open_lock_and_mirror_outlive_their_unreferenced_client(danube_node, danube_store):
    events, existing_threads = [], background_threads()

    def open_and_drop(create):
        resource = create(MetadataStore(danube_node.endpoint)).open()
        return resource._background_thread

    backgrounds = [
        open_and_drop(lambda store: store.lock("/locks/a", ttl_ms=6_000)),
        open_and_drop(lambda store: store.mirror("/a", on_change=events.extend)),
    ]
    try:
        gc.collect()
        (key,) = danube_store.keys("/locks/")
        until(partial(was_renewed, danube_store, int(key.rpartition("/")[2]), [6_000]), "a renewal")
        danube_store.put("/a", 1)
        until(lambda: events, "the change")
        assert len(background_threads() - existing_threads) == 2
    finally:
        for background in backgrounds:
            background.close()
