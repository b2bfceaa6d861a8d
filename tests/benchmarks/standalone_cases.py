"""The cases of `scripts/bench --compare` that have no counterpart in etcd. They run only if they are named."""

from __future__ import annotations

import contextlib
import math
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from danube_raft.client.core.keyring import Keyring
from danube_raft_cli.bench.load import LoadGenerator as Connections
from tests.benchmarks.clients import GO, Load, fill, run
from tests.benchmarks.danube_cluster import DanubeCluster
from tests.benchmarks.systems import Figures, Scale
from tests.support.nodes.real_cluster import hold_for
from tests.support.nodes.real_node import RealNode

PUT_LOAD = Load("put", clients=300)
PUT_DURATION_S = 10.0
KEYS = 1_000_000
WATCHERS = 10_000
WATCHER_CONNECTIONS = 100
OPEN_TIMEOUT_MS = 60_000
SETTLE_S = 3.0
IDLE_S = 20.0
COMMAND_RUNS = 5


def measure_many_keys(directory: Path, scale: Scale) -> Figures:
    """Compare the put throughput with a million keys to the throughput with a thousand, on the same nodes."""
    with DanubeCluster(directory) as nodes:
        baseline = _measure_puts(nodes, PUT_LOAD, scale)
        key_count = max(PUT_LOAD.keys, scale.apply(KEYS))
        fill(nodes, key_count)
        many_keys_figures = _measure_puts(nodes, PUT_LOAD._replace(keys=key_count), scale)
    return _compare_throughput(baseline, many_keys_figures)


def measure_idle_watchers(directory: Path, scale: Scale) -> Figures:
    """Compare the put throughput with idle watchers on other keys to the throughput without watchers."""
    with DanubeCluster(directory) as nodes:
        baseline = _measure_puts(nodes, PUT_LOAD, scale)
        with _idle_watches(nodes, scale.apply(WATCHERS)):
            with_watchers = _measure_puts(nodes, PUT_LOAD, scale)
    return _compare_throughput(baseline, with_watchers)


def _measure_puts(nodes: DanubeCluster, load: Load, scale: Scale) -> Figures:
    return run(nodes, GO, load, max(1.0, PUT_DURATION_S * scale.share))


def _compare_throughput(before: Figures, after: Figures) -> Figures:
    rates = before["ops_per_s"], after["ops_per_s"]
    return {"before_per_s": rates[0], "after_per_s": rates[1], "kept_percent": rates[1] / rates[0] * 100}


@contextlib.contextmanager
def _idle_watches(nodes: DanubeCluster, count: int) -> Iterator[None]:
    """Open watches on prefixes that get no writes, and keep them alive in a thread."""
    stop = threading.Event()
    with contextlib.closing(
        Connections(nodes.cluster.endpoints, WATCHER_CONNECTIONS, OPEN_TIMEOUT_MS, Keyring(key_file=""))
    ) as connections:
        connections.watch([f"/idle/{number}/" for number in range(count)])
        keep_alive_thread = threading.Thread(target=connections.receive_events, args=(stop.is_set, math.inf))
        keep_alive_thread.start()
        try:
            yield
        finally:
            stop.set()
            keep_alive_thread.join()


def measure_idle_cpu(directory: Path, scale: Scale) -> Figures:
    """Measure the CPU usage of all processes of three nodes without clients."""
    with DanubeCluster(directory) as nodes:
        hold_for(SETTLE_S)
        cpu_before_s, started_at = nodes.cpu_s(), time.monotonic()
        hold_for(max(1.0, IDLE_S * scale.share))
        return {"core_percent": (nodes.cpu_s() - cpu_before_s) / (time.monotonic() - started_at) * 100}


def measure_empty_node_start(directory: Path, _: Scale) -> Figures:
    """Measure the time from the start of an empty node until it prints "ready"."""
    with RealNode(directory / "n0") as node:
        return {"ready_s": time.monotonic() - node.started_at}


def measure_get_command(directory: Path, _: Scale) -> Figures:
    """Measure the median run time of the command `danube-raft get`."""
    with RealNode(directory / "n0") as node:
        with node.store() as store:
            store.put("/a", 1)
        durations = []
        for _number in range(COMMAND_RUNS):
            started_at = time.monotonic()
            command = node.command("get", "/a", "--endpoints", node.endpoint)
            subprocess.run(command, check=True, capture_output=True)
            durations.append(time.monotonic() - started_at)
    return {"took_s": statistics.median(durations)}


STANDALONE_CASES: dict[str, Callable[[Path, Scale], Figures]] = {
    "many-keys": measure_many_keys,
    "idle-watchers": measure_idle_watchers,
    "idle": measure_idle_cpu,
    "empty-node": measure_empty_node_start,
    "get-command": measure_get_command,
}
