"""Clients that keep working during a rolling upgrade. `upgrade.py` starts them.

    python upgrade_clients.py PREFIX ENDPOINTS

They use only features of release 0.1.0 and no other test module, so this script also runs with the client of every
release.

- Several writers put 1, 2, 3… under their own keys, read each value back, and allocate an ID.
- One client holds a lock, and makes each change conditional on still holding it.
- One client keeps a lease alive, and checks that its key still exists.
- A watch follows all changes, and must miss none.

The clients stop when standard input is closed, and the script then prints their results as JSON. A client stops at its
first failure.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from danube_raft import AsyncMetadataStore, DanubeRaftError, Key, when

WRITERS = 4
KEYS = WRITERS + 2
"""Every client except the watcher writes one key."""
PAUSE_S = float(os.environ.get("UPGRADE_PAUSE_S", "0.05"))
"""The mean pause between two iterations of a client. It varies, so that the clients do not all pause at once."""
TIME_SCALE = int(os.environ.get("UPGRADE_TIME_SCALE", "1"))
"""Multiplies the timeout and the TTL, for a test that shares the machine with other work."""
TIMEOUT_MS = 5_000 * TIME_SCALE
"""The clients' default timeout, unless it is scaled."""
TTL_MS = 10_000 * TIME_SCALE
"""The TTL of the lease and the lock, which are renewed every few seconds."""
FINAL_LEASE_TTL_MS = 3_600_000
CATCH_UP_LIMIT_S = 30.0
"""How long the watch may take to get the last changes."""

T = TypeVar("T")


class UpgradeClients:
    """The clients and their results."""

    def __init__(self, prefix: str, endpoints: list[str]) -> None:
        self.latencies_ms: list[float] = []
        """How long each operation took."""
        self.put_counts: Counter[str] = Counter()
        """By key: its last value, which is also the number of its puts."""
        self.event_counts: Counter[str] = Counter()
        """By key: the number of puts that the watch has received."""
        self.ids: list[int] = []
        self.failures: list[str] = []
        self._prefix = prefix
        self._endpoints = endpoints
        self._first_revision = 0
        """The revision at which the watch starts."""
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Run the clients until standard input closes."""
        async with AsyncMetadataStore(self._endpoints, timeout_ms=TIMEOUT_MS) as store:
            self._first_revision = await store.revision(consistency="linearizable") + 1
        clients = [self._watch, self._hold_lock, self._keep_lease, *[self._write] * WRITERS]
        async with asyncio.TaskGroup() as group:
            for number, client in enumerate(clients):
                group.create_task(self._run_client(number, client))
            await asyncio.to_thread(sys.stdin.read)
            self._stop.set()

    async def _run_client(self, number: int, client: Callable[[AsyncMetadataStore, str], Awaitable[None]]) -> None:
        """Run one client, and record its failure. The clients prefer different nodes."""
        first_endpoint = number % len(self._endpoints)
        endpoints = self._endpoints[first_endpoint:] + self._endpoints[:first_endpoint]
        try:
            async with AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store:
                await client(store, f"{self._prefix}{number}")
        except (AssertionError, DanubeRaftError) as error:
            self.failures.append(f"{client.__name__.strip('_')} {number}: {error!r}")

    async def _timed(self, operation: Awaitable[T]) -> T:
        started_at = time.monotonic()
        result = await operation
        self.latencies_ms.append(round((time.monotonic() - started_at) * 1e3, 1))
        return result

    async def _should_continue(self) -> bool:
        """Pause, and return whether to run another iteration."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._stop.wait(), PAUSE_S * random.uniform(0.5, 1.5))
        return not self._stop.is_set()

    async def _write(self, store: AsyncMetadataStore, key: str) -> None:
        while await self._should_continue():
            number = self.put_counts[key] + 1
            result = await self._timed(store.put(key, number))
            self.put_counts[key] = number
            record = await self._timed(store.get(key, consistency="linearizable"))
            assert record is not None, f"{key} is missing"
            assert result.version == record.value == number, f"put {number}, found {record}"
            self.ids.append(await self._timed(store.allocate_monotonic_id("upgrade-clients")))

    async def _hold_lock(self, store: AsyncMetadataStore, key: str) -> None:
        async with store.lock(f"/locks{key}", ttl_ms=TTL_MS) as lock:
            while await self._should_continue():
                put = Key(key).put(self.put_counts[key] + 1)
                assert await self._timed(store.txn(when(lock.fence).then(put))), "the lock is lost"
                self.put_counts[key] += 1

    async def _keep_lease(self, store: AsyncMetadataStore, key: str) -> None:
        async with store.lease(ttl_ms=TTL_MS) as lease:
            await self._timed(store.put(key, 1, lease=lease))
            self.put_counts[key] = 1
            while await self._should_continue():
                assert await self._timed(store.get(key)), "the key of the lease is missing"
            # The key must remain for the final comparison, and older clients lack `keep_lease`.
            await self._timed(store.put(key, 2, lease=await store.lease_grant(FINAL_LEASE_TTL_MS)))
            self.put_counts[key] = 2

    async def _watch(self, store: AsyncMetadataStore, _: str) -> None:
        deadline = float("inf")
        async with store.watch(self._prefix, from_revision=self._first_revision) as watch:
            while not self._stop.is_set() or self.event_counts != self.put_counts:
                for event in await watch.changes(timeout_ms=100 * TIME_SCALE):
                    assert event.record.version == self.event_counts[event.key] + 1, (
                        f"a change before {event} is missing"
                    )
                    self.event_counts[event.key] += 1
                if self._stop.is_set():
                    deadline = min(deadline, time.monotonic() + CATCH_UP_LIMIT_S)
                assert time.monotonic() < deadline, f"written: {self.put_counts}, seen: {self.event_counts}"


async def main(prefix: str, endpoints: str) -> None:
    """Run the clients, and print their results."""
    clients = UpgradeClients(prefix, endpoints.split(","))
    await clients.run()
    fields = ("latencies_ms", "put_counts", "event_counts", "ids", "failures")
    print(json.dumps({name: getattr(clients, name) for name in fields}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
