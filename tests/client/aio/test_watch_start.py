"""An asyncio watch delivers every write that its client sends after `watch` has returned."""

import asyncio

import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.wire import client as wire
from tests.support.client.fake_node import DROP, TIMEOUT_S


async def next_key(watch):
    async with asyncio.timeout(TIMEOUT_S):
        return (await anext(watch)).key


@pytest.mark.parametrize(
    "write", [lambda store: store.put("/a", 1), lambda store: store.put_many([("/a", 1)])], ids=["put", "bulk"]
)
async def test_watch_delivers_write_before_first_iteration(danube_node, write):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        await store.put("/earlier", 1)
        watch = store.watch("/")
        await write(store)
        assert await next_key(watch) == "/a"


def test_watch_created_outside_the_loop_delivers_later_write(danube_node):
    store = AsyncMetadataStore(danube_node.endpoint)
    watch = store.watch("/")

    async def write_and_read():
        async with store:
            await store.put("/a", 1)
            return await next_key(watch)

    assert asyncio.run(write_and_read()) == "/a"


async def test_writes_behind_a_watch_keep_their_order(node):
    async with AsyncMetadataStore(node.endpoint) as store:
        store.watch("/")
        puts = []
        for number in range(200):
            puts.append(asyncio.create_task(store.put(f"/{number}", 1)))
            await asyncio.sleep(0)  # noqa: TID251 -- one write per event-loop iteration
        await asyncio.gather(*puts)
    assert node.requests[0][wire.OP] == "range"
    assert list(node.records) == [f"/{number}" for number in range(200)]


async def test_failed_start_is_raised_by_the_watch_and_not_by_the_write(node):
    node.script.append(errors.PermissionDenied("no"))
    async with AsyncMetadataStore(node.endpoint) as store:
        watch = store.watch("/")
        await store.put("/a", 1)
        with pytest.raises(errors.PermissionDenied):
            await anext(watch)


@pytest.mark.usefixtures("long_attempt_timeout")
async def test_closing_a_starting_watch_releases_writes_and_readers(node):
    node.script.append(DROP)
    async with AsyncMetadataStore(node.endpoint, timeout_ms=60_000) as store, asyncio.timeout(TIMEOUT_S):
        watch = store.watch("/")
        reader = asyncio.create_task(watch.changes())
        put = asyncio.create_task(store.put("/a", 1))
        await asyncio.to_thread(node.until, lambda: node.requests)
        await watch.aclose()
        assert await reader == []
        assert await put
