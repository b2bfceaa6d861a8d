"""Clients that keep working during a large operation, and measure how long it blocks them.

    python -m tests.bench.bystanders writers ENDPOINTS            30 writers, and a mirror of their keys
    python -m tests.bench.bystanders watcher ENDPOINTS PREFIX     a watcher that counts the keys under a prefix

Each runs in its own process, so that other client work is not measured as latency. The writers print these lines:

    put CLIENT BEGAN SECONDS REVISION     a write; BEGAN is its start time on the machine's monotonic clock
    seen BEGAN SECONDS                    the mirror received a write SECONDS after it started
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

from real_node import until

from danube_raft import AsyncMetadataStore, DanubeRaftError, Event
from danube_raft.errors import Compacted
from tests.bench.promises import BrokenPromise

CLIENTS = 30
KEYS = 300
"""Of each client."""
PAUSE_S = 0.05
"""Between two writes of a client: so the writers are no load of their own, but one of them begins every 2 ms."""
PREFIX = "/bystanders/"
TIMEOUT_MS = 180_000
LONG_S = 300.0


class Writing:
    """The program with the writers."""

    def __init__(self, endpoints: list[str]) -> None:
        self._endpoints = endpoints
        self._written: dict[str, float] = {}
        self._ended = asyncio.Event()

    async def run(self) -> None:
        """Write until standard input ends, and compare."""
        async with AsyncExitStack() as stack:
            store = await stack.enter_async_context(AsyncMetadataStore(self._endpoints, timeout_ms=TIMEOUT_MS))
            mirror = await stack.enter_async_context(store.mirror(PREFIX, on_change=self._tell_changes))
            async with asyncio.TaskGroup() as clients:
                for number in range(CLIENTS):
                    clients.create_task(self._write(number))
                await asyncio.to_thread(sys.stdin.read)
                self._ended.set()
            await mirror.wait(await store.revision(consistency="linearizable"), TIMEOUT_MS)
            stored = {record.key: record.value for record in await store.get_prefix(PREFIX)}
            mirrored = {key: record.value for key, record in mirror.items()}
            wrong = [key for key in self._written if not self._written[key] == stored.get(key) == mirrored.get(key)]
            print("different", len(wrong) + abs(len(stored) - len(self._written)), flush=True)

    async def _write(self, client: int) -> None:
        loop = asyncio.get_running_loop()
        first = client % len(self._endpoints)
        endpoints = self._endpoints[first:] + self._endpoints[:first]
        begin = loop.time() + client * PAUSE_S / CLIENTS
        async with AsyncMetadataStore(endpoints, timeout_ms=TIMEOUT_MS) as store:
            for turn in itertools.count():
                due = loop.create_future()
                begin = max(begin + PAUSE_S, loop.time())
                loop.call_at(begin, due.set_result, None)
                await due
                if self._ended.is_set():
                    return
                key, began = f"{PREFIX}c{client}/k{turn % KEYS}", time.monotonic()
                try:
                    written = await store.put(key, began)
                except DanubeRaftError as error:
                    print("error", repr(error), flush=True)
                    continue
                self._written[key] = began
                print("put", client, began, time.monotonic() - began, written.revision, flush=True)

    @staticmethod
    def _tell_changes(events: list[Event]) -> None:
        now = time.monotonic()
        for event in events:
            print("seen", event.value, now - event.value, flush=True)


class Watching:
    """The program with the watcher."""

    def __init__(self, endpoint: str, prefix: str) -> None:
        self._endpoint = endpoint
        self._prefix = prefix
        self._keys = self._events = self._compactions = 0

    async def run(self) -> None:
        """Count until standard input ends."""
        counting = asyncio.create_task(self._count())
        while await asyncio.to_thread(sys.stdin.readline):
            if counting.done():
                counting.result()
            print(self._keys, self._events, self._compactions, flush=True)
        counting.cancel()

    async def _count(self) -> None:
        async with AsyncMetadataStore(self._endpoint, raw=True, timeout_ms=TIMEOUT_MS) as store:
            while True:
                try:
                    await self._list_and_watch(store)
                except Compacted:
                    self._compactions += 1

    async def _list_and_watch(self, store: AsyncMetadataStore) -> None:
        revision, keys = await store.revision(), 0
        async for page in store.pages(self._prefix, revision=revision, keys_only=True):
            keys += len(page)
        self._keys = keys
        async with store.watch(self._prefix, from_revision=revision + 1, keys_only=True) as watch:
            async for event in watch:
                self._events += 1
                if event.kind == "delete":
                    self._keys -= 1
                elif event.record.version == 1:
                    self._keys += 1


class Program:
    """A program with clients, in a process."""

    MODULE = "tests.bench.bystanders"

    def __init__(self, log: Path, *arguments: str) -> None:
        self._problems = log.with_suffix(".err")
        with log.open("wb") as output, self._problems.open("wb") as problems:
            command = [sys.executable, "-u", "-m", self.MODULE, *arguments]
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=problems, text=True)
        self._log = log.open()
        self._rest = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._log.close()

    def lines(self) -> list[str]:
        """What it has printed since the last call. Raises BrokenPromise if it has failed."""
        if self._process.poll():
            raise BrokenPromise(f"a client has ended:\n{self._problems.read_text()[-3_000:]}")
        *lines, self._rest = (self._rest + self._log.read()).split("\n")
        return lines


class Write(NamedTuple):
    """A put of a writer."""

    began: float
    took: float
    revision: int


def waits_between(writes: Iterable[Write], began: float, ended: float) -> list[float]:
    """Seconds of every write that was under way between these moments, sorted: also of one that was sent before, and had to wait."""
    return sorted(write.took for write in writes if write.began < ended and write.began + write.took > began)


class Writers(Program):
    """The writers, and what they have seen."""

    def __init__(self, endpoints: list[str], log: Path) -> None:
        super().__init__(log, "writers", ",".join(endpoints))
        self.writes: list[Write] = []
        self._seen: list[tuple[float, float]] = []
        self._begun: dict[str, float] = defaultdict(float)
        """By client: when the last write began that was answered."""
        self._different: int | None = None

    def _read(self) -> None:
        for line in self.lines():
            kind, text = line.split(" ", 1)
            if kind == "put":
                client, began, took, revision = text.split()
                self._begun[client] = float(began)
                self.writes.append(Write(float(began), float(took), int(revision)))
            elif kind == "seen":
                began, took = text.split()
                self._seen.append((float(began), float(took)))
            elif kind == "different":
                self._different = int(text)
            else:
                raise BrokenPromise(f"a write of another client failed: {text}")

    def await_past(self, moment: float) -> None:
        """Wait until every client has an answer to a write that it began after this."""

        def past() -> bool:
            self._read()
            return len(self._begun) == CLIENTS and min(self._begun.values()) > moment

        until(past, "the other clients to go on", LONG_S)

    def waits(self, began: float, ended: float) -> list[float]:
        """See `waits_between`; of all clients."""
        self.await_past(ended)
        return waits_between(self.writes, began, ended)

    def mirror_lag(self, began: float, ended: float) -> float:
        """Seconds from the begin of a write until the mirror had it: the longest between these moments."""
        self.await_past(ended)
        return max((took for start, took in self._seen if start < ended and start + took > began), default=0.0)

    def compare(self) -> None:
        """End the writers. Raises BrokenPromise if the store or the mirror has not exactly what they have written."""
        assert self._process.stdin is not None
        self._process.stdin.close()

        def compared() -> bool:
            self._read()
            return self._different is not None

        until(compared, "the other clients to compare", LONG_S)
        if self._different:
            raise BrokenPromise(f"{self._different} keys of other clients differ from what these have written")


class Watcher(Program):
    """The watcher, and what it has counted."""

    def __init__(self, endpoint: str, prefix: str, log: Path) -> None:
        super().__init__(log, "watcher", endpoint, prefix)
        self.keys = self.events = self.compactions = 0

    def await_keys(self, keys: int) -> None:
        """Wait until it has counted so many keys."""
        assert self._process.stdin is not None
        stdin = self._process.stdin

        def counted() -> bool:
            stdin.write("\n")
            stdin.flush()
            answer = until(self.lines, "an answer of the watcher", LONG_S)
            self.keys, self.events, self.compactions = map(int, answer[-1].split())
            return self.keys == keys

        try:
            until(counted, f"the watcher to count {keys} keys", LONG_S)
        except AssertionError as error:
            raise BrokenPromise(f"{error}; it has counted {self.keys}") from None


if __name__ == "__main__":
    if sys.argv[1] == "writers":
        asyncio.run(Writing(sys.argv[2].split(",")).run())
    else:
        asyncio.run(Watching(*sys.argv[2:]).run())
