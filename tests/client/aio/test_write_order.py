"""Writes of concurrent tasks leave the client in starting order, whatever they wait for on the way."""

import asyncio
import random

import pytest

from danube_raft import AsyncMetadataStore
from danube_raft.client.aio import pool
from danube_raft.client.core import endpoints
from danube_raft.client.core.link import yield_control
from danube_raft.wire import client as wire
from danube_raft.wire import limits
from tests.support.suite.seeds import series


@pytest.mark.usefixtures("long_attempt_timeout")
@pytest.mark.parametrize("seed", series(6, long=200))
async def test_tasks_write_in_starting_order(node, monkeypatch, seed):
    """The writes wait for permits, serials, discoveries and refreshes of the revision, and some are cancelled."""
    rng = random.Random(seed)
    monkeypatch.setattr(pool, "MAX_WRITE_PERMITS", rng.choice((4, 16, 1_024)))
    monkeypatch.setattr(limits, "SESSION_SERIAL_WINDOW", rng.choice((8, 4_096)))
    monkeypatch.setattr(endpoints, "MEMBER_DISCOVERY_INTERVAL_MS", rng.choice((2, 10_000)))
    monkeypatch.setattr(endpoints, "MAX_REVISION_AGE_MS", rng.choice((0, 60_000)))
    async with AsyncMetadataStore([node.endpoint] * rng.choice((1, 2)), timeout_ms=60_000, raw=True) as store:
        tasks = []
        for number in range(200):
            tasks.append(asyncio.create_task(store.put(str(number), bytes(rng.choice((1, 1, 1, 20_000))))))
            for _ in range(rng.choice((0, 1, 1, 5))):
                await yield_control()
            if rng.random() < 0.05:
                rng.choice(tasks[-5:]).cancel()
        await asyncio.wait(tasks)
    assert all(task.cancelled() or task.result().version == 1 for task in tasks)
    numbers = [int(request[wire.ARGS]) for request in node.requests_for("put")]
    assert numbers == sorted(numbers)
