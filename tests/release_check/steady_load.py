"""What users feel of a healthy cluster: each client's latency, and the nodes' CPU time and memory under a steady load.

The counts of `costs.py` miss whatever makes no call, such as a wait, a slower call or a leak. Times show that, but vary
with the machine's speed. So the clusters of both versions run throughout, and take short turns under load.

The latencies are those of each version's own clients, with one request in flight. The steady load comes from this
checkout's client for both versions, and starts its requests at a fixed rate.
"""

from __future__ import annotations

import asyncio
import random
import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from pathlib import Path

from danube_raft import AsyncMetadataStore
from tests.benchmarks.danube_cluster import DanubeCluster
from tests.release_check.client_program import CLIENTS, ClientProgram
from tests.release_check.verdict import Figure, Tolerance
from tests.support.compatibility.release import Release

COMMANDS = ("put", "get")
LATENCY_TURNS = 10
REQUESTS_PER_TURN = 15
LOAD_TURNS = 10
PUTS_PER_TURN = 150
PUT_INTERVAL_S = 1 / 150
"""Each put comes with a get and an event. That takes well under two cores, so the requests do not queue."""
KEY_COUNT = 100
VALUE_BYTES = 4_000
PREFIX = "/steady/"
MIB = 1 << 20

LATENCY_TOLERANCE = Tolerance(1.15, 0.1)
CPU_TOLERANCE = Tolerance(1.1)
MEMORY_TOLERANCE = Tolerance(1.05)
GROWTH_TOLERANCE = Tolerance(1.1, 3)
"""Nodes that keep another copy of each value grow by about 17 MiB more."""


class _Subject:
    """The running nodes of a version, and their figures so far."""

    def __init__(self, release: Release, directory: Path) -> None:
        self.release = release
        self.cluster = DanubeCluster(directory)
        self.cluster.release_variables = release.variables
        self.figures: list[Figure] = []

    def read_memory_mib(self) -> float:
        """The memory of all nodes, without the mapped files, which they share."""
        usages = [process.memory_info() for node in self.cluster.cluster.nodes for process in node.processes()]
        return sum(usage.rss - usage.shared for usage in usages) / MIB

    def add_latencies(self, case: str, client: str, times_s: dict[str, list[float]]) -> None:
        for command in COMMANDS:
            median_ms = statistics.median(times_s[command]) * 1e3
            self.figures.append(Figure(case, client, f"median {command} ms", median_ms, LATENCY_TOLERANCE))


def _measure_latencies(subjects: Sequence[_Subject], client: str) -> None:
    times_s = {subject: defaultdict(list) for subject in subjects}
    with ExitStack() as stack:
        programs = {}
        for subject in subjects:
            release = subject.release
            program = ClientProgram(client, subject.cluster, release, f"/latency/{client}", release.variables)
            programs[subject] = stack.enter_context(closing(program))
            program.run("put")

        for _ in range(LATENCY_TURNS):
            for subject, program in programs.items():
                for command in COMMANDS:
                    times_s[subject][command] += [_time_command(program, command) for _ in range(REQUESTS_PER_TURN)]

    for subject in subjects:
        subject.add_latencies("one request at a time", client, times_s[subject])


def _time_command(program: ClientProgram, command: str) -> float:
    started_at = time.perf_counter()
    program.run(command)
    return time.perf_counter() - started_at


class _Load:
    """The steady load on one cluster."""

    def __init__(self, subject: _Subject, store: AsyncMetadataStore) -> None:
        self._subject = subject
        self._store = store
        self._random = random.Random(0)
        self._times_s: dict[str, list[float]] = defaultdict(list)
        self._cpu_before_s = subject.cluster.cpu_s()
        self._memory_before_mib = subject.read_memory_mib()

    async def run_turn(self) -> None:
        requests = []
        started_at = time.monotonic()
        for number in range(PUTS_PER_TURN):
            await asyncio.sleep(started_at + number * PUT_INTERVAL_S - time.monotonic())
            requests.append(asyncio.create_task(self._put_and_get(f"{PREFIX}{number % KEY_COUNT}")))
        await asyncio.gather(*requests)

    async def _put_and_get(self, key: str) -> None:
        await self._time_request("put", self._store.put(key, self._random.randbytes(VALUE_BYTES)))
        await self._time_request("get", self._store.get(key, consistency="linearizable"))

    async def _time_request(self, command: str, request: Awaitable[object]) -> None:
        started_at = time.perf_counter()
        await request
        self._times_s[command].append(time.perf_counter() - started_at)

    def add_figures(self) -> None:
        subject = self._subject
        cpu_ms = (subject.cluster.cpu_s() - self._cpu_before_s) * 1e3 / len(self._times_s["put"])
        memory_mib = subject.read_memory_mib()
        growth_mib = memory_mib - self._memory_before_mib

        subject.add_latencies("steady load", "asyncio", self._times_s)
        subject.figures += [
            Figure("steady load", "nodes", "CPU ms per put, get and event", cpu_ms, CPU_TOLERANCE),
            Figure("steady load", "nodes", "memory MiB", memory_mib, MEMORY_TOLERANCE),
            Figure("steady load", "nodes", "growth MiB", growth_mib, GROWTH_TOLERANCE),
        ]


async def _measure_load(subjects: Sequence[_Subject]) -> None:
    async with AsyncExitStack() as stack:
        loads = []
        for subject in subjects:
            store = await stack.enter_async_context(AsyncMetadataStore(_list_followers(subject.cluster), raw=True))
            await stack.enter_async_context(store.mirror(PREFIX))
            loads.append(_Load(subject, store))

        for _ in range(LOAD_TURNS):
            for load in loads:
                await load.run_turn()

        for load in loads:
            load.add_figures()


def _list_followers(cluster: DanubeCluster) -> list[str]:
    leader = cluster.await_leader()
    return [endpoint for node, endpoint in enumerate(cluster.native_endpoints) if node != leader]


def measure_steady_load(
    versions: Sequence[Release], directory: Path, clients: Sequence[str] = CLIENTS
) -> list[list[Figure]]:
    """The figures of each version. Raises BuildError, or one of `RUN_ERRORS` if the measurement fails."""
    subjects = [_Subject(version, directory / str(index)) for index, version in enumerate(versions)]
    with ExitStack() as stack:
        for subject in subjects:
            stack.enter_context(subject.cluster)
        for client in clients:
            _measure_latencies(subjects, client)
        asyncio.run(_measure_load(subjects))
    return [subject.figures for subject in subjects]
