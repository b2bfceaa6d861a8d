"""A mirror whose listings are overtaken by compactions lists again without a pause."""

import asyncio

from danube_raft import AsyncMetadataStore
from danube_raft.client.aio.mirror import AsyncMirror

OVERTAKEN_COUNT = 5


async def test_compactions_cause_no_backoff(danube_node, monkeypatch):
    open_watch = AsyncMirror._open_watch
    failure_counts = []
    has_caught_up = asyncio.Event()

    async def open_overtaken_watch(mirror):
        watch = await open_watch(mirror)
        failure_counts.append(mirror._failed_watch_count)
        if len(failure_counts) > OVERTAKEN_COUNT:
            has_caught_up.set()
            return watch
        for value in range(3):
            result = await store.put("/overtaken/key", value)
        await store.compact(result.revision)
        return watch

    monkeypatch.setattr(AsyncMirror, "_open_watch", open_overtaken_watch)
    async with AsyncMetadataStore(danube_node.endpoint) as store, store.mirror("/overtaken/"):
        await asyncio.wait_for(has_caught_up.wait(), 30)
    assert max(failure_counts) == 1
