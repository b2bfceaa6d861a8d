"""The load of Danube brokers. `scripts/bench danube` starts ten brokers, and adds more until requests are late.

    python -m tests.bench.broker_mix FIRST TOPICS SPEED ENDPOINTS     ten brokers

Each broker reproduces the requests observed from real Danube 0.15 brokers under message traffic, with the same rates
and the same key and value sizes. The only load that messages cause is the cursor updates of reliable subscriptions.
Each node serves a third of the brokers.

Every real broker mirrors the whole store, but here only the first does. `Readers` drains the watches of the other
mirrors and discards the events, because the brokers would otherwise use most of the machine.

The script prints `"ready"`. For each line on standard input, it prints the measurements since the previous line. If the
line is `compare`, it first waits until its watches have caught up with the store.

Invariants:

- No registration expires while its broker renews it on time.
- Every watch delivers every change once and in order.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple, Self, TypeAlias

from real_cluster import RealCluster, waited
from real_node import until

from danube_raft import AsyncMetadataStore, AsyncMirror, AsyncWatch, Event, Key, Record, errors, when
from danube_raft.client.core.keyring import Keyring
from danube_raft_cli.bench.cpu_time import CpuMeter, node_processes
from danube_raft_cli.bench.load import LoadGenerator
from tests.bench.bystanders import LONG_S, Program
from tests.bench.promises import BrokenPromise
from tests.bench.systems import Scale
from tests.bench.table import markdown

BROKERS = 10
"""Of one program."""
TOPICS = 100
"""Of one broker. Each has a producer and a subscription, and every other one is reliable: it has a cursor."""
TTL_S, RENEW_S = 32.0, 10.0
REPORT_S = 30.0
CURSOR_S = 10.0
LEADER_S = 10.0
ELECTION, ELECTION_MS = "/danube-raft/brokers/leader", 10_000
READS, READS_S = 30, 1.0
"""What a broker reads when it gets a topic with a producer and a consumer, and how often the first one does so."""
SPEED_MAX = 8.0
"""With a smaller share, brokers have fewer topics, and everything happens sooner: up to so many times."""
TIMED = ("registration", "cursor", "watch", "mirror")
"""Requests, from when they were due to the answer; and how far watches and the mirror are behind."""
LATE_MS = 1_000
"""There are too many brokers if more than 1 % of any of these takes longer."""
TIMEOUT_MS = 30_000
MIRROR_BYTES = 1 << 30
LOAD = "/cluster/load"
WATCHED = (LOAD, "/cluster/unassigned", "/cluster/register", "/auth/")
"""By every broker, beside the list of its own topics."""

Measured: TypeAlias = dict[str, list[float]]
"""Seconds, by what took them."""


class Seen:
    """What a watch has shown: the version of each key."""

    def __init__(self, records: Iterable[Record]) -> None:
        self.versions = {record.key: record.version for record in records}

    def take(self, event: Event) -> None:
        """The next change. Raises BrokenPromise if it is not the one after the last of its key."""
        before = self.versions.pop(event.key, 0)
        follows = before > 0
        if event.kind == "put":
            version = self.versions[event.key] = event.record.version
            follows = version == before + 1
        if not follows:
            raise BrokenPromise(f"after version {before} of {event.key}, a watch has shown {event}")


async def moment(due: float) -> None:
    """Wait until then."""
    loop = asyncio.get_running_loop()
    come = loop.create_future()
    loop.call_at(due, come.set_result, None)
    await come


class Broker:
    """One broker."""

    def __init__(self, number: int, topics: int, speed: float, endpoints: list[str], measured: Measured) -> None:
        self.ready = asyncio.Event()
        self._number = number
        self._id = str(10**18 + number)
        self._topics = [f"/default/b{number}-t{topic}" for topic in range(topics)]
        self._reliable = self._topics[::2]
        self._speed = speed
        self._measured = measured
        first = number % len(endpoints)
        self._store = AsyncMetadataStore(endpoints[first:] + endpoints[:first], timeout_ms=TIMEOUT_MS)
        self._mirror: AsyncMirror | None = None
        self._seen: dict[str, Seen] = {}
        self._tasks = asyncio.TaskGroup()
        self._renewed = 0.0

    async def run(self) -> None:
        """Serve until it is cancelled."""
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._store)
            if self._number == 0:
                self._mirror = await stack.enter_async_context(self._store.mirror("/", max_bytes=MIRROR_BYTES))
            await stack.enter_async_context(self._tasks)
            await self._register(0)
            for prefix in (*WATCHED, f"/cluster/brokers/{self._id}/"):
                records, _, watch = await self._store.list_and_watch(prefix)
                self._seen[prefix] = Seen(records)
                self._tasks.create_task(self._follow(watch, self._seen[prefix]))
            for topic in self._topics:
                await self._store.txn(when().then(*(Key(key).put(value) for key, value in self._of(topic))))
            self._tasks.create_task(self._campaign())
            self._repeat("registration", RENEW_S, self._register)
            self._repeat("load report", REPORT_S, self._report)
            self._repeat("cursor", CURSOR_S / len(self._reliable), self._save_cursor)
            if self._mirror is not None:
                self._repeat("reads", READS_S * self._speed, self._read)
            self.ready.set()

    def _repeat(self, what: str, every_s: float, do: Callable[[int], Awaitable[object]]) -> None:
        """Begin something at even intervals, however long it takes."""

        async def once(turn: int, due: float) -> None:
            await do(turn)
            self._measured[what].append(time.monotonic() - due)

        async def begin() -> None:
            due = time.monotonic() + random.random() * every_s / self._speed
            for turn in count(1):
                await moment(due)
                self._tasks.create_task(once(turn, due))
                due += every_s / self._speed

        self._tasks.create_task(begin())

    # ---------------------------------------------------------------- what it does

    def _of(self, topic: str) -> Iterator[tuple[str, Any]]:
        """The records of a topic. Their values are as long as real ones."""
        yield f"/cluster/brokers/{self._id}{topic}", None
        yield f"/namespaces/default/topics{topic}", None
        yield f"/topics{topic}/delivery", "Reliable"
        yield f"/topics{topic}/producers/{self._id}", "v" * 115
        yield f"/topics{topic}/subscriptions/s", "v" * 107
        yield f"/topics{topic}/subscriptions/s/failure_policy", "v" * 193

    async def _register(self, turn: int) -> None:
        began, ttl_s = time.monotonic(), TTL_S / self._speed
        written = await self._store.put_with_ttl(f"/cluster/register/{self._id}", "v" * 148, round(ttl_s * 1_000))
        if turn and not written.renewed and time.monotonic() < self._renewed + ttl_s:
            raise BrokenPromise(f"the registration of broker {self._number} expired early")
        self._renewed = began

    async def _campaign(self) -> None:
        """Wait until this broker leads, and then tell the others again and again."""
        while True:
            with suppress(errors.LeaseNotFound):
                async with self._store.election(ELECTION).campaign(self._id, ttl_ms=ELECTION_MS):
                    while True:
                        await self._store.put("/cluster/leader", int(self._id))
                        await moment(time.monotonic() + LEADER_S / self._speed)

    async def _report(self, _: int) -> None:
        report = {"timestamp": time.monotonic(), "topics": "v" * (200 + 175 * len(self._topics))}
        await self._store.put(f"{LOAD}/{self._id}", report)

    async def _save_cursor(self, turn: int) -> None:
        topic = self._reliable[turn % len(self._reliable)]
        written = await self._store.put(f"/topics{topic}/subscriptions/s/cursor", turn)
        if self._mirror is not None:
            answered = time.monotonic()
            await self._mirror.wait(written.revision, TIMEOUT_MS)
            self._measured["mirror"].append(time.monotonic() - answered)

    async def _read(self, _: int) -> None:
        assert self._mirror is not None
        keys = [f"/topics{topic}/delivery" for topic in random.choices(self._topics, k=READS)]
        began = time.monotonic()
        for key in keys:
            self._mirror[key]
        self._measured["read"].append((time.monotonic() - began) / READS)

    async def _follow(self, watch: AsyncWatch, seen: Seen) -> None:
        async for event in watch:
            seen.take(event)
            if event.key.startswith(LOAD):
                self._measured["watch"].append(time.monotonic() - event.value["timestamp"])

    async def compare(self) -> None:
        """Wait until its watches have shown all that the store has now."""
        for prefix, seen in self._seen.items():
            stored = await self._store.get_prefix(prefix, keys_only=True)
            while any(seen.versions.get(record.key, 0) < record.version for record in stored):
                await moment(time.monotonic() + 0.01)


async def serve(first: str, topics: str, speed: str, endpoints: str) -> None:
    """The program."""
    measured: Measured = defaultdict(list)
    async with asyncio.TaskGroup() as tasks:
        brokers = [
            Broker(int(first) + number, int(topics), float(speed), endpoints.split(","), measured)
            for number in range(BROKERS)
        ]
        running = [tasks.create_task(broker.run()) for broker in brokers]
        for broker in brokers:
            await broker.ready.wait()
        print('"ready"', flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            if line == "compare\n":
                for broker in brokers:
                    await broker.compare()
            print(json.dumps(measured | {"cpu": [time.process_time()]}), flush=True)
            measured.clear()
        for task in running:
            task.cancel()


class Brokers(Program):
    """The program, seen from outside."""

    MODULE = "tests.bench.broker_mix"

    def answer(self) -> Any:
        """The next line that it prints."""
        return json.loads(until(self.lines, "brokers to respond", LONG_S)[0])

    def ask(self, line: str) -> None:
        """Send it a line."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n")
        self._process.stdin.flush()


