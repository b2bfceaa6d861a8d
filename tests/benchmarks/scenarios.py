"""The scenarios of `scripts/bench`: each starts real nodes, fills them, and yields what it measured."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple, Self

import psutil

from danube_raft_cli.bench.cpu_time import CpuMeter
from tests.benchmarks.systems import Scale
from tests.support.nodes.pipelined_writer import PipelinedWriter
from tests.support.nodes.real_cluster import ClusterNode, RealCluster
from tests.support.nodes.real_node import PROCESSES, RealNode, until

MIB = 1 << 20
WAIT_LIMIT_S = 300.0
SAMPLE_INTERVAL_S = 0.05
BASELINE_S = 3.0
UNREACHABLE_LOG_BYTES = 1 << 40


class Measurement(NamedTuple):
    """A measured value, which must stay below its target if it has one."""

    label: str
    value: float
    unit: str
    target: float | None = None

    @property
    def meets_target(self) -> bool:
        """Whether the value is below the target, or there is no target."""
        return self.target is None or self.value < self.target

    def __str__(self) -> str:
        text = f"{self.label}: {self.value:,.1f} {self.unit}"
        if self.target is None:
            return text
        return f"{text} (target below {round(self.target, 1):,.10g}){'' if self.meets_target else ' MISSED'}"


class PeakSampler:
    """Samples a value periodically in a thread, and keeps the maximum."""

    def __init__(self, read: Callable[[], float]) -> None:
        self.value = 0.0
        self.cpu_s = 0.0
        """The CPU time that the sampling has used."""
        self._read = read
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def _sample(self) -> None:
        while not self._stop.wait(SAMPLE_INTERVAL_S):
            self.value = max(self.value, self._read())
            self.cpu_s = time.thread_time()

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()


def directory_bytes(path: Path) -> int:
    """Return the disk usage of the files below a directory."""
    size = 0
    for file in path.rglob("*"):
        try:
            if file.is_file():
                size += file.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return size


def snapshot_files(node: RealNode) -> list[Path]:
    """Return the node's completed snapshots, the newest last."""
    return sorted((node.data_dir / "snapshots").glob("*.snap"))


def _rss_mib(process: psutil.Process | None) -> float:
    try:
        return 0.0 if process is None else process.memory_info().rss / MIB
    except psutil.NoSuchProcess:
        return 0.0


def _generate_puts(key_count: int, value_bytes: int, prefix: str = "/topics/default/t") -> Iterator[tuple[str, bytes]]:
    value = b"v" * value_bytes
    return ((f"{prefix}{number}", value) for number in range(key_count))


def _measure_puts(
    endpoint: str,
    nodes: Sequence[RealNode],
    puts: Iterator[tuple[str, bytes]],
    samplers: Sequence[PeakSampler] = (),
) -> Iterator[Measurement]:
    """Send all puts, and yield their rate and the CPU time per put of the nodes and of the load generator.

    `samplers` run concurrently in this process, so their CPU time is subtracted.
    """
    children = [node.child(name) for node in nodes for name in PROCESSES]
    cpu_time = CpuMeter([child for child in children if child is not None])
    started_at = time.monotonic()
    with closing(PipelinedWriter(endpoint)) as pipe, cpu_time:
        count = pipe.write(puts)
    yield Measurement("rate", count / (time.monotonic() - started_at), "puts/s")
    assert cpu_time.nodes_cpu_s is not None, "a process of a node restarted"
    generator_s = cpu_time.generator_cpu_s - sum(sampler.cpu_s for sampler in samplers)
    yield Measurement("CPU time of the nodes", cpu_time.nodes_cpu_s / count * 1e6, "µs per put")
    yield Measurement("CPU time of the load generator", generator_s / count * 1e6, "µs per put")


