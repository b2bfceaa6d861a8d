"""Deletes 3.4 million keys at once. No node may stop, and no other client may be blocked for long.

The scenario also covers a lease and a transaction that each delete 300,000 keys, and nodes that are killed during a
large delete and replay it on restart. `bystanders.py` has the other clients.

    python -m tests.bench.big_delete ENDPOINTS KEYS LEASE     writes KEYS keys, attached to LEASE unless it is 0
"""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from real_cluster import RealCluster, waited

from danube_raft import AsyncMetadataStore, Key, Prefix, when
from danube_raft.wire.limits import MAX_STEPS
from tests.bench.bystanders import LONG_S, TIMEOUT_MS, Watcher, Writers
from tests.bench.promises import BrokenPromise
from tests.bench.scenarios import MIB, Measure
from tests.bench.systems import Scale

KEYS = 3_400_000
SOME_KEYS = 300_000
"""Of the lease and of the transaction."""
PREFIX = "/many/"
VALUE = b"v" * 32
"""With its key and what a record takes, 366 bytes of the state: 3.4 million keys are 1.2 of the 2 GiB that a store takes."""
IN_FLIGHT = 16
"""Transactions of MAX_STEPS puts each, while the store is filled.

Nodes apply them together, and other writes wait for that.
"""
LEASE_MS = 5_000
LONGEST_MS = 1_000
"""How long other clients may wait for a write."""


async def write_keys(endpoints: str, keys: int, lease: int) -> None:
    """Fill the store as fast as it can take it, in no order: memory that is laid out in the order of the keys is kinder than life."""
    numbers = list(range(keys))
    random.shuffle(numbers)
    batches = (numbers[start : start + MAX_STEPS] for start in range(0, keys, MAX_STEPS))

    async def write(store: AsyncMetadataStore) -> None:
        for batch in batches:
            await store.txn(when().then(*(Key(f"{PREFIX}{number:08}").put(VALUE, lease=lease) for number in batch)))

    async with (
        AsyncMetadataStore(endpoints, raw=True, timeout_ms=TIMEOUT_MS) as store,
        asyncio.TaskGroup() as writers,
    ):
        for _ in range(IN_FLIGHT):
            writers.create_task(write(store))


