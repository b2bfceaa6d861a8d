"""An asynchronous store belongs to one event loop. Using it from another loop fails immediately."""

import asyncio
import threading

import pytest

from danube_raft import AsyncMetadataStore, errors
from tests.support.client.blocking_store import LoopThread

LIMIT_S = 10


def rejection_message(awaitable):
    """Run an awaitable in a new event loop, and return the message of its rejection."""
    with pytest.raises(errors.Rejected) as caught:
        asyncio.run(asyncio.wait_for(awaitable, LIMIT_S))
    return str(caught.value)


def test_concurrent_first_use_binds_store_to_one_loop(node, other_node, threads):
    """Exactly one loop gets the store. The other loop is rejected instead of hanging."""
    barrier = threading.Barrier(2)

    async def use(store):
        barrier.wait(LIMIT_S)
        await asyncio.wait_for(store.put("/a", 1), LIMIT_S)
        barrier.wait(LIMIT_S)
        await store.aclose()

    def run(store):
        try:
            asyncio.run(use(store))
        except errors.Rejected as error:
            barrier.wait(LIMIT_S)
            return str(error)
        return "used"

    for _ in range(20):
        store = AsyncMetadataStore(f"{node.endpoint},{other_node.endpoint}")
        rejection, success = sorted(threads.map(run, [store] * 2, timeout=LIMIT_S))
        assert "event loop" in rejection
        assert success == "used"


def test_store_objects_reject_other_event_loop(danube_node):
    thread = LoopThread()
    store = AsyncMetadataStore(danube_node.endpoint)
    mirror, lease, lock, connection = store.mirror("/"), store.lease(), store.lock("/l"), store.connection()

    async def open_resources():
        for resource in (mirror, lease, lock, connection):
            await resource.open()
        return await store.watch("/"), store.leadership()

    watch, leadership = thread.run(open_resources())
    steps = [
        lambda: store.put("/a", 1),
        lambda: store.lease().open(),
        lambda: store.mirror("/").open(),
        watch.__anext__,
        lambda: watch.changes(100),
        watch.aclose,
        lambda: mirror.wait(1_000),
        mirror.aclose,
        lease.aclose,
        lock.aclose,
        connection.aclose,
        lambda: leadership.wait(1_000),
        leadership.aclose,
        store.aclose,
    ]
    try:
        for number, step in enumerate(steps):
            assert "belongs to the event loop" in rejection_message(step()), number
    finally:
        for resource in (watch, leadership, mirror, connection, lease, lock, store):
            thread.run(resource.aclose())
        thread.stop()


def test_close_from_other_loop_fails_without_waiting(node):
    """The tasks of a stopped loop never finish, so `aclose` must not wait for them."""

    async def open_resources():
        return await store.mirror("/").open(), store.leadership()

    async def close_resources():
        for resource in (mirror, leadership, store):
            await resource.aclose()

    store = AsyncMetadataStore(node.endpoint)
    with asyncio.Runner() as runner:
        mirror, leadership = runner.run(open_resources())
        for resource in (mirror, leadership):
            assert "belongs to the event loop" in rejection_message(resource.aclose())
        runner.run(close_resources())
