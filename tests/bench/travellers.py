"""Clients that keep working during a rolling upgrade. `upgrade.py` starts them.

    python travellers.py PREFIX ENDPOINTS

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
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from danube_raft import AsyncMetadataStore, DanubeRaftError, Key, when

WRITERS = 4
KEYS = WRITERS + 2
"""One for each client but the watch."""
PAUSE_S = 0.05
"""Between two turns of a client."""
TTL_MS = 10_000
"""Of the lease and the lock, which are renewed every few seconds."""
LAST_S = 30.0
"""How long the watch may take to get the last changes."""

T = TypeVar("T")


class Travellers:
    """The clients, and what they have done."""

    def __init__(self, prefix: str, endpoints: list[str]) -> None:
        self.waits_ms: list[float] = []
        """How long each operation took."""
        self.written: Counter[str] = Counter()
        """By key: its last value, which is also the number of its puts."""
        self.seen: Counter[str] = Counter()
        """The same, as the watch has got it."""
        self.ids: list[int] = []
        self.failures: list[str] = []
        self._prefix = prefix
        self._endpoints = endpoints
        self._first = 0
        """The revision with which the watch begins."""
        self._ended = asyncio.Event()

    async def run(self) -> None:
        """Work until standard input ends."""
        async with AsyncMetadataStore(self._endpoints) as store:
            self._first = await store.revision(consistency="linearizable") + 1
        clients = [self._watch, self._hold_lock, self._keep_lease, *[self._write] * WRITERS]
        async with asyncio.TaskGroup() as group:
            for number, client in enumerate(clients):
                group.create_task(self._work(number, client))
            await asyncio.to_thread(sys.stdin.read)
            self._ended.set()

    async def _work(self, number: int, client: Callable[[AsyncMetadataStore, str], Awaitable[None]]) -> None:
        """Each client begins with another node."""
        first = number % len(self._endpoints)
        try:
            async with AsyncMetadataStore(self._endpoints[first:] + self._endpoints[:first]) as store:
                await client(store, f"{self._prefix}{number}")
        except (AssertionError, DanubeRaftError) as error:
            self.failures.append(f"{client.__name__.strip('_')} {number}: {error!r}")

    async def _timed(self, operation: Awaitable[T]) -> T:
        began = time.monotonic()
        result = await operation
        self.waits_ms.append(round((time.monotonic() - began) * 1e3, 1))
        return result

    async def _goes_on(self) -> bool:
        """Pause. Returns whether there is another turn."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._ended.wait(), PAUSE_S)
        return not self._ended.is_set()

    async def _write(self, store: AsyncMetadataStore, key: str) -> None:
        while await self._goes_on():
            number = self.written[key] + 1
            written = await self._timed(store.put(key, number))
            self.written[key] = number
            record = await self._timed(store.get(key, consistency="linearizable"))
            assert record is not None, f"{key} is gone"
            assert written.version == record.value == number, f"put {number}, found {record}"
            self.ids.append(await self._timed(store.allocate_monotonic_id("travellers")))

    async def _hold_lock(self, store: AsyncMetadataStore, key: str) -> None:
        async with store.lock(f"/locks{key}", ttl_ms=TTL_MS) as lock:
            while await self._goes_on():
                put = Key(key).put(self.written[key] + 1)
                assert await self._timed(store.txn(when(lock.fence).then(put))), "the lock is lost"
                self.written[key] += 1

    async def _keep_lease(self, store: AsyncMetadataStore, key: str) -> None:
        async with store.lease(ttl_ms=TTL_MS) as lease:
            await self._timed(store.put(key, 1, lease=lease))
            self.written[key] = 1
            while await self._goes_on():
                assert await self._timed(store.get(key)), "the key of the lease is gone"
            # Without the lease, it stays and can be compared.
            await self._timed(store.put(key, 2))
            self.written[key] = 2

    async def _watch(self, store: AsyncMetadataStore, _: str) -> None:
        until = float("inf")
        async with store.watch(self._prefix, from_revision=self._first) as watch:
            while not self._ended.is_set() or self.seen != self.written:
                for event in await watch.changes(timeout_ms=100):
                    assert event.record.version == self.seen[event.key] + 1, f"a change before {event} is missing"
                    self.seen[event.key] += 1
                if self._ended.is_set():
                    until = min(until, time.monotonic() + LAST_S)
                assert time.monotonic() < until, f"written: {self.written}, seen: {self.seen}"


async def main(prefix: str, endpoints: str) -> None:
    """The program."""
    travellers = Travellers(prefix, endpoints.split(","))
    await travellers.run()
    told = ("waits_ms", "written", "seen", "ids", "failures")
    print(json.dumps({name: getattr(travellers, name) for name in told}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
