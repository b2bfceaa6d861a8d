"""A test of `examples/broker.py`, which `last_release.py` adds to the released tests."""

import asyncio

from danube_raft import AsyncMetadataStore
from examples import broker


async def test_broker_takes_over_topic_and_saves_its_cursor(danube_node):
    async with AsyncMetadataStore(danube_node.endpoint) as store:
        await store.put("/topics/dead/orders", "assigned")
        async with store.watch("/cursors/") as cursors, asyncio.TaskGroup() as tasks:
            broker_task = tasks.create_task(broker.main("live", danube_node.endpoint))
            assert (await anext(cursors)).key == "/cursors/orders"
            broker_task.cancel()
        assert await store.get("/topics/dead/orders") is None
        assert (await store.get("/topics/live/orders")).value == "moved"