class Readers:
    """The watches of some mirrors, read by a thread.

    If the order of the revisions is wrong, the thread ends with an error.
    """

    def __init__(self, endpoints: list[str], mirrors: int) -> None:
        self._load = LoadGenerator(endpoints, mirrors, TIMEOUT_MS, Keyring())
        self._load.watch(["/"] * mirrors)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._load.receive_events, args=(self._ended.is_set, LONG_S))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()
        self._load.close()

    def check(self) -> None:
        """Raises BrokenPromise if the thread has ended."""
        if not self._thread.is_alive():
            raise BrokenPromise("a watch of the whole store was closed, or its revisions were out of order")


class Look(NamedTuple):
    """What was measured with so many brokers."""

    brokers: int
    topics: int
    """Of each."""
    found: Measured
    nodes_cores: float
    brokers_cores: float

    @property
    def late(self) -> bool:
        """Whether there are too many."""
        return max(self.ms(name, 0.99) for name in TIMED) > LATE_MS

    def ms(self, name: str, share: float) -> float:
        """Milliseconds that this share of them did not exceed."""
        return self.found[name][int(share * (len(self.found[name]) - 1))] * 1_000

    def row(self) -> list[str]:
        """For the table."""
        return [
            f"{self.brokers:,}",
            f"{self.brokers * self.topics:,}",
            *(f"{self.ms(name, 0.5):,.1f}, {self.ms(name, 0.99):,.1f}" for name in TIMED),
            f"{self.nodes_cores:.2f}",
            f"{self.brokers_cores:.2f}",
        ]


