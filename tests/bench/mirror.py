"""A mirror of 100,000 keys, compared with `get`: read speed, resource usage and lag.

    python -m tests.bench.mirror ENDPOINT     the application with the mirror; prints its measurements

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
from pipe import Pipe
from real_cluster import RealCluster

from danube_raft import Event, MetadataStore, Mirror
from tests.bench.promises import BrokenPromise
from tests.bench.scenarios import MIB, Measure
from tests.bench.systems import Scale

KEYS = 100_000
RATE = 5_000
LASTS_S = 10.0
READS = 1_000_000
GETS = 5_000
PREFIX = "/topics/"


def key_name(number: int) -> str:
    """One of the keys."""
    return f"{PREFIX}default/t{number}"


class Program:
    """What the program prints."""

    def __init__(self, endpoint: str) -> None:
        self._lags: list[float] = []
        self._reading = False
        self._store = MetadataStore(endpoint)
        before = self._memory()
        begun = time.monotonic()
        mirror = self._store.mirror(PREFIX, on_change=self._changed).open()
        tell("time to build the mirror", time.monotonic() - begun, "s")
        tell("measured memory of the mirror", self._memory() - before, "MiB")
        tell("size reported by the mirror", mirror.size_bytes / MIB, "MiB")
        self._measure_reads(mirror)
        for what in ("lag", "lag while a thread reads continuously"):
            self._measure_lag(mirror, what)
            self._reading = True
        mirror.wait(self._store.revision(consistency="linearizable"))
        expected = self._store.get_prefix(PREFIX, revision=mirror.revision)
        tell(
            "keys that differ from the store",
            sum(a != b for a, b in zip(mirror.values(), expected, strict=True)),
            "of them",
        )
        self._store.close()

    @staticmethod
    def _memory() -> float:
        return float(psutil.Process().memory_info().rss / MIB)

    def _changed(self, events: list[Event]) -> None:
        now = time.monotonic()
        self._lags += [now - event.value for event in events]

    def _measure_reads(self, mirror: Mirror) -> None:
        keys = [key_name(number % len(mirror)) for number in range(READS)]
        per_second("reads of the mirror", lambda: [mirror[key] for key in keys], READS)
        per_second("reads of the mirror with decoding", lambda: [mirror[key].value for key in keys], READS)
        per_second("reads with get", lambda: [self._store.get(key) for key in keys[:GETS]], GETS)

    def _measure_lag(self, mirror: Mirror, what: str) -> None:
        self._lags.clear()
        ended = threading.Event()
        reader = threading.Thread(target=self._read, args=(mirror, ended))
        reader.start()
        print("write", flush=True)
        sys.stdin.readline()
        ended.set()
        reader.join()
        ordered = sorted(self._lags)
        for share in (0.5, 0.99, 1):
            tell(f"{what}, {share:.0%} of the changes", ordered[int(share * (len(ordered) - 1))] * 1e3, "ms")

    def _read(self, mirror: Mirror, ended: threading.Event) -> None:
        keys = list(mirror)[:1_000]
        while self._reading and not ended.is_set():
            for key in keys:
                mirror[key]


def tell(what: str, value: float, unit: str) -> None:
    """Print a figure."""
    print(f"{what}\t{value}\t{unit}", flush=True)


def per_second(what: str, work: Callable[[], object], count: int) -> None:
    """Print how often this can be done in a second."""
    begun = time.monotonic()
    work()
    tell(what, count / (time.monotonic() - begun), "/s")


def mirror(directory: Path, scale: Scale) -> Iterator[Measure]:
    """a mirror of 100,000 keys, of which 5,000 change per second"""
    keys = scale.of(KEYS)
    puts = ((key_name(number % keys), b"%f" % time.monotonic()) for number in itertools.count())
    with (
        RealCluster(directory, log_level="warning") as cluster,
        closing(Pipe(cluster.await_leader().endpoint)) as pipe,
    ):
        pipe.write(itertools.islice(puts, keys))
        command = [sys.executable, "-m", "tests.bench.mirror", cluster.follower().endpoint]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:
            assert program.stdin is not None
            assert program.stdout is not None
            for line in program.stdout:
                if line == "write\n":
                    end = time.monotonic() + LASTS_S
                    pipe.pace(puts, RATE, until=lambda end=end: time.monotonic() >= end)  # type: ignore[misc]
                    program.stdin.write("\n")
                    program.stdin.flush()
                    continue
                what, value, unit = line.rstrip("\n").split("\t")
                if what.startswith("keys that differ") and float(value):
                    raise BrokenPromise(f"the mirror differs from the store in {value} keys")
                yield Measure(what, float(value), unit)
        if program.returncode:
            raise BrokenPromise("the mirror process failed")


if __name__ == "__main__":
    Program(sys.argv[1])
