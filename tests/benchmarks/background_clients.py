"""Clients that keep working during a large operation, and measure how long it blocks them.

    python -m tests.benchmarks.background_clients writers ENDPOINTS         30 writers, and a mirror of their keys
    python -m tests.benchmarks.background_clients watcher ENDPOINTS PREFIX  counts the keys under a prefix

Each runs in its own process, so that other client work is not measured as latency. The writers print these lines:

    put CLIENT START SECONDS REVISION     a write; START is its start time on the machine's monotonic clock
    seen START SECONDS                    the mirror received a write SECONDS after it started
    error TEXT                            a write failed
    different NUMBER                      at the end: the number of keys with a wrong value in the store or the mirror

For each line on standard input, the watcher prints the number of keys, of events received, and of `Compacted` errors.
"""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple, Self

from danube_raft import AsyncMetadataStore, DanubeRaftError, Event
from danube_raft.errors import Compacted
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.support.nodes.real_node import until

CLIENTS = 30
KEYS_PER_CLIENT = 300
"""The number of keys per client."""
WRITE_INTERVAL_S = 0.05
"""The interval between a client's writes. The writers cause little load, but a write starts every 2 ms."""
PREFIX = "/bystanders/"
TIMEOUT_MS = 180_000
WAIT_LIMIT_S = 300.0


