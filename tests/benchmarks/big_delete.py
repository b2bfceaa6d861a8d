"""Deletes 3.4 million keys at once. No node may stop, and no other client may be blocked for long.

The scenario also covers a lease and a transaction that each delete 300,000 keys, and nodes that are killed during a
large delete and replay it on restart. `background_clients.py` has the other clients.

    python -m tests.benchmarks.big_delete ENDPOINTS KEYS LEASE     writes KEYS keys, attached to LEASE unless it is 0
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

from danube_raft import AsyncMetadataStore, Key, Prefix, when
from danube_raft.wire.limits import DEFAULT_MAX_TXN_STEPS
from tests.benchmarks.background_clients import TIMEOUT_MS, WAIT_LIMIT_S, Watcher, Writers
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import MIB, Measurement
from tests.benchmarks.systems import Scale
from tests.support.nodes.real_cluster import RealCluster, hold_for

KEYS = 3_400_000
SMALL_DELETE_KEYS = 300_000
"""The number of keys that the lease and the transaction each delete."""
PREFIX = "/many/"
VALUE = b"v" * 32
"""With its key and overhead, a record counts as 366 bytes, so 3.4 million keys use 1.2 GiB of the 2 GiB quota."""
TRANSACTIONS_IN_FLIGHT = 16
"""The number of concurrent transactions, of DEFAULT_MAX_TXN_STEPS puts each, that fill the store.