def million_keys(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """a million keys of 256 bytes on one node: size, latency while a snapshot is written, restart"""
    key_count = scale.apply(1_000_000)
    # Disable automatic snapshots.
    node = RealNode(directory / "n0", snapshot_log_bytes=UNREACHABLE_LOG_BYTES, slow_request_ms=0)
    with node:
        yield from _measure_puts(node.endpoint, [node], _generate_puts(key_count, 256))
        yield Measurement("kv-server's memory", _rss_mib(node.child("kv-server")), "MiB", 1_200)
        yield from _measure_snapshot(node, key_count)
        yield Measurement("kv-server's memory after the snapshot", _rss_mib(node.child("kv-server")), "MiB", 1_200)
        node.stop()
        started_at = time.monotonic()
        node.start()
        with node.store(timeout_ms=60_000) as store:
            store.get("/topics/default/t0")
            yield Measurement("restart to the first read", time.monotonic() - started_at, "s", 15)
        yield Measurement("kv-server's memory after the restart", _rss_mib(node.child("kv-server")), "MiB", 1_200)


def _measure_snapshot(node: RealNode, key_count: int) -> Iterator[Measurement]:
    """Send 5,000 puts/s before and during a snapshot, and yield their latency and the snapshot's cost."""
    snapshots_before = len(snapshot_files(node))
    puts = itertools.cycle(_generate_puts(min(key_count, 10_000), 256))
    baseline_until = time.monotonic() + BASELINE_S
    with (
        closing(PipelinedWriter(node.endpoint)) as pipe,
        PeakSampler(lambda: _rss_mib(node.child("kv-server"))) as server_memory,
    ):
        pipe.pace(puts, 5_000, lambda: time.monotonic() > baseline_until)
        baseline_latencies = sorted(pipe.latencies)
        pipe.latencies.clear()
        deadline = time.monotonic() + WAIT_LIMIT_S
        started_at = time.monotonic()
        with node.store() as store:
            store.snapshot_take()
        pipe.pace(puts, 5_000, lambda: len(snapshot_files(node)) > snapshots_before or time.monotonic() > deadline)
        duration_s = time.monotonic() - started_at
    assert len(snapshot_files(node)) > snapshots_before, "no snapshot was written"
    latencies = sorted(pipe.latencies)
    yield Measurement("maximum write latency before the snapshot", baseline_latencies[-1] * 1e3, "ms")
    yield Measurement("snapshot duration", duration_s, "s")
    yield Measurement("maximum write latency during the snapshot", latencies[-1] * 1e3, "ms", 300)
    yield Measurement("p99.9 write latency during the snapshot", latencies[-len(latencies) // 1_000 - 1] * 1e3, "ms")
    yield Measurement("kv-server's peak memory during the snapshot", server_memory.value, "MiB")
    yield Measurement("snapshot size", snapshot_files(node)[-1].stat().st_size / 1e6, "MB", 450)


def endless_overwrites(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """10 million puts of 256 bytes to 1,000 keys, three nodes: size of the data directories"""
    put_count = scale.apply(10_000_000)
    with RealCluster(directory, slow_request_ms=0, log_level="warning") as cluster:
        leader = cluster.await_leader()
        samplers = [PeakSampler(lambda node=node: directory_bytes(node.data_dir) / 1e6) for node in cluster.nodes]  # type: ignore[misc]
        for sampler in samplers:
            sampler.__enter__()
        overwrites = itertools.islice(itertools.cycle(_generate_puts(1_000, 256)), put_count)
        yield from _measure_puts(leader.endpoint, cluster.nodes, overwrites, samplers)
        for sampler in samplers:
            sampler.__exit__()
        for node, sampler in zip(cluster.nodes, samplers, strict=True):
            yield Measurement(f"peak size of the data directory of {node.name}", sampler.value, "MB", 400)


def lagging_node(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """a state of 200 MB is sent as one snapshot to a node that was down, while writes continue"""
    key_count = scale.apply(200_000)
    with RealCluster(directory, slow_request_ms=0, snapshot_backoff_max_ms=2_000) as cluster:
        leader = cluster.await_leader()
        lagging_follower = cluster.follower()
        lagging_follower.kill_all()
        with closing(PipelinedWriter(leader.endpoint)) as pipe:
            pipe.write(_generate_puts(key_count, 1_000))
            applied_index = _status(cluster, leader)["applied_index"]
            with leader.store() as store:
                # Repeat the request, because a snapshot that started earlier does not cover this index.
                until(lambda: store.snapshot_take(applied_index)[1], "a snapshot of all writes", WAIT_LIMIT_S)
            pipe.latencies.clear()
            # `restart` would block until the node has caught up, which is the time to measure.
            started_at = time.monotonic()
            lagging_follower.spawn()
            target_index = _status(cluster, leader)["commit_index"]
            # Poll in another thread, because a node that does not respond yet would delay the writes.
            with PeakSampler(lambda: _applied_index(cluster, lagging_follower)) as applied_sampler:
                pipe.pace(
                    itertools.cycle(_generate_puts(1_000, 1_000)),
                    1_000,
                    lambda: applied_sampler.value >= target_index or time.monotonic() > started_at + WAIT_LIMIT_S,
                )
                duration_s = time.monotonic() - started_at
        assert applied_sampler.value >= target_index, "the lagging node never caught up"
        lagging_follower.await_ready()
        yield Measurement("time from start until caught up", duration_s, "s")
        yield Measurement("maximum write latency during catch-up", max(pipe.latencies) * 1e3, "ms")
        snapshot_bytes = sum(path.stat().st_size for path in snapshot_files(lagging_follower)[-1:])
        yield Measurement("snapshot received (0 if the log was sufficient)", snapshot_bytes / 1e6, "MB")


def _status(cluster: RealCluster, node: ClusterNode) -> dict[str, Any]:
    status: dict[str, Any] = until(lambda: cluster.status(node), f"the status of {node.name}")
    return status


def _applied_index(cluster: RealCluster, node: ClusterNode) -> int:
    status = cluster.status(node)
    return 0 if status is None else int(status["applied_index"])


SCENARIOS: dict[str, Callable[[Path, Scale], Iterator[Measurement]]] = {
    "million": million_keys,
    "overwrites": endless_overwrites,
    "lagging": lagging_node,
}
