"""A mirror of 100,000 keys, compared with `get`: read speed, resource usage and lag.

    python -m tests.benchmarks.mirror ENDPOINT     the application with the mirror; prints its measurements

The mirror runs in its own process. It is measured when idle, then while 5,000 of its keys change per second, and then
while an application thread also reads continuously. Threads share the GIL, so a busy application receives changes
later.
"""

from __future__ import annotations

import itertools
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import psutil

from danube_raft import Event, MetadataStore, Mirror
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.scenarios import MIB, Measurement
from tests.benchmarks.systems import Scale
from tests.support.nodes.pipelined_writer import PipelinedWriter
from tests.support.nodes.real_cluster import RealCluster

KEYS = 100_000
PUTS_PER_S = 5_000
WRITE_DURATION_S = 10.0
READS = 1_000_000
GETS = 5_000
PREFIX = "/topics/"


def key_name(number: int) -> str:
    """Return the key with this number."""
    return f"{PREFIX}default/t{number}"


class MirrorApplication:
    """The application with the mirror. The constructor runs and prints all measurements."""

    def __init__(self, endpoint: str) -> None:
        self._lags: list[float] = []
        self._is_reader_busy = False
        self._store = MetadataStore(endpoint)
        memory_before = self._memory_mib()
        started_at = time.monotonic()
        mirror = self._store.mirror(PREFIX, on_change=self._record_lags).open()
        print_figure("time to build the mirror", time.monotonic() - started_at, "s")
        print_figure("measured memory of the mirror", self._memory_mib() - memory_before, "MiB")
        print_figure("size reported by the mirror", mirror.size_bytes / MIB, "MiB")
        self._measure_reads(mirror)
        for label in ("lag", "lag while a thread reads continuously"):
            self._measure_lag(mirror, label)
            self._is_reader_busy = True
        mirror.wait(self._store.revision(consistency="linearizable"))
        expected = self._store.get_prefix(PREFIX, revision=mirror.revision)
        print_figure(
            "keys that differ from the store",
            sum(a != b for a, b in zip(mirror.values(), expected, strict=True)),
            "keys",
        )
        self._store.close()

    @staticmethod
    def _memory_mib() -> float:
        return float(psutil.Process().memory_info().rss / MIB)

    def _record_lags(self, events: list[Event]) -> None:
        now = time.monotonic()
        self._lags += [now - event.value for event in events]

    def _measure_reads(self, mirror: Mirror) -> None:
        keys = [key_name(number % len(mirror)) for number in range(READS)]
        print_rate("reads of the mirror", lambda: [mirror[key] for key in keys], READS)
        print_rate("reads of the mirror with decoding", lambda: [mirror[key].value for key in keys], READS)
        print_rate("reads with get", lambda: [self._store.get(key) for key in keys[:GETS]], GETS)

    def _measure_lag(self, mirror: Mirror, label: str) -> None:
        self._lags.clear()
        stop = threading.Event()
        reader = threading.Thread(target=self._read, args=(mirror, stop))
        reader.start()
        print("write", flush=True)
        sys.stdin.readline()
        stop.set()
        reader.join()
        sorted_lags = sorted(self._lags)
        for quantile in (0.5, 0.99, 1):
            print_figure(
                f"{label}, {quantile:.0%} of the changes",
                sorted_lags[int(quantile * (len(sorted_lags) - 1))] * 1e3,
                "ms",
            )

    def _read(self, mirror: Mirror, stop: threading.Event) -> None:
        keys = list(mirror)[:1_000]
        while self._is_reader_busy and not stop.is_set():
            for key in keys:
                mirror[key]


def print_figure(label: str, value: float, unit: str) -> None:
    """Print a figure."""
    print(f"{label}\t{value}\t{unit}", flush=True)


def print_rate(label: str, work: Callable[[], object], count: int) -> None:
    """Run `work`, which performs `count` operations, and print their rate."""
    started_at = time.monotonic()
    work()
    print_figure(label, count / (time.monotonic() - started_at), "/s")


def mirror(directory: Path, scale: Scale) -> Iterator[Measurement]:
    """a mirror of 100,000 keys, of which 5,000 change per second"""
    key_count = scale.apply(KEYS)
    puts = ((key_name(number % key_count), b"%f" % time.monotonic()) for number in itertools.count())
    with (
        RealCluster(directory, log_level="warning") as cluster,
        closing(PipelinedWriter(cluster.await_leader().endpoint)) as pipe,
    ):
        pipe.write(itertools.islice(puts, key_count))
        command = [sys.executable, "-m", "tests.benchmarks.mirror", cluster.follower().endpoint]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            for line in process.stdout:
                if line == "write\n":
                    end = time.monotonic() + WRITE_DURATION_S
                    pipe.pace(puts, PUTS_PER_S, until=lambda end=end: time.monotonic() >= end)  # type: ignore[misc]
                    process.stdin.write("\n")
                    process.stdin.flush()
                    continue
                label, value, unit = line.rstrip("\n").split("\t")
                if label.startswith("keys that differ") and float(value):
                    raise GuaranteeViolation(f"the mirror differs from the store in {value} keys")
                yield Measurement(label, float(value), unit)
        if process.returncode:
            raise GuaranteeViolation("the mirror process failed")


if __name__ == "__main__":
    MirrorApplication(sys.argv[1])
