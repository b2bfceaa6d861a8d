"""The load of Danube brokers. `scripts/bench danube` starts ten brokers, and adds more until requests are late.

    python -m tests.benchmarks.broker_load FIRST TOPICS SPEED ENDPOINTS     ten brokers

Each broker reproduces the requests observed from real Danube 0.15 brokers under message traffic, with the same rates
and the same key and value sizes. The only load that messages cause is the cursor updates of reliable subscriptions.
Each node serves a third of the brokers.

Every real broker mirrors the whole store, but here only the first does. `WatchDrainer` drains the watches of the other
mirrors and discards the events, because the brokers would otherwise use most of the machine.

The script prints `"ready"`. For each line on standard input, it prints the measurements since the previous line. If the
line is `await_watches`, it first waits until its watches have caught up with the store.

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

from danube_raft import AsyncMetadataStore, AsyncMirror, AsyncWatch, Event, Key, Record, errors, when
from danube_raft.client.core.keyring import Keyring
from danube_raft_cli.bench.cpu_time import CpuMeter, node_processes
from danube_raft_cli.bench.load import LoadGenerator
from tests.benchmarks.background_clients import WAIT_LIMIT_S, ClientProcess
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.systems import Scale
from tests.benchmarks.table import markdown_table
from tests.support.nodes.real_cluster import RealCluster, hold_for
from tests.support.nodes.real_node import until

BROKERS_PER_PROCESS = 10
"""The number of brokers in one process."""
TOPICS_PER_BROKER = 100
"""Each topic has a producer and a subscription. Every second topic is reliable, so it has a cursor."""
TTL_S, RENEW_INTERVAL_S = 32.0, 10.0
REPORT_INTERVAL_S = 30.0
CURSOR_INTERVAL_S = 10.0
LEADER_INTERVAL_S = 10.0
ELECTION, ELECTION_TTL_MS = "/danube-raft/brokers/leader", 10_000
READS_PER_TOPIC, READ_INTERVAL_S = 30, 1.0
"""The number of reads with which a broker loads a topic, and the interval at which the first broker repeats them."""
MAX_SPEED = 8.0
"""With a smaller `--share`, brokers have fewer topics, and all intervals shrink by up to this factor."""
REPORTED_LATENCIES = ("registration", "cursor", "watch", "mirror")
"""The reported latencies: of requests, from their scheduled time to the response, and the watch and mirror lag."""
P99_LIMIT_MS = 1_000
"""The cluster is overloaded if the p99 of any reported latency exceeds this limit."""
TIMEOUT_MS = 30_000
MIRROR_BYTES = 1 << 30
LOAD_PREFIX = "/cluster/load"
WATCHED_PREFIXES = (LOAD_PREFIX, "/cluster/unassigned", "/cluster/register", "/auth/")
"""The prefixes that every broker watches, in addition to its own topic assignments."""

Durations: TypeAlias = dict[str, list[float]]
"""Durations in seconds, by the name of the operation."""


class VersionTracker:
    """Tracks the version of each key in the events of a watch."""

    def __init__(self, records: Iterable[Record]) -> None:
        self.versions = {record.key: record.version for record in records}

    def apply(self, event: Event) -> None:
        """Apply the next event. Raises GuaranteeViolation if it repeats or skips a change of its key."""
        previous_version = self.versions.pop(event.key, 0)
        is_next = previous_version > 0
        if event.kind == "put":
            version = self.versions[event.key] = event.record.version
            is_next = version == previous_version + 1
        if not is_next:
            raise GuaranteeViolation(f"after version {previous_version} of {event.key}, a watch delivered {event}")


async def sleep_until(deadline: float) -> None:
    """Sleep until a time on the monotonic clock."""
    loop = asyncio.get_running_loop()
    timer = loop.create_future()
    loop.call_at(deadline, timer.set_result, None)
    await timer


class Broker:
    """Sends the requests of one Danube broker."""

    def __init__(self, number: int, topics: int, speed: float, endpoints: list[str], durations: Durations) -> None:
        self.ready = asyncio.Event()
        self._number = number
        self._id = str(10**18 + number)
        self._topics = [f"/default/b{number}-t{topic}" for topic in range(topics)]
        self._reliable_topics = self._topics[::2]
        self._speed = speed
        self._durations = durations
        first_endpoint = number % len(endpoints)
        self._store = AsyncMetadataStore(endpoints[first_endpoint:] + endpoints[:first_endpoint], timeout_ms=TIMEOUT_MS)
        self._mirror: AsyncMirror | None = None
        self._trackers: dict[str, VersionTracker] = {}
        self._tasks = asyncio.TaskGroup()
        self._renewed_at = 0.0

    async def run(self) -> None:
        """Generate the broker's load until the task is cancelled."""
        async with AsyncExitStack() as stack:
            await stack.enter_async_context(self._store)
            if self._number == 0:
                self._mirror = await stack.enter_async_context(self._store.mirror("/", max_bytes=MIRROR_BYTES))
            await stack.enter_async_context(self._tasks)
            await self._register(0)
            for prefix in (*WATCHED_PREFIXES, f"/cluster/brokers/{self._id}/"):
                records, _, watch = await self._store.list_and_watch(prefix)
                self._trackers[prefix] = VersionTracker(records)
                self._tasks.create_task(self._consume_watch(watch, self._trackers[prefix]))
            for topic in self._topics:
                await self._store.txn(when().then(*(Key(key).put(value) for key, value in self._topic_records(topic))))
            self._tasks.create_task(self._campaign())
            self._repeat("registration", RENEW_INTERVAL_S, self._register)
            self._repeat("load report", REPORT_INTERVAL_S, self._report_load)
            self._repeat("cursor", CURSOR_INTERVAL_S / len(self._reliable_topics), self._save_cursor)
            if self._mirror is not None:
                self._repeat("reads", READ_INTERVAL_S * self._speed, self._read)
            self.ready.set()

    def _repeat(self, name: str, interval_s: float, operation: Callable[[int], Awaitable[object]]) -> None:
        """Start `operation` at a fixed interval, even if earlier calls are still running, and record its latency."""

        async def run_once(iteration: int, scheduled_at: float) -> None:
            await operation(iteration)
            self._durations[name].append(time.monotonic() - scheduled_at)

        async def schedule() -> None:
            scheduled_at = time.monotonic() + random.random() * interval_s / self._speed
            for iteration in count(1):
                await sleep_until(scheduled_at)
                self._tasks.create_task(run_once(iteration, scheduled_at))
                scheduled_at += interval_s / self._speed

        self._tasks.create_task(schedule())

    # ---------------------------------------------------------------- operations

    def _topic_records(self, topic: str) -> Iterator[tuple[str, Any]]:
        """Yield the keys and values of a topic. The values are as long as real ones."""
        yield f"/cluster/brokers/{self._id}{topic}", None
        yield f"/namespaces/default/topics{topic}", None
        yield f"/topics{topic}/delivery", "Reliable"
        yield f"/topics{topic}/producers/{self._id}", "v" * 115
        yield f"/topics{topic}/subscriptions/s", "v" * 107
        yield f"/topics{topic}/subscriptions/s/failure_policy", "v" * 193

    async def _register(self, iteration: int) -> None:
        started_at, ttl_s = time.monotonic(), TTL_S / self._speed
        result = await self._store.put_with_ttl(f"/cluster/register/{self._id}", "v" * 148, round(ttl_s * 1_000))
        if iteration and not result.renewed and time.monotonic() < self._renewed_at + ttl_s:
            raise GuaranteeViolation(f"the registration of broker {self._number} expired early")
        self._renewed_at = started_at

    async def _campaign(self) -> None:
        """Wait until this broker leads, and then write its ID periodically."""
        while True:
            with suppress(errors.LeaseNotFound):
                async with self._store.election(ELECTION).campaign(self._id, ttl_ms=ELECTION_TTL_MS):
                    while True:
                        await self._store.put("/cluster/leader", int(self._id))
                        await sleep_until(time.monotonic() + LEADER_INTERVAL_S / self._speed)

    async def _report_load(self, _: int) -> None:
        report = {"timestamp": time.monotonic(), "topics": "v" * (200 + 175 * len(self._topics))}
        await self._store.put(f"{LOAD_PREFIX}/{self._id}", report)

    async def _save_cursor(self, iteration: int) -> None:
        topic = self._reliable_topics[iteration % len(self._reliable_topics)]
        result = await self._store.put(f"/topics{topic}/subscriptions/s/cursor", iteration)
        if self._mirror is not None:
            responded_at = time.monotonic()
            await self._mirror.wait(result.revision, TIMEOUT_MS)
            self._durations["mirror"].append(time.monotonic() - responded_at)

    async def _read(self, _: int) -> None:
        assert self._mirror is not None
        keys = [f"/topics{topic}/delivery" for topic in random.choices(self._topics, k=READS_PER_TOPIC)]
        started_at = time.monotonic()
        for key in keys:
            self._mirror[key]
        self._durations["read"].append((time.monotonic() - started_at) / READS_PER_TOPIC)

    async def _consume_watch(self, watch: AsyncWatch, tracker: VersionTracker) -> None:
        async for event in watch:
            tracker.apply(event)
            if event.key.startswith(LOAD_PREFIX):
                self._durations["watch"].append(time.monotonic() - event.value["timestamp"])

    async def await_watches(self) -> None:
        """Wait until the broker's watches have caught up with the store."""
        for prefix, tracker in self._trackers.items():
            records = await self._store.get_prefix(prefix, keys_only=True)
            while any(tracker.versions.get(record.key, 0) < record.version for record in records):
                await sleep_until(time.monotonic() + 0.01)