class WritersMain:
    """The body of the `writers` process."""

    def __init__(self, endpoints: list[str]) -> None:
        self._endpoints = endpoints
        self._last_values: dict[str, float] = {}
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Write until standard input closes, and then compare the store and the mirror with the writes."""
        async with AsyncExitStack() as stack:
            store = await stack.enter_async_context(AsyncMetadataStore(self._endpoints, timeout_ms=TIMEOUT_MS))
            mirror = await stack.enter_async_context(store.mirror(PREFIX, on_change=self._print_changes))
            async with asyncio.TaskGroup() as clients:
                for number in range(CLIENTS):
                    clients.create_task(self._write(number))
                await asyncio.to_thread(sys.stdin.read)
                self._stop.set()
            await mirror.wait(await store.revision(consistency="linearizable"), TIMEOUT_MS)
            store_values = {record.key: record.value for record in await store.get_prefix(PREFIX)}
            mirror_values = {key: record.value for key, record in mirror.items()}
            mismatched_keys = [
                key
                for key in self._last_values
                if not self._last_values[key] == store_values.get(key) == mirror_values.get(key)
            ]
            print("different", len(mismatched_keys) + abs(len(store_values) - len(self._last_values)), flush=True)

    async def _write(self, client: int) -> None:
        loop = asyncio.get_running_loop()
        first_endpoint = client % len(self._endpoints)
        endpoints = self._endpoints[first_endpoint:] + self._endpoints[:first_endpoint]
        scheduled_at = loop.time() + client * WRITE_INTERVAL_S / CLIENTS
        async with AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store:
            for iteration in itertools.count():
                timer = loop.create_future()
                scheduled_at = max(scheduled_at + WRITE_INTERVAL_S, loop.time())
                loop.call_at(scheduled_at, timer.set_result, None)
                await timer
                if self._stop.is_set():
                    return
                key, started_at = f"{PREFIX}c{client}/k{iteration % KEYS_PER_CLIENT}", time.monotonic()
                try:
                    result = await store.put(key, started_at)
                except DanubeRaftError as error:
                    print("error", repr(error), flush=True)
                    continue
                self._last_values[key] = started_at
                print("put", client, started_at, time.monotonic() - started_at, result.revision, flush=True)

    @staticmethod
    def _print_changes(events: list[Event]) -> None:
        now = time.monotonic()
        for event in events:
            print("seen", event.value, now - event.value, flush=True)


class WatcherMain:
    """The body of the `watcher` process."""

    def __init__(self, endpoint: str, prefix: str) -> None:
        self._endpoint = endpoint
        self._prefix = prefix
        self._keys = self._events = self._compactions = 0

    async def run(self) -> None:
        """Count keys and events until standard input closes."""
        count_task = asyncio.create_task(self._count())
        while await asyncio.to_thread(sys.stdin.readline):
            if count_task.done():
                count_task.result()
            print(self._keys, self._events, self._compactions, flush=True)
        count_task.cancel()

    async def _count(self) -> None:
        async with AsyncMetadataStore(self._endpoint, raw=True, timeout_ms=TIMEOUT_MS) as store:
            while True:
                try:
                    await self._list_and_watch(store)
                except Compacted:
                    self._compactions += 1

    async def _list_and_watch(self, store: AsyncMetadataStore) -> None:
        revision, key_count = await store.revision(), 0
        async for page in store.pages(self._prefix, revision=revision, keys_only=True):
            key_count += len(page)
        self._keys = key_count
        async with store.watch(self._prefix, from_revision=revision + 1, keys_only=True) as watch:
            async for event in watch:
                self._events += 1
                if event.kind == "delete":
                    self._keys -= 1
                elif event.record.version == 1:
                    self._keys += 1


class ClientProcess:
    """A child process that runs clients and reports through its standard output."""

    def __init__(self, log: Path, *arguments: str) -> None:
        self._stderr_path = log.with_suffix(".err")
        with log.open("wb") as output, self._stderr_path.open("wb") as stderr:
            command = [sys.executable, "-u", "-m", "tests.benchmarks.background_clients", *arguments]
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=stderr, text=True)
        self._log = log.open()
        self._partial_line = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._log.close()

    def read_lines(self) -> list[str]:
        """Return the lines printed since the last call. Raises GuaranteeViolation if the process has failed."""
        if self._process.poll():
            raise GuaranteeViolation(f"a client process failed:\n{self._stderr_path.read_text()[-3_000:]}")
        *lines, self._partial_line = (self._partial_line + self._log.read()).split("\n")
        return lines


class Write(NamedTuple):
    """The timing and revision of one put."""

    started_at: float
    latency_s: float
    revision: int


def latencies_between(writes: Iterable[Write], started_at: float, ended_at: float) -> list[float]:
    """Return the sorted latencies, in seconds, of all writes that were in flight at any time in the interval."""
    return sorted(
        write.latency_s
        for write in writes
        if write.started_at < ended_at and write.started_at + write.latency_s > started_at
    )


class Writers(ClientProcess):
    """The `writers` process and its parsed output."""

    def __init__(self, endpoints: list[str], log: Path) -> None:
        super().__init__(log, "writers", ",".join(endpoints))
        self.writes: list[Write] = []
        self._mirror_lags: list[tuple[float, float]] = []
        self._last_started_at: dict[str, float] = defaultdict(float)
        """By client: the start time of its last completed write."""
        self._mismatch_count: int | None = None

    def _read(self) -> None:
        for line in self.read_lines():
            kind, text = line.split(" ", 1)
            if kind == "put":
                client, started_at, duration_s, revision = text.split()
                self._last_started_at[client] = float(started_at)
                self.writes.append(Write(float(started_at), float(duration_s), int(revision)))
            elif kind == "seen":
                started_at, duration_s = text.split()
                self._mirror_lags.append((float(started_at), float(duration_s)))
            elif kind == "different":
                self._mismatch_count = int(text)
            else:
                raise GuaranteeViolation(f"a write of another client failed: {text}")

    def await_writes_after(self, timestamp: float) -> None:
        """Wait until every client has completed a write that started after `timestamp`."""

        def have_all_written() -> bool:
            self._read()
            return len(self._last_started_at) == CLIENTS and min(self._last_started_at.values()) > timestamp

        until(have_all_written, "the background clients to complete a write", WAIT_LIMIT_S)

    def latencies(self, started_at: float, ended_at: float) -> list[float]:
        """Return the sorted latencies of all clients' writes that were in flight in the interval."""
        self.await_writes_after(ended_at)
        return latencies_between(self.writes, started_at, ended_at)

    def mirror_lag(self, started_at: float, ended_at: float) -> float:
        """Return the longest time in the interval from the start of a write until the mirror had it, in seconds."""
        self.await_writes_after(ended_at)
        return max(
            (
                duration_s
                for start, duration_s in self._mirror_lags
                if start < ended_at and start + duration_s > started_at
            ),
            default=0.0,
        )

    def stop_and_verify(self) -> None:
        """Stop the writers. Raises GuaranteeViolation if the store or the mirror differs from their writes."""
        assert self._process.stdin is not None
        self._process.stdin.close()

        def has_result() -> bool:
            self._read()
            return self._mismatch_count is not None

        until(has_result, "the other clients to compare", WAIT_LIMIT_S)
        if self._mismatch_count:
            raise GuaranteeViolation(f"{self._mismatch_count} keys differ from what the background clients wrote")


class Watcher(ClientProcess):
    """The `watcher` process and its counters."""

    def __init__(self, endpoint: str, prefix: str, log: Path) -> None:
        super().__init__(log, "watcher", endpoint, prefix)
        self.keys = self.events = self.compactions = 0

    def await_keys(self, key_count: int) -> None:
        """Wait until the watcher counts exactly `key_count` keys."""
        assert self._process.stdin is not None
        stdin = self._process.stdin

        def has_key_count() -> bool:
            stdin.write("\n")
            stdin.flush()
            response = until(self.read_lines, "a response from the watcher", WAIT_LIMIT_S)
            self.keys, self.events, self.compactions = map(int, response[-1].split())
            return self.keys == key_count

        try:
            until(has_key_count, f"the watcher to count {key_count} keys", WAIT_LIMIT_S)
        except AssertionError as error:
            raise GuaranteeViolation(f"{error}; it has counted {self.keys}") from None


if __name__ == "__main__":
    if sys.argv[1] == "writers":
        asyncio.run(WritersMain(sys.argv[2].split(",")).run())
    else:
        asyncio.run(WatcherMain(*sys.argv[2:]).run())
