"""The setup that danube-raft and etcd share in a comparison: local nodes, and the network between them."""

from __future__ import annotations

import abc
import json
import os
import selectors
import statistics
import subprocess
import tempfile
import timeit
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import ClassVar, NamedTuple, Self

import psutil

from tests.benchmarks.build import ROOT, build_go_program
from tests.support.faults.hung_disk import open_disks, start_on_disk

Figures = dict[str, float]
"""What a run measured. Each name ends with its unit."""

DANUBE, ETCD, BASELINE = "danube-raft", "etcd", "baseline"
ORDINARY_DELAY_MS, ORDINARY_FSYNC_MS = 1, 2
"""The network with this round trip stands for an ordinary cluster, so its disks are emulated too."""


def sum_cpu_s(processes: Sequence[psutil.Process]) -> float:
    """The CPU time of these processes so far, and of their children that have exited."""
    total = 0.0
    for process in processes:
        try:
            total += sum(process.cpu_times()[:4])
        except psutil.NoSuchProcess:
            continue  # Its parent accounts for it.
    return total


class Scale(NamedTuple):
    """The fraction of the full workload to run, as set by `--share`."""

    share: float

    def apply(self, count: int) -> int:
        """Scale a count, to a minimum of 1."""
        return max(1, round(count * self.share))


class Selection(NamedTuple):
    """What a scenario with several rows measures, as set by the options of the same names."""

    tree: Path
    rounds: int
    rows: Sequence[str] | None
    shapes: Sequence[str] | None
    baseline: Path | None = None
    alone: bool = False

    def has_row(self, name: str) -> bool:
        """Whether the row is measured."""
        return not self.rows or name in self.rows


class System(abc.ABC):
    """Running nodes, from `__enter__` to `__exit__`. Nodes are identified by their number, from 0.

    `delay_ms` is the round trip that a proxy adds between the nodes. `tree` is the checkout whose product is measured.
    """

    name: ClassVar[str]

    def __init__(self, directory: Path, delay_ms: int = 0, tree: Path = ROOT, node_count: int = 3) -> None:
        self.directory = directory
        self.delay_ms = delay_ms
        self.tree = tree
        self.node_count = node_count
        self.emulation: Figures = {}
        """The round trip of the proxy and the time of an emulated fsync, if there are any, measured without load."""
        self.etcd_endpoints: list[str] = []
        self.native_endpoints: list[str] = []
        """The endpoints for the store's own Python and Rust clients."""
        self.release_variables: dict[str, str] = {}
        """The environment variables that make the nodes and the Python client run an earlier release."""
        self._emulators = [psutil.Process()]
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self.directory.mkdir(exist_ok=True)
        try:
            if self.delay_ms == ORDINARY_DELAY_MS:
                self._start_on_emulated_disk()
            else:
                self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start_on_emulated_disk(self) -> None:
        # The default selector rounds each timeout up to a millisecond.
        (disk,) = self._stack.enter_context(open_disks(1, selectors.SelectSelector()))
        disk.latency_s = ORDINARY_FSYNC_MS / 1e3
        with tempfile.TemporaryFile() as file:
            times_s = start_on_disk(disk, lambda: timeit.repeat(lambda: os.fsync(file), number=1, repeat=21))
        self.emulation["fsync_ms"] = statistics.median(times_s) * 1e3
        start_on_disk(disk, self._start)
        assert disk.delayed_call_count > len(times_s), "the nodes bypass the emulated disk"

    def _advertised_addresses(self, listen_addresses: Sequence[str]) -> list[str]:
        """The addresses at which peers reach these listeners. Starts the proxy if there is a delay."""
        if not self.delay_ms:
            return list(listen_addresses)
        command = [build_go_program("delay"), f"{self.delay_ms}ms", *listen_addresses]
        proxy = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self._stack.callback(proxy.kill)
        report = json.loads(proxy.stdout.readline())
        self.emulation["round_trip_ms"] = report["round_trip_ms"]
        self._emulators.append(psutil.Process(proxy.pid))
        return report["addresses"]

    def cpu_s(self) -> float:
        """The CPU time of all nodes so far, including child processes that write or wrote snapshots."""
        return sum_cpu_s(self.processes())

    def emulation_cpu_s(self) -> float:
        """The CPU time so far of the proxy, and of this process, which completes the emulated fsyncs."""
        return sum_cpu_s(self._emulators)

    def count_snapshots(self) -> int | None:
        """The number of snapshots that the running nodes have written, or None if the store is not instrumented."""
        return None

    @abc.abstractmethod
    def _start(self) -> None:
        """Start the nodes, register their cleanup in `_stack`, and wait for a leader."""

    @abc.abstractmethod
    def processes(self) -> list[psutil.Process]:
        """The processes of all nodes."""

    @abc.abstractmethod
    def await_leader(self) -> int:
        """Wait until the nodes agree on a leader, and return it."""

    @abc.abstractmethod
    def kill(self, node: int) -> None:
        """Send SIGKILL to all processes of a node, without waiting."""

    @abc.abstractmethod
    def restart(self, node: int) -> None:
        """Start a killed node, and wait until it follows the leader."""
