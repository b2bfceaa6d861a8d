"""An asynchronous store belongs to one event loop. Using it from another loop fails immediately."""

import asyncio
import threading

import pytest
from blocking_store import LoopThread

from danube_raft import AsyncMetadataStore, errors

LIMIT_S = 10


def refusal(work):
    """What the store says to an event loop of this thread."""
    with pytest.raises(errors.Rejected) as caught:
        asyncio.run(asyncio.wait_for(work, LIMIT_S))
    return str(caught.value)


def test_two_event_loops_that_use_a_store_first_at_the_same_time(node, other, threads):
    """One of them waited for ever."""
    both = threading.Barrier(2)

    async def use(store):
        both.wait(LIMIT_S)
        await asyncio.wait_for(store.put("/a", 1), LIMIT_S)
        both.wait(LIMIT_S)
        await store.aclose()

    def run(store):
        try:
            asyncio.run(use(store))
        except errors.Rejected as error:
            both.wait(LIMIT_S)
            return str(error)
        return "used"

    for _ in range(20):
        store = AsyncMetadataStore(f"{node.endpoint},{other.endpoint}")
        refused, used = sorted(threads.map(run, [store] * 2, timeout=LIMIT_S))
        assert "event loop" in refused
        assert used == "used"


def test_nothing_of_a_store_works_in_another_event_loop(danube_node):
    thread = LoopThread()
    store = AsyncMetadataStore(danube_node.endpoint)
    mirror, lease, lock, connection = store.mirror("/"), store.lease(), store.lock("/l"), store.connection()

    async def begin():
        for kept in (mirror, lease, lock, connection):
            await kept.open()
        return await store.watch("/"), store.leadership()

    watch, leadership = thread.run(begin())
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
            assert "belongs to the event loop" in refusal(step()), number
    finally:
        for each in (watch, leadership, mirror, connection, lease, lock, store):
            thread.run(each.aclose())
        thread.stop()


def test_closing_waits_for_no_loop_that_has_stopped(node):
    """The tasks of that loop never end, so closing a mirror or handle elsewhere waited for ever."""

    async def begin():
        return await store.mirror("/").open(), store.leadership()

    async def end():
        for each in (mirror, leadership, store):
            await each.aclose()

    store = AsyncMetadataStore(node.endpoint)
    with asyncio.Runner() as runner:
        mirror, leadership = runner.run(begin())
        for each in (mirror, leadership):
            assert "belongs to the event loop" in refusal(each.aclose())
        runner.run(end())
