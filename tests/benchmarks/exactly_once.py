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

from danube_raft import AsyncMetadataStore, DanubeRaftError, Key, when
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import Measurement
from tests.benchmarks.systems import Scale
from tests.support.nodes.real_cluster import RealCluster, hold_for

CLIENTS = 64
INCREMENTS = 100_000
KILLS = 20
KILL_INTERVAL_S = 10.0
KEYS = 16
"""There are fewer keys than clients, so that transactions often conflict and are retried."""
TIMEOUT_MS = 30_000


class CounterClients:
    """The clients, which spread their increments evenly over the duration of the run."""

    def __init__(self, endpoints: list[str], increments: int, duration_s: float) -> None:
        self.ids: list[int] = []
        """The IDs that `allocate_monotonic_id` returned."""
        self.commit_count = 0
        """The number of transactions that stored a new count."""
        self.conflict_count = 0
        """The number of transactions whose condition failed because of another client's write."""
        self.latencies: list[float] = []
        self.errors: list[str] = []
        self._endpoints = endpoints
        self._increments_per_client = max(2, increments // CLIENTS)
        self._interval_s = duration_s / self._increments_per_client

    def run(self) -> None:
        """Do all increments."""
        asyncio.run(self._run())

    async def _run(self) -> None:
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as clients:
            for number in range(CLIENTS):
                first_endpoint = number % len(self._endpoints)
                endpoints = self._endpoints[first_endpoint:] + self._endpoints[:first_endpoint]
                store = AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS)
                clients.create_task(self._run_client(await stack.enter_async_context(store)))

    async def _run_client(self, store: AsyncMetadataStore) -> None:
        loop = asyncio.get_running_loop()
        first_at = loop.time() + random.random() * self._interval_s
        for iteration in range(self._increments_per_client):
            timer = loop.create_future()
            loop.call_at(first_at + iteration * self._interval_s, timer.set_result, None)
            await timer
            sent_at = time.monotonic()
            try:
                if iteration % 2:
                    self.ids.append(await store.allocate_monotonic_id("counted"))
                else:
                    await self._increment(store, f"/counted/{random.randrange(KEYS)}")
            except DanubeRaftError as error:
                self.errors.append(repr(error))
            self.latencies.append(time.monotonic() - sent_at)

    async def _increment(self, store: AsyncMetadataStore, key: str) -> None:
        while True:
            record = await store.get(key)
            if record is None:
                transaction = when(Key(key).is_absent()).then(Key(key).put(1))
            else:
                transaction = when(Key(key).has(version=record.version)).then(Key(key).put(record.value + 1))
            if await store.txn(transaction):
                self.commit_count += 1
                return
            self.conflict_count += 1


def exactly_once(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """64 clients make 100,000 increments with IDs and transactions, while the leader is killed every 10 s, 20 times"""
    kills = scale.apply(KILLS)
    with RealCluster(directory, log_level="warning") as cluster:
        clients = CounterClients(cluster.endpoints, scale.apply(INCREMENTS), kills * KILL_INTERVAL_S)
        load = threading.Thread(target=clients.run, daemon=True)
        started_at = time.monotonic()
        load.start()
        for number in range(kills):
            hold_for(max(0.0, started_at + (number + 0.5) * KILL_INTERVAL_S - time.monotonic()))
            assert load.is_alive(), "all increments were done before the last kill"
            leader = cluster.await_leader()
            leader.kill_all()
            cluster.restart(leader)
        load.join()
        duration_s = time.monotonic() - started_at
        with cluster.store(consistency="linearizable") as store:
            stored_total = sum(record.value for record in store.get_prefix("/counted/"))
    if clients.errors:
        raise GuaranteeViolation(f"{len(clients.errors)} increments failed, such as: {clients.errors[0]}")
    if sorted(clients.ids) != list(range(1, len(clients.ids) + 1)):
        raise GuaranteeViolation(f"{len(clients.ids)} allocated IDs are not exactly 1 to {len(clients.ids)}")
    if stored_total != clients.commit_count:
        raise GuaranteeViolation(
            f"the keys count {stored_total} increments, but {clients.commit_count} transactions succeeded"
        )
    latencies = sorted(clients.latencies)
    yield Measurement("the leader was killed", kills, "times")
    yield Measurement("allocated without gaps or duplicates", len(clients.ids), "IDs")
    yield Measurement("applied exactly once by transactions", stored_total, "increments")
    yield Measurement("a transaction was retried after a conflict", clients.conflict_count, "times")
    yield Measurement("total rate", len(latencies) / duration_s, "/s")
    for quantile in (0.5, 0.99, 1):
        yield Measurement(f"{quantile:.0%} took at most", latencies[int(quantile * (len(latencies) - 1))] * 1e3, "ms")
