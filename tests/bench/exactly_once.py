"""64 clients increment counters while the leader is killed repeatedly. Each increment must be applied exactly once, and
no client may see an error.
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

from real_cluster import RealCluster, waited

from danube_raft import AsyncMetadataStore, DanubeRaftError, Key, when
from tests.bench.promises import BrokenPromise
from tests.bench.scenarios import Measure
from tests.bench.systems import Scale

CLIENTS = 64
INCREMENTS = 100_000
KILLS = 20
KILL_EVERY_S = 10.0
KEYS = 16
"""Fewer than clients, so that transactions often fail and are repeated."""
TIMEOUT_MS = 30_000


class Counting:
    """The clients, which spread their increments evenly over the time."""

    def __init__(self, endpoints: list[str], increments: int, lasts_s: float) -> None:
        self.ids: list[int] = []
        """What `allocate_monotonic_id` returned."""
        self.stored = 0
        """Transactions that stored a new count."""
        self.refused = 0
        """Transactions that another client was faster than."""
        self.latencies: list[float] = []
        self.errors: list[str] = []
        self._endpoints = endpoints
        self._each = max(2, increments // CLIENTS)
        self._pause_s = lasts_s / self._each

    def run(self) -> None:
        """Do all increments."""
        asyncio.run(self._run())

    async def _run(self) -> None:
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as clients:
            for number in range(CLIENTS):
                first = number % len(self._endpoints)
                endpoints = self._endpoints[first:] + self._endpoints[:first]
                store = AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS)
                clients.create_task(self._count(await stack.enter_async_context(store)))

    async def _count(self, store: AsyncMetadataStore) -> None:
        loop = asyncio.get_running_loop()
        begin = loop.time() + random.random() * self._pause_s
        for turn in range(self._each):
            due = loop.create_future()
            loop.call_at(begin + turn * self._pause_s, due.set_result, None)
            await due
            sent = time.monotonic()
            try:
                if turn % 2:
                    self.ids.append(await store.allocate_monotonic_id("counted"))
                else:
                    await self._add_one(store, f"/counted/{random.randrange(KEYS)}")
            except DanubeRaftError as error:
                self.errors.append(repr(error))
            self.latencies.append(time.monotonic() - sent)

    async def _add_one(self, store: AsyncMetadataStore, key: str) -> None:
        while True:
            record = await store.get(key)
            if record is None:
                change = when(Key(key).is_absent()).then(Key(key).put(1))
            else:
                change = when(Key(key).has(version=record.version)).then(Key(key).put(record.value + 1))
            if await store.txn(change):
                self.stored += 1
                return
            self.refused += 1


def exactly_once(directory: Path, scale: Scale) -> Iterator[Measure]:
    """64 clients make 100,000 increments with IDs and transactions, while the leader is killed every 10 s, 20 times"""
    kills = scale.of(KILLS)
    with RealCluster(directory, log_level="warning") as cluster:
        counting = Counting(cluster.endpoints, scale.of(INCREMENTS), kills * KILL_EVERY_S)
        load = threading.Thread(target=counting.run, daemon=True)
        began = time.monotonic()
        load.start()
        for number in range(kills):
            waited(max(0.0, began + (number + 0.5) * KILL_EVERY_S - time.monotonic()))
            assert load.is_alive(), "all increments were done before the last kill"
            leader = cluster.await_leader()
            leader.kill_all()
            cluster.restart(leader)
        load.join()
        took_s = time.monotonic() - began
        with cluster.store(consistency="linearizable") as store:
            stored = sum(record.value for record in store.get_prefix("/counted/"))
    if counting.errors:
        raise BrokenPromise(f"{len(counting.errors)} increments failed, such as: {counting.errors[0]}")
    if sorted(counting.ids) != list(range(1, len(counting.ids) + 1)):
        raise BrokenPromise(f"{len(counting.ids)} allocated IDs are not exactly 1 to {len(counting.ids)}")
    if stored != counting.stored:
        raise BrokenPromise(f"the keys count {stored} increments, but {counting.stored} transactions succeeded")
    latencies = sorted(counting.latencies)
    yield Measure("the leader was killed", kills, "times")
    yield Measure("allocated without gaps or duplicates", len(counting.ids), "IDs")
    yield Measure("applied exactly once by transactions", stored, "increments")
    yield Measure("a transaction was retried after a conflict", counting.refused, "times")
    yield Measure("total rate", len(latencies) / took_s, "/s")
    for share in (0.5, 0.99, 1):
        yield Measure(f"{share:.0%} took at most", latencies[int(share * (len(latencies) - 1))] * 1e3, "ms")