async def serve(first_broker: str, topics: str, speed: str, endpoints: str) -> None:
    """Run ten brokers, and serve the commands on standard input."""
    durations: Durations = defaultdict(list)
    async with asyncio.TaskGroup() as tasks:
        brokers = [
            Broker(int(first_broker) + number, int(topics), float(speed), endpoints.split(","), durations)
            for number in range(BROKERS_PER_PROCESS)
        ]
        broker_tasks = [tasks.create_task(broker.run()) for broker in brokers]
        for broker in brokers:
            await broker.ready.wait()
        print('"ready"', flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            if line == "compare\n":
                for broker in brokers:
                    await broker.await_watches()
            print(json.dumps(durations | {"cpu": [time.process_time()]}), flush=True)
            durations.clear()
        for task in broker_tasks:
            task.cancel()


class BrokersProcess(ClientProcess):
    """A child process that runs ten brokers."""

    MODULE = "tests.benchmarks.broker_load"

    def read_response(self) -> Any:
        """Wait for the next line of output, and return it decoded."""
        return json.loads(until(self.read_lines, "brokers to respond", WAIT_LIMIT_S)[0])

    def send_command(self, line: str) -> None:
        """Write a line to the standard input of the process."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{line}\n")
        self._process.stdin.flush()


class WatchDrainer:
    """Opens one watch of the whole store for each simulated mirror, and discards the events in a thread.

    The thread exits with an error if revisions arrive out of order.
    """

    def __init__(self, endpoints: list[str], mirror_count: int) -> None:
        self._load = LoadGenerator(endpoints, mirror_count, TIMEOUT_MS, Keyring())
        self._load.watch(["/"] * mirror_count)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._load.receive_events, args=(self._stop.is_set, WAIT_LIMIT_S))

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._load.close()

    def check(self) -> None:
        """Raises GuaranteeViolation if the thread has exited."""
        if not self._thread.is_alive():
            raise GuaranteeViolation("a watch of the whole store was closed, or its revisions were out of order")


class LoadSample(NamedTuple):
    """The measurements with one number of brokers."""

    brokers: int
    topics: int
    """The number of topics per broker."""
    durations: Durations
    nodes_cores: float
    brokers_cores: float

    @property
    def is_overloaded(self) -> bool:
        """Whether the p99 of any reported latency exceeds the limit."""
        return max(self.quantile_ms(name, 0.99) for name in REPORTED_LATENCIES) > P99_LIMIT_MS

    def quantile_ms(self, name: str, quantile: float) -> float:
        """Return a quantile of the durations of an operation, in milliseconds."""
        return self.durations[name][int(quantile * (len(self.durations[name]) - 1))] * 1_000

    def row(self) -> list[str]:
        """Return the row of the result table."""
        return [
            f"{self.brokers:,}",
            f"{self.brokers * self.topics:,}",
            *(
                f"{self.quantile_ms(name, 0.5):,.1f}, {self.quantile_ms(name, 0.99):,.1f}"
                for name in REPORTED_LATENCIES
            ),
            f"{self.nodes_cores:.2f}",
            f"{self.brokers_cores:.2f}",
        ]


class LoadBenchmark:
    """The cluster and its brokers."""

    def __init__(self, directory: Path, cluster: RealCluster, scale: Scale) -> None:
        self.topics = scale.apply(TOPICS_PER_BROKER)
        self._speed = min(MAX_SPEED, 1 / scale.share)
        self._directory = directory
        self._endpoints = cluster.endpoints
        self._processes: list[BrokersProcess] = []
        self._drainers: list[WatchDrainer] = []
        self._stack = ExitStack()
        with cluster.store() as store:
            self._nodes = node_processes(store)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def broker_count(self) -> int:
        """The number of running brokers."""
        return len(self._processes) * BROKERS_PER_PROCESS

    def add_brokers(self) -> None:
        """Start ten brokers, or half as many as are running, and wait until they are ready."""
        for _ in range(max(1, len(self._processes) // 2)):
            log = self._directory / f"brokers{self.broker_count}.log"
            arguments = (self.broker_count, self.topics, self._speed, ",".join(self._endpoints))
            drainer = WatchDrainer(self._endpoints, BROKERS_PER_PROCESS - (not self._processes))
            self._drainers.append(self._stack.enter_context(drainer))
            self._processes.append(self._stack.enter_context(BrokersProcess(log, *map(str, arguments))))
            self._processes[-1].read_response()

    def _query_all(self, line: str) -> list[Any]:
        for process in self._processes:
            process.send_command(line)
        return [process.read_response() for process in self._processes]

    def _collect_durations(self) -> Durations:
        """Return the durations that all brokers have measured since the last call, in ascending order."""
        durations: Durations = defaultdict(list)
        for response in self._query_all("measured"):
            for name, values in response.items():
                durations[name] += values
        return {name: sorted(values) for name, values in durations.items()}

    def measure(self) -> LoadSample:
        """Measure the brokers for one interval of their load reports."""
        duration_s = REPORT_INTERVAL_S / self._speed
        baseline = self._collect_durations()
        with CpuMeter(self._nodes) as cpu_time:
            hold_for(duration_s)
        durations = self._collect_durations()
        assert cpu_time.nodes_cpu_s is not None, "a process of a node restarted"
        brokers_s = cpu_time.generator_cpu_s + sum(durations["cpu"]) - sum(baseline["cpu"])
        return LoadSample(
            self.broker_count, self.topics, durations, cpu_time.nodes_cpu_s / duration_s, brokers_s / duration_s
        )

    def check(self) -> None:
        """Raises GuaranteeViolation if a watch does not match the store."""
        for drainer in self._drainers:
            drainer.check()
        try:
            self._query_all("compare")
        except AssertionError:
            raise GuaranteeViolation("a watch does not match the store") from None


HEADER = [
    "brokers",
    "topics",
    *(f"{name}, ms" for name in REPORTED_LATENCIES),
    "cores of the nodes",
    "cores of the brokers",
]
"""Each latency column has the median and the p99."""


def broker_load(directory: Path, scale: Scale) -> Iterator[str]:
    """ten Danube brokers with 100 topics each, then more brokers until requests are late"""
    samples: list[LoadSample] = []
    with RealCluster(directory, log_level="warning") as cluster, LoadBenchmark(directory, cluster, scale) as benchmark:
        while not samples or not samples[-1].is_overloaded:
            benchmark.add_brokers()
            samples.append(benchmark.measure())
            if not samples[-1].is_overloaded:
                benchmark.check()
            yield f"{benchmark.broker_count} brokers: {'late' if samples[-1].is_overloaded else 'all guarantees held'}"
    yield markdown_table([HEADER, *(sample.row() for sample in samples)])
    first, *_ = samples
    yield f"The nodes use {first.nodes_cores / BROKERS_PER_PROCESS:.1%} of a core for each of the first ten brokers."
    yield f"A broker can read {1e3 / first.quantile_ms('read', 0.5):,.0f} records per second from its mirror."
    max_brokers = max((sample.brokers for sample in samples if not sample.is_overloaded), default=0)
    yield f"Nothing was late with {max_brokers} brokers, although they share the cores with the nodes."


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