class Trial:
    """The cluster and its brokers."""

    def __init__(self, directory: Path, cluster: RealCluster, scale: Scale) -> None:
        self.topics = scale.of(TOPICS)
        self._speed = min(SPEED_MAX, 1 / scale.share)
        self._directory = directory
        self._endpoints = cluster.endpoints
        self._programs: list[Brokers] = []
        self._readers: list[Readers] = []
        self._stack = ExitStack()
        with cluster.store() as store:
            self._nodes = node_processes(store)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def brokers(self) -> int:
        """How many there are."""
        return len(self._programs) * BROKERS

    def grow(self) -> None:
        """Start ten brokers, or half as many as there are, and wait until they serve."""
        for _ in range(max(1, len(self._programs) // 2)):
            log = self._directory / f"brokers{self.brokers}.log"
            arguments = (self.brokers, self.topics, self._speed, ",".join(self._endpoints))
            readers = Readers(self._endpoints, BROKERS - (not self._programs))
            self._readers.append(self._stack.enter_context(readers))
            self._programs.append(self._stack.enter_context(Brokers(log, *map(str, arguments))))
            self._programs[-1].answer()

    def _ask(self, line: str) -> list[Any]:
        for program in self._programs:
            program.ask(line)
        return [program.answer() for program in self._programs]

    def _measured(self) -> Measured:
        """What all brokers have measured since the last call, in ascending order."""
        found: Measured = defaultdict(list)
        for answer in self._ask("measured"):
            for name, values in answer.items():
                found[name] += values
        return {name: sorted(values) for name, values in found.items()}

    def look(self) -> Look:
        """Let them work for a while."""
        lasts_s = REPORT_S / self._speed
        before = self._measured()
        with CpuMeter(self._nodes) as cost:
            waited(lasts_s)
        found = self._measured()
        assert cost.nodes_s is not None, "a process of a node restarted"
        brokers_s = cost.generator_s + sum(found["cpu"]) - sum(before["cpu"])
        return Look(self.brokers, self.topics, found, cost.nodes_s / lasts_s, brokers_s / lasts_s)

    def check(self) -> None:
        """Raises BrokenPromise if a watch does not match the store."""
        for readers in self._readers:
            readers.check()
        try:
            self._ask("compare")
        except AssertionError:
            raise BrokenPromise("a watch does not match the store") from None


HEAD = ["brokers", "topics", *(f"{name}, ms" for name in TIMED), "cores of the nodes", "of the brokers"]
"""Of each time, the median and 99 %."""


def danube(directory: Path, scale: Scale) -> Iterator[str]:
    """ten Danube brokers with 100 topics each, then more brokers until requests are late"""
    looks: list[Look] = []
    with RealCluster(directory, log_level="warning") as cluster, Trial(directory, cluster, scale) as trial:
        while not looks or not looks[-1].late:
            trial.grow()
            looks.append(trial.look())
            if not looks[-1].late:
                trial.check()
            yield f"{trial.brokers} brokers: {'late' if looks[-1].late else 'all guarantees held'}"
    yield markdown([HEAD, *(look.row() for look in looks)])
    first, *_ = looks
    yield f"The nodes use {first.nodes_cores / BROKERS:.1%} of a core for each of the first ten brokers."
    yield f"A broker can read {1e3 / first.ms('read', 0.5):,.0f} records per second from its mirror."
    enough = max((look.brokers for look in looks if not look.late), default=0)
    yield f"Nothing was late with {enough} brokers. They share the cores with the nodes, which could take more alone."


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
