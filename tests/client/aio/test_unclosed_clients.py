"""An asyncio client that the application drops without `aclose` is released, with a ResourceWarning."""

import asyncio
import gc
import random
import socket
import warnings
from contextlib import suppress

import psutil
import pytest

from danube_raft import AsyncMetadataStore, errors
from danube_raft.client.aio.channel import sleep_ms

LIMIT_S = 30


@pytest.fixture
def resource_warnings():
    """Return a function that lists the warnings so far."""
    gc.collect()
    with warnings.catch_warnings(record=True) as records:
        warnings.simplefilter("always")
        yield lambda: [str(record.message) for record in records if "AsyncMetadataStore" in str(record.message)]


async def collect_until(condition):
    async with asyncio.timeout(LIMIT_S):
        while not condition():
            await asyncio.to_thread(gc.collect)


async def use_randomly(store, rng):
    """Use the client in one of several ways, and return an object that depends on it, if any."""
    match rng.randrange(6):
        case 0:
            await store.put("/a", 1)
        case 1:
            await store.put_many({f"/a/{number}": number for number in range(20)})
        case 2:
            return await store.watch("/a")
        case 3:
            return store.leadership()
        case 4:
            task = asyncio.create_task(store.get("/a"))
            await sleep_ms(0)
            task.cancel()
            await asyncio.wait([task])
        case 5:
            async with store.lease(), store.mirror("/a"):
                pass
    return None


@pytest.mark.parametrize("seed", range(3))
async def test_unclosed_clients_are_garbage_collected_after_random_use(danube_node, resource_warnings, seed):
    rng = random.Random(seed)
    references, contexts, unclosed_count = [], [], 0
    for _ in range(15):
        store = AsyncMetadataStore(danube_node.endpoint)
        contexts.append(store._pool.channel.context)
        references += [store, *[await use_randomly(store, rng) for _ in range(rng.randrange(4))]]
        if rng.random() < 0.3:
            await store.aclose()
        else:
            unclosed_count += 1
        if rng.random() < 0.3:
            store.cycle = store
    del store
    assert not resource_warnings()
    rng.shuffle(references)
    while references:
        references.pop()
        await sleep_ms(0)
    await collect_until(lambda: all(context.closed for context in contexts))
    assert len(resource_warnings()) == unclosed_count


async def test_unreferenced_clients_leak_no_file_descriptors(node, resource_warnings):
    process = psutil.Process()
    descriptors = process.num_fds()
    for _ in range(30):
        await AsyncMetadataStore(node.endpoint).put("/a", 1)
    await collect_until(lambda: process.num_fds() <= descriptors)
    assert len(resource_warnings()) == 30


async def test_unreferenced_client_is_freed_without_cyclic_gc(node, resource_warnings):
    store = AsyncMetadataStore(node.endpoint)
    await store.put("/a", 1)
    gc.disable()
    try:
        del store
        assert len(resource_warnings()) == 1
    finally:
        gc.enable()


async def test_client_is_freed_without_cyclic_gc_after_an_error(danube_node, resource_warnings):
    gc.disable()
    try:
        with suppress(errors.LeaseNotFound):
            await AsyncMetadataStore(danube_node.endpoint).lease_revoke(12_345)
        assert len(resource_warnings()) == 1
    finally:
        gc.enable()


async def test_watch_and_leadership_handle_outlive_unreferenced_client(danube_node, resource_warnings):
    watch = await AsyncMetadataStore(danube_node.endpoint).watch("/a")
    leadership = AsyncMetadataStore(danube_node.endpoint).leadership()
    gc.collect()
    async with AsyncMetadataStore(danube_node.endpoint) as writer, asyncio.timeout(LIMIT_S):
        await writer.put("/a", 1)
        assert (await anext(watch)).value == 1
        while leadership.state.current_leader is None:
            await leadership.wait(100)
    assert not resource_warnings()
    await watch.aclose()
    await leadership.aclose()
    del watch, leadership
    await collect_until(lambda: len(resource_warnings()) == 2)


async def test_unreferenced_client_without_connection_is_freed(resource_warnings):
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        store = AsyncMetadataStore(f"127.0.0.1:{closed_port.getsockname()[1]}", timeout_ms=100)
        with pytest.raises(errors.NoConnection):
            await store.get("/a")
    context = store._pool.channel.context
    del store
    await collect_until(lambda: context.closed)
    assert len(resource_warnings()) == 1


def test_client_unreferenced_after_event_loop_closed_is_freed(danube_node, resource_warnings):
    store = AsyncMetadataStore(danube_node.endpoint)
    asyncio.run(store.put("/a", 1))
    context = store._pool.channel.context
    del store
    gc.collect()
    assert context.closed
    assert len(resource_warnings()) == 1