class Trial:
    """The cluster, its other clients, and what a large operation does to them."""

    def __init__(self, cluster: RealCluster, directory: Path) -> None:
        self._cluster = cluster
        self._stack = ExitStack()
        self.store = self._stack.enter_context(cluster.store(timeout_ms=TIMEOUT_MS, consistency="linearizable"))
        self.writers = self._stack.enter_context(Writers(cluster.endpoints, directory / "writers.log"))
        self._watcher = self._stack.enter_context(Watcher(cluster.endpoints[-1], PREFIX, directory / "watcher.log"))
        self.starts = 1
        """How often the processes of each node were started on purpose."""

    def __enter__(self) -> Self:
        self.writers.await_past(time.monotonic())
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # ---------------------------------------------------------------- what is done

    def fill(self, keys: int, lease: int = 0) -> Iterator[Measure]:
        """Write the keys, and tell at what rate."""
        arguments = [",".join(self._cluster.endpoints), str(keys), str(lease)]
        began = time.monotonic()
        with subprocess.Popen([sys.executable, "-m", "tests.bench.big_delete", *arguments]) as program:
            while program.poll() is None:
                if lease:
                    self.store.lease_keep_alive(lease)
                waited(LEASE_MS / 10_000)
        ended = time.monotonic()
        if program.returncode or self.store.count(PREFIX) != keys:
            raise BrokenPromise(f"{self.store.count(PREFIX):,} of {keys:,} keys were written")
        yield Measure(f"{keys:,} keys written", keys / (ended - began), "keys/s")
        yield from self._waits(began, ended)

    def delete(self, what: str, keys: int, delete: Callable[[], int]) -> Iterator[Measure]:
        """Delete all keys in some way, which returns their number.

        Raises BrokenPromise if anything is wrong afterwards.
        """
        memory, first, began = self._memory(), self.store.revision(), time.monotonic()
        deleted = delete()
        ended, last = time.monotonic(), self.store.revision()
        self.check()
        if deleted != keys:
            raise BrokenPromise(f"{what} returned {deleted:,}, but there were {keys:,} keys")
        yield Measure(f"{what}, {keys:,} keys", ended - began, "s")
        yield from self._waits(began, ended, LONGEST_MS)
        self.writers.await_past(time.monotonic())
        others = sum(first < write.revision <= last for write in self.writers.writes)
        yield Measure("revisions used", last - first - others, "revisions")
        yield Measure("largest kv-server memory before the delete", memory, "MiB")
        yield Measure("largest kv-server memory after the delete", self._memory(), "MiB")

    def await_end(self, keys: int) -> int:
        """Wait until the lease of the keys has ended."""
        self._cluster.until(lambda: self.store.count(PREFIX) == 0, "the lease to end", LONG_S)
        return keys

    def kill_while_deleting(self, keys: int) -> Iterator[Measure]:
        """Kill all nodes when half of the keys are gone, and start them again.

        The client repeats its request until it is answered.
        """
        nodes = self._cluster.nodes
        with ThreadPoolExecutor(1) as client:
            deleting = client.submit(self.store.delete_prefix, PREFIX)
            with self._cluster.store(timeout_ms=TIMEOUT_MS) as store:
                self._cluster.until(lambda: store.count(PREFIX) <= keys // 2, "half of the keys to go", LONG_S)
            self._cluster.kill_everything()
            self.starts += 1
            began = time.monotonic()
            for node in nodes:
                node.spawn()
            with self._cluster.store(timeout_ms=TIMEOUT_MS) as store:
                store.put("/served", True)
            ended = time.monotonic()
            for node in nodes:
                node.await_ready(LONG_S)
            deleted = deleting.result()
        deleted += self.store.delete_prefix(PREFIX)
        self.check()
        if deleted != keys:
            raise BrokenPromise(f"{deleted:,} of {keys:,} keys were reported as deleted after the restart")
        yield Measure("time until writes resumed after a kill during the delete", ended - began, "s")
        yield from self._waits(began, ended)

    # ---------------------------------------------------------------- what is seen

    def _waits(self, began: float, ended: float, target: float | None = None) -> Iterator[Measure]:
        waits = self.writers.waits(began, ended)
        yield Measure("maximum latency of concurrent writes", waits[-1] * 1e3, "ms", target)
        for share in (0.5, 0.99):
            yield Measure(f"{share:.0%} of {len(waits):,} within", waits[int(share * len(waits))] * 1e3, "ms")
        yield Measure("mirror lag", self.writers.mirror_lag(began, ended) * 1e3, "ms")

    def _memory(self) -> float:
        servers = [node.child("kv-server") for node in self._cluster.nodes]
        return max(server.memory_info().rss / MIB for server in servers if server is not None)

    def check(self) -> None:
        """No key may be left, and no process may have ended: each start of a node has a boot epoch of its own."""
        left = self.store.count(PREFIX)
        if left:
            raise BrokenPromise(f"{left:,} keys are left")
        for node in self._cluster.nodes:
            with node.store(timeout_ms=TIMEOUT_MS) as store:
                restarts = store.status()["boot_epoch"] - self.starts
            if restarts:
                raise BrokenPromise(f"{node.name} has restarted its processes {restarts} times\n{self._cluster.told()}")

    def watched(self) -> Iterator[Measure]:
        """What the watcher of the keys has got, once it knows that there are none."""
        self._watcher.await_keys(0)
        yield Measure("received so far by a watcher of the keys", self._watcher.events, "events")
        yield Measure("the watcher got Compacted", self._watcher.compactions, "times")


def big_delete(directory: Path, scale: Scale) -> Iterator[Measure]:
    """3.4 million keys are deleted at once, then half as many while all nodes are killed; then 300,000 by a lease and a transaction"""
    keys, some_keys = scale.of(KEYS), scale.of(SOME_KEYS)
    with RealCluster(directory, log_level="warning") as cluster, Trial(cluster, directory) as trial:
        store = trial.store
        yield from trial.fill(keys)
        yield from trial.delete("delete_prefix", keys, lambda: store.delete_prefix(PREFIX))
        yield from trial.watched()
        yield from trial.fill(keys // 2)
        yield from trial.kill_while_deleting(keys // 2)
        yield from trial.watched()

        lease = store.lease_grant(LEASE_MS)
        yield from trial.fill(some_keys, lease)
        yield from trial.delete("a lease that ends", some_keys, lambda: trial.await_end(some_keys))
        yield from trial.fill(some_keys)
        step = Prefix(PREFIX).delete()
        yield from trial.delete("a transaction", some_keys, lambda: store.txn(when().then(step))[step])
        yield from trial.watched()
        trial.writers.compare()


if __name__ == "__main__":
    asyncio.run(write_keys(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
