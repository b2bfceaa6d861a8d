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

from real_cluster import waited
from real_node import RealNode

from danube_raft.client.core.keyring import Keyring
from danube_raft_cli.bench.load import LoadGenerator as Connections
from tests.bench.clients import GO, Load, fill, run
from tests.bench.danube import Danube
from tests.bench.systems import Figures, Scale

PUTS = Load("put", clients=300)
PUTS_S = 10.0
KEYS = 1_000_000
WATCHERS = 10_000
WATCHER_CONNECTIONS = 100
OPEN_MS = 60_000
SETTLED_S = 3.0
IDLE_S = 20.0
COMMANDS = 5


def many_keys(directory: Path, scale: Scale) -> Figures:
    """The throughput with a million keys, of that with a thousand on the same nodes."""
    with Danube(directory) as nodes:
        few = _puts(nodes, PUTS, scale)
        keys = max(PUTS.keys, scale.of(KEYS))
        fill(nodes, keys)
        many = _puts(nodes, PUTS._replace(keys=keys), scale)
    return _kept(few, many)


def idle_watchers(directory: Path, scale: Scale) -> Figures:
    """The throughput while watchers wait for changes of other keys, of that without them."""
    with Danube(directory) as nodes:
        without = _puts(nodes, PUTS, scale)
        with _watching(nodes, scale.of(WATCHERS)):
            beside = _puts(nodes, PUTS, scale)
    return _kept(without, beside)


def _puts(nodes: Danube, load: Load, scale: Scale) -> Figures:
    return run(nodes, GO, load, max(1.0, PUTS_S * scale.share))


def _kept(before: Figures, after: Figures) -> Figures:
    rates = before["ops_per_s"], after["ops_per_s"]
    return {"before_per_s": rates[0], "after_per_s": rates[1], "kept_percent": rates[1] / rates[0] * 100}


@contextlib.contextmanager
def _watching(nodes: Danube, count: int) -> Iterator[None]:
    """Watches on prefixes that nobody writes to. A thread keeps them alive."""
    ended = threading.Event()
    with contextlib.closing(
        Connections(nodes.cluster.endpoints, WATCHER_CONNECTIONS, OPEN_MS, Keyring(key_file=""))
    ) as connections:
        connections.watch([f"/idle/{number}/" for number in range(count)])
        keeper = threading.Thread(target=connections.receive_events, args=(ended.is_set, math.inf))
        keeper.start()
        try:
            yield
        finally:
            ended.set()
            keeper.join()


def idle(directory: Path, scale: Scale) -> Figures:
    """The processor time of three nodes without clients, all their processes included."""
    with Danube(directory) as nodes:
        waited(SETTLED_S)
        processes = [process for node in nodes.cluster.nodes for process in node.family()]

        def used() -> float:
            return sum(sum(process.cpu_times()[:2]) for process in processes)

        before, begin = used(), time.monotonic()
        waited(max(1.0, IDLE_S * scale.share))
        return {"core_percent": (used() - before) / (time.monotonic() - begin) * 100}


def empty_node(directory: Path, _: Scale) -> Figures:
    """From the start of a node without data to its line "ready"."""
    with RealNode(directory / "n0") as node:
        return {"ready_s": time.monotonic() - node.started_at}


def get_command(directory: Path, _: Scale) -> Figures:
    """`danube-raft get`, as a script calls it."""
    with RealNode(directory / "n0") as node:
        with node.store() as store:
            store.put("/a", 1)
        took = []
        for _number in range(COMMANDS):
            begin = time.monotonic()
            command = node.command("get", "/a", "--endpoints", node.endpoint)
            subprocess.run(command, check=True, capture_output=True)
            took.append(time.monotonic() - begin)
    return {"took_s": statistics.median(took)}


ALONE: dict[str, Callable[[Path, Scale], Figures]] = {
    "many-keys": many_keys,
    "idle-watchers": idle_watchers,
    "idle": idle,
    "empty-node": empty_node,
    "get-command": get_command,
}
