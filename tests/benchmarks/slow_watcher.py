"""A watcher that reads one event per second, under a load of 1,000 puts per second.

It must not increase the memory use of its node or its own process, or delay other clients. It receives every event in
order. If the next event has been compacted, it gets `Compacted` and resumes after the compaction. At the end it reads
at full speed, and only then reaches the events that its connection had not buffered.

    python -m tests.benchmarks.slow_watcher ENDPOINT SECONDS  the watcher, slow for SECONDS; prints what it receives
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

from danube_raft import MetadataStore
from danube_raft.errors import Compacted
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import MIB, WAIT_LIMIT_S, Measurement
from tests.benchmarks.systems import Scale
from tests.support.nodes.pipelined_writer import PipelinedWriter
from tests.support.nodes.real_cluster import ClusterNode, RealCluster
from tests.support.nodes.real_node import until

DURATION_S = 300
PUTS_PER_S = 1_000
KEYS = 1_000
HISTORY_EVENTS = 100_000
EVENT_INTERVAL_S = 1.0
PREFIX = "/cursors/"


def watch_slowly(endpoint: str, duration_s: float) -> None:
    """Print one event per second for `duration_s`, then at full speed. Also print each `Compacted` error."""
    revision = 1
    end = time.monotonic() + duration_s
    with MetadataStore(endpoint) as store:
        while True:
            try:
                with store.watch(PREFIX, from_revision=revision + 1) as watch:
                    for event in watch:
                        revision = event.revision
                        print("event", revision, flush=True)
                        if time.monotonic() < end:
                            threading.Event().wait(EVENT_INTERVAL_S)
            except Compacted as error:
                revision = error.details
                print("compacted", revision, flush=True)


def check_slow_watcher_output(lines: list[str]) -> tuple[int, int]:
    """Check that only compacted events are missing. Returns the numbers of events and of compactions."""
    expected = 2
    compactions = 0
    for line in lines:
        kind, revision = line.split()
        if kind == "compacted":
            compactions += 1
            expected = int(revision) + 1
        elif int(revision) != expected:
            raise GuaranteeViolation(f"the slow watcher got revision {revision}, but {expected} was the next")
        else:
            expected += 1
    return len(lines) - compactions, compactions


class SlowWatcher:
    """Runs `watch_slowly` in a child process."""

    def __init__(self, endpoint: str, duration_s: float, log: Path) -> None:
        self._log = log
        command = [sys.executable, "-m", "tests.benchmarks.slow_watcher", endpoint, str(duration_s)]
        with log.open("wb") as output:
            self._process = subprocess.Popen(command, stdout=output)

    def lines(self) -> list[str]:
        """Return all lines that the watcher has printed."""
        return self._log.read_text().splitlines()

    def memory_mib(self) -> float:
        """Return the resident memory of the process, in MiB."""
        assert self._process.poll() is None, "the slow watcher has exited"
        return float(psutil.Process(self._process.pid).memory_info().rss / MIB)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()


class FastWatcher:
    """Follows the same keys as fast as it can, in a thread."""

    def __init__(self, endpoint: str) -> None:
        self.lags: list[float] = []
        """The seconds from sending each put to receiving its event."""
        self.last_revision = 0
        self._store = MetadataStore(endpoint, raw=True)
        self._watch = self._store.watch(PREFIX, from_revision=2)
        self._thread = threading.Thread(target=self._consume_events, daemon=True)
        self._thread.start()

    def _consume_events(self) -> None:
        for event in self._watch:
            self.lags.append(time.monotonic() - float(event.value))
            self.last_revision = event.revision

    def close(self) -> None:
        """Close the watch."""
        self._watch.close()
        self._thread.join()
        self._store.close()


def slow_watcher(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """a watcher reads one event per second under 1,000 puts/s for five minutes"""
    duration_s = DURATION_S * scale.share
    history = scale.apply(HISTORY_EVENTS)
    with RealCluster(directory, log_level="warning", history_max_events=history) as cluster:
        leader = cluster.await_leader()
        node, idle_node = (each for each in cluster.nodes if each is not leader)
        with (
            closing(FastWatcher(node.endpoint)) as fast,
            closing(PipelinedWriter(node.endpoint)) as pipe,
            SlowWatcher(node.endpoint, duration_s, directory / "slow.log") as slow,
        ):
            puts = ((f"{PREFIX}t{number % KEYS}", b"%-256f" % time.monotonic()) for number in itertools.count())
            end = time.monotonic() + duration_s
            pipe.pace(puts, PUTS_PER_S, until=lambda: len(slow.lines()) > 1)
            memory_before = slow.memory_mib()
            pipe.pace(puts, PUTS_PER_S, until=lambda: time.monotonic() >= end)
            memory = [_kv_server_memory_mib(each) for each in (node, idle_node)]
            memory_growth = slow.memory_mib() - memory_before
            put_count = len(pipe.latencies)
            until(lambda: fast.last_revision == put_count + 1, "the last event at the fast watcher")
            if len(fast.lags) != put_count:
                raise GuaranteeViolation(f"the fast watcher got {len(fast.lags)} events of {put_count} puts")
            until(
                lambda: slow.lines()[-1] == f"event {fast.last_revision}",
                "the last event at the slow watcher",
                WAIT_LIMIT_S,
            )
            events, compactions = check_slow_watcher_output(slow.lines())
    yield Measurement("puts", put_count / duration_s, "/s")
    yield Measurement("received in total by the slow watcher", events, "events")
    yield Measurement("the slow watcher got Compacted", compactions, "times")
    yield Measurement("its memory growth while it was slow", memory_growth, "MiB", 10)
    yield Measurement("memory of its node", memory[0], "MiB")
    yield Measurement("excess over a node without watchers", memory[0] - memory[1], "MiB", 30)
    for label, seconds in (("puts", pipe.latencies), ("events at a fast watcher", fast.lags)):
        sorted_seconds = sorted(seconds)
        for quantile in (0.5, 0.99, 1):
            yield Measurement(
                f"{label}, {quantile:.0%} within", sorted_seconds[int(quantile * (put_count - 1))] * 1e3, "ms"
            )


def _kv_server_memory_mib(node: ClusterNode) -> float:
    server = node.child("kv-server")
    assert server is not None, f"the kv-server of {node.name} has exited"
    return float(server.memory_info().rss / MIB)


if __name__ == "__main__":
    watch_slowly(sys.argv[1], float(sys.argv[2]))
