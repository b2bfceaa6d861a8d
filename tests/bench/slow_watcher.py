"""A watcher that reads one event per second, under a load of 1,000 puts per second.

It must not increase the memory use of its node or its own process, or delay other clients. It receives every event in
order. If the next event has been compacted, it gets `Compacted` and resumes after the compaction. At the end it reads
at full speed, and only then reaches the events that its connection had not buffered.

    python -m tests.bench.slow_watcher ENDPOINT SECONDS     the watcher, slow for SECONDS; prints what it receives
"""

from __future__ import annotations

import itertools
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Self

import psutil
from pipe import Pipe
from real_cluster import ClusterNode, RealCluster
from real_node import until

from danube_raft import MetadataStore
from danube_raft.errors import Compacted
from tests.bench.promises import BrokenPromise
from tests.bench.scenarios import LONG_S, MIB, Measure
from tests.bench.systems import Scale

LASTS_S = 300
RATE = 1_000
KEYS = 1_000
HISTORY = 100_000
EVENT_S = 1.0
PREFIX = "/cursors/"


def watch_slowly(endpoint: str, lasts_s: float) -> None:
    """Print one revision per second, later as many as there are, and each compaction that overtakes this watch."""
    revision = 1
    end = time.monotonic() + lasts_s
    with MetadataStore(endpoint) as store:
        while True:
            try:
                with store.watch(PREFIX, from_revision=revision + 1) as watch:
                    for event in watch:
                        revision = event.revision
                        print("event", revision, flush=True)
                        if time.monotonic() < end:
                            threading.Event().wait(EVENT_S)
            except Compacted as error:
                revision = error.details
                print("compacted", revision, flush=True)


def check_slow(lines: list[str]) -> tuple[int, int]:
    """Nothing may be left out silently. Returns the number of events and that of compactions."""
    expected = 2
    compactions = 0
    for line in lines:
        kind, revision = line.split()
        if kind == "compacted":
            compactions += 1
            expected = int(revision) + 1
        elif int(revision) != expected:
            raise BrokenPromise(f"the slow watcher got revision {revision}, but {expected} was the next")
        else:
            expected += 1
    return len(lines) - compactions, compactions


class SlowWatcher:
    """`watch_slowly` in a process of its own."""

    def __init__(self, endpoint: str, lasts_s: float, log: Path) -> None:
        self._log = log
        command = [sys.executable, "-m", "tests.bench.slow_watcher", endpoint, str(lasts_s)]
        with log.open("wb") as output:
            self._process = subprocess.Popen(command, stdout=output)

    def lines(self) -> list[str]:
        """What it has printed so far."""
        return self._log.read_text().splitlines()

    def memory(self) -> float:
        """In MiB."""
        assert self._process.poll() is None, "the slow watcher has ended"
        return float(psutil.Process(self._process.pid).memory_info().rss / MIB)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()


class QuickWatcher:
    """Follows the same keys as fast as it can, in a thread."""

    def __init__(self, endpoint: str) -> None:
        self.lags: list[float] = []
        """Seconds from when a put was sent until its event was here."""
        self.last = 0
        self._store = MetadataStore(endpoint, raw=True)
        self._watch = self._store.watch(PREFIX, from_revision=2)
        self._thread = threading.Thread(target=self._look, daemon=True)
        self._thread.start()

    def _look(self) -> None:
        for event in self._watch:
            self.lags.append(time.monotonic() - float(event.value))
            self.last = event.revision

    def close(self) -> None:
        """End the watch."""
        self._watch.close()
        self._thread.join()
        self._store.close()


def slow_watcher(directory: Path, scale: Scale) -> Iterator[Measure]:
    """a watcher reads one event per second under 1,000 puts/s for five minutes"""
    lasts_s = LASTS_S * scale.share
    history = scale.of(HISTORY)
    with RealCluster(directory, log_level="warning", history_max_events=history) as cluster:
        leader = cluster.await_leader()
        node, other = (each for each in cluster.nodes if each is not leader)
        with (
            closing(QuickWatcher(node.endpoint)) as quick,
            closing(Pipe(node.endpoint)) as pipe,
            SlowWatcher(node.endpoint, lasts_s, directory / "slow.log") as slow,
        ):
            puts = ((f"{PREFIX}t{number % KEYS}", b"%-256f" % time.monotonic()) for number in itertools.count())
            end = time.monotonic() + lasts_s
            pipe.pace(puts, RATE, until=lambda: len(slow.lines()) > 1)
            before = slow.memory()
            pipe.pace(puts, RATE, until=lambda: time.monotonic() >= end)
            memory = [_kv_memory(each) for each in (node, other)]
            gained = slow.memory() - before
            written = len(pipe.latencies)
            until(lambda: quick.last == written + 1, "the last event at the quick watcher")
            if len(quick.lags) != written:
                raise BrokenPromise(f"the quick watcher got {len(quick.lags)} events of {written} puts")
            until(
                lambda: slow.lines()[-1] == f"event {quick.last}",
                "the last event at the slow watcher",
                LONG_S,
            )
            events, compactions = check_slow(slow.lines())
    yield Measure("puts", written / lasts_s, "/s")
    yield Measure("received in total by the slow watcher", events, "events")
    yield Measure("the slow watcher got Compacted", compactions, "times")
    yield Measure("its memory growth while it was slow", gained, "MiB", 10)
    yield Measure("memory of its node", memory[0], "MiB")
    yield Measure("excess over a node without watchers", memory[0] - memory[1], "MiB", 30)
    for what, seconds in (("puts", pipe.latencies), ("events at a quick watcher", quick.lags)):
        ordered = sorted(seconds)
        for share in (0.5, 0.99, 1):
            yield Measure(f"{what}, {share:.0%} within", ordered[int(share * (written - 1))] * 1e3, "ms")


def _kv_memory(node: ClusterNode) -> float:
    server = node.child("kv-server")
    assert server is not None, f"the kv-server of {node.name} has ended"
    return float(server.memory_info().rss / MIB)


if __name__ == "__main__":
    watch_slowly(sys.argv[1], float(sys.argv[2]))