Nodes apply them together, and other writes wait for that.
"""
LEASE_TTL_MS = 5_000
LATENCY_TARGET_MS = 1_000
"""How long other clients may wait for a write."""


async def write_keys(endpoints: str, key_count: int, lease: int) -> None:
    """Fill the store at full speed. The order is random, because key order gives unrealistic memory locality."""
    numbers = list(range(key_count))
    random.shuffle(numbers)
    batches = (numbers[start : start + DEFAULT_MAX_TXN_STEPS] for start in range(0, key_count, DEFAULT_MAX_TXN_STEPS))

    async def write(store: AsyncMetadataStore) -> None:
        for batch in batches:
            await store.txn(when().then(*(Key(f"{PREFIX}{number:08}").put(VALUE, lease=lease) for number in batch)))

    async with (
        AsyncMetadataStore(endpoints, raw=True, timeout_ms=TIMEOUT_MS) as store,
        asyncio.TaskGroup() as writers,
    ):
        for _ in range(TRANSACTIONS_IN_FLIGHT):
            writers.create_task(write(store))


class DeleteBenchmark:
    """Runs large operations on a cluster, and measures their effect on its background clients."""

    def __init__(self, cluster: RealCluster, directory: Path) -> None:
        self._cluster = cluster
        self._stack = ExitStack()
        self.store = self._stack.enter_context(cluster.store(timeout_ms=TIMEOUT_MS, consistency="linearizable"))
        self.writers = self._stack.enter_context(Writers(cluster.endpoints, directory / "writers.log"))
        self._watcher = self._stack.enter_context(Watcher(cluster.endpoints[-1], PREFIX, directory / "watcher.log"))
        self.start_count = 1
        """How often the processes of each node were started on purpose."""

    def __enter__(self) -> Self:
        self.writers.await_writes_after(time.monotonic())
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # ---------------------------------------------------------------- operations

    def fill(self, key_count: int, lease: int = 0) -> Iterator[Measurement]:
        """Write the keys, and yield the write rate and the latency of the background clients."""
        arguments = [",".join(self._cluster.endpoints), str(key_count), str(lease)]
        started_at = time.monotonic()
        with subprocess.Popen([sys.executable, "-m", "tests.benchmarks.big_delete", *arguments]) as writer_process:
            while writer_process.poll() is None:
                if lease:
                    self.store.lease_keep_alive(lease)
                hold_for(LEASE_TTL_MS / 10_000)
        ended_at = time.monotonic()
        if writer_process.returncode or self.store.count(PREFIX) != key_count:
            raise GuaranteeViolation(f"{self.store.count(PREFIX):,} of {key_count:,} keys were written")
        yield Measurement(f"{key_count:,} keys written", key_count / (ended_at - started_at), "keys/s")
        yield from self._latency_measurements(started_at, ended_at)

    def delete(self, label: str, key_count: int, delete: Callable[[], int]) -> Iterator[Measurement]:
        """Measure `delete`, which deletes all keys and returns their number.

        Raises GuaranteeViolation if that number is wrong, keys remain, or a node has restarted.
        """
        memory_before, revision_before, started_at = (
            self._kv_server_memory_mib(),
            self.store.revision(),
            time.monotonic(),
        )
        deleted_count = delete()
        ended_at, revision_after = time.monotonic(), self.store.revision()
        self.check()
        if deleted_count != key_count:
            raise GuaranteeViolation(f"{label} returned {deleted_count:,}, but there were {key_count:,} keys")
        yield Measurement(f"{label}, {key_count:,} keys", ended_at - started_at, "s")
        yield from self._latency_measurements(started_at, ended_at, LATENCY_TARGET_MS)
        self.writers.await_writes_after(time.monotonic())
        background_writes = sum(revision_before < write.revision <= revision_after for write in self.writers.writes)
        yield Measurement("revisions used", revision_after - revision_before - background_writes, "revisions")
        yield Measurement("largest kv-server memory before the delete", memory_before, "MiB")
        yield Measurement("largest kv-server memory after the delete", self._kv_server_memory_mib(), "MiB")

    def await_lease_expiry(self, key_count: int) -> int:
        """Wait until the lease of the keys has expired, and return `key_count`."""
        self._cluster.until(lambda: self.store.count(PREFIX) == 0, "the lease to expire", WAIT_LIMIT_S)
        return key_count

    def kill_while_deleting(self, key_count: int) -> Iterator[Measurement]:
        """Kill all nodes when half of the keys are deleted, and restart the nodes.

        The client retries its request until it gets a response.
        """
        nodes = self._cluster.nodes
        with ThreadPoolExecutor(1) as executor:
            delete_future = executor.submit(self.store.delete_prefix, PREFIX, atomic=False)
            with self._cluster.store(timeout_ms=TIMEOUT_MS) as store:
                self._cluster.until(
                    lambda: store.count(PREFIX) <= key_count // 2, "half of the keys to be deleted", WAIT_LIMIT_S
                )
            self._cluster.kill_everything()
            self.start_count += 1
            started_at = time.monotonic()
            for node in nodes:
                node.spawn()
            with self._cluster.store(timeout_ms=TIMEOUT_MS) as store:
                store.put("/served", True)
            ended_at = time.monotonic()
            for node in nodes:
                node.await_ready(WAIT_LIMIT_S)
            deleted_count = delete_future.result()
        deleted_count += self.store.delete_prefix(PREFIX, atomic=False)
        self.check()
        if deleted_count != key_count:
            raise GuaranteeViolation(
                f"{deleted_count:,} of {key_count:,} keys were reported as deleted after the restart"
            )
        yield Measurement("time until writes resumed after a kill during the delete", ended_at - started_at, "s")
        yield from self._latency_measurements(started_at, ended_at)

    # ---------------------------------------------------------------- measurements and checks

    def _latency_measurements(
        self, started_at: float, ended_at: float, target: float | None = None
    ) -> Iterator[Measurement]:
        latencies = self.writers.latencies(started_at, ended_at)
        yield Measurement("maximum latency of concurrent writes", latencies[-1] * 1e3, "ms", target)
        for quantile in (0.5, 0.99):
            yield Measurement(
                f"{quantile:.0%} of {len(latencies):,} within", latencies[int(quantile * len(latencies))] * 1e3, "ms"
            )
        yield Measurement("mirror lag", self.writers.mirror_lag(started_at, ended_at) * 1e3, "ms")

    def _kv_server_memory_mib(self) -> float:
        servers = [node.child("kv-server") for node in self._cluster.nodes]
        return max(server.memory_info().rss / MIB for server in servers if server is not None)

    def check(self) -> None:
        """Check that no key remains, and that no node has restarted unexpectedly, which would raise its boot epoch."""
        remaining = self.store.count(PREFIX)
        if remaining:
            raise GuaranteeViolation(f"{remaining:,} keys are left")
        for node in self._cluster.nodes:
            with node.store(timeout_ms=TIMEOUT_MS) as store:
                restarts = store.status()["boot_epoch"] - self.start_count
            if restarts:
                raise GuaranteeViolation(
                    f"{node.name} has restarted its processes {restarts} times\n{self._cluster.describe_nodes()}"
                )

    def watcher_measurements(self) -> Iterator[Measurement]:
        """Wait until the watcher has seen all keys deleted, and yield its counters."""
        self._watcher.await_keys(0)
        yield Measurement("received so far by a watcher of the keys", self._watcher.events, "events")
        yield Measurement("the watcher got Compacted", self._watcher.compactions, "times")


def big_delete(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """delete 3.4 million keys, then half as many while all nodes are killed, then 300,000 by lease and transaction"""
    key_count, small_key_count = scale.apply(KEYS), scale.apply(SMALL_DELETE_KEYS)
    with RealCluster(directory, log_level="warning") as cluster, DeleteBenchmark(cluster, directory) as benchmark:
        store = benchmark.store
        yield from benchmark.fill(key_count)
        yield from benchmark.delete("delete_prefix", key_count, lambda: store.delete_prefix(PREFIX, atomic=False))
        yield from benchmark.watcher_measurements()
        yield from benchmark.fill(key_count // 2)
        yield from benchmark.kill_while_deleting(key_count // 2)
        yield from benchmark.watcher_measurements()

        lease = store.lease_grant(LEASE_TTL_MS)
        yield from benchmark.fill(small_key_count, lease)
        yield from benchmark.delete(
            "a lease expiry", small_key_count, lambda: benchmark.await_lease_expiry(small_key_count)
        )
        yield from benchmark.fill(small_key_count)
        step = Prefix(PREFIX).delete()
        yield from benchmark.delete("a transaction", small_key_count, lambda: store.txn(when().then(step))[step])
        yield from benchmark.watcher_measurements()
        benchmark.writers.stop_and_verify()


if __name__ == "__main__":
    asyncio.run(write_keys(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))
