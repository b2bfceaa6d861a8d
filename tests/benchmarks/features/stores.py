"""A running cluster with its data keys and its drivers.

The Go driver does the untimed chores on every store: it loads the data, deletes what a job wrote, and compacts the
history. After each chore, the harness waits until the nodes are idle, so that their background work does not slow
down the next job, which usually runs on another store.
"""

from __future__ import annotations

import itertools
import time

from tests.benchmarks.features.cases import SAMPLE_READERS, Case, draw_pauses, draw_value_bytes
from tests.benchmarks.features.drivers import Driver, Job
from tests.benchmarks.features.interfaces import GO, Command, Interface
from tests.benchmarks.systems import DANUBE, ETCD, System
from tests.support.nodes.real_cluster import hold_for

DATA_PREFIX, SAMPLE_PREFIX, SCRATCH_PREFIX = "/data/", "/sample/", "/scratch/"
IDLE_INTERVAL_S = 0.04
IDLE_CPU_S = 0.025
"""The CPU time of idle nodes within the interval. The kernel counts it in steps of 10 ms."""
MAX_SETTLE_S = 10.0


def store_argument(system: System) -> str:
    """The name by which drivers know the store. A baseline is danube-raft too."""
    return ETCD if system.name == ETCD else DANUBE


class Store:
    """One of the compared stores. Its methods raise DriverError."""

    def __init__(self, system: System, seed: int) -> None:
        self.system = system
        self._seed = seed
        self._leader = system.await_leader()
        self._drivers: dict[tuple[str, ...], Driver] = {}
        self._janitor = Driver(self._build_command(GO), system.directory)
        self._job_numbers = itertools.count()
        self._data_keys = 0
        self._data_revision = 0
        self._sample_revision = 0
        self._revision = 0
        self._compacted_revision = 0

    def close(self) -> None:
        """Stop all drivers."""
        for driver in (self._janitor, *self._drivers.values()):
            driver.stop()

    def driver(self, interface: Interface) -> Driver:
        """The driver of an interface, which other interfaces with the same command share."""
        command = self._build_command(interface)
        return self._drivers.setdefault(tuple(map(str, command)), Driver(command, self.system.directory))

    def prepare(self, case: Case) -> None:
        """Bring the store into the state that a case starts from."""
        self._revision = self._do_chore("clear-sample")
        if case.data_keys > self._data_keys:
            self._revision = self._do_chore("load", case.data_keys - self._data_keys)
            self._data_keys = case.data_keys
        if self._revision > self._compacted_revision:
            self._compacted_revision = self._data_revision = self._do_chore("compact")
            self._settle()
        if case.feature in SAMPLE_READERS:
            self._sample_revision = self._do_chore("fill-sample", case.size)
            self._settle()
        if case.feature == "list-old":
            self._data_revision = self._do_chore("overwrite", case.size)
            self._settle()

    def build_job(self, feature: str, size: int, seconds: float) -> Job:
        """A job with a new scratch prefix."""
        number = next(self._job_numbers)
        return Job(
            feature=feature,
            size=size,
            value_bytes=draw_value_bytes(self._seed),
            seed=self._seed,
            seconds=seconds,
            data=DATA_PREFIX,
            data_keys=self._data_keys,
            data_revision=self._data_revision,
            scratch=f"{SCRATCH_PREFIX}{number}/",
            sample=SAMPLE_PREFIX,
            sample_revision=self._sample_revision,
            pauses=draw_pauses(self._seed, number),
        )

    def clean_up(self, job: Job) -> None:
        """Delete what a job wrote."""
        revision_before = self._revision
        self._revision = self._janitor.run(job._replace(feature="clear"))["revision"]
        if self._revision > revision_before:
            self._settle()

    def _do_chore(self, name: str, size: int = 0) -> int:
        return self._janitor.run(self.build_job(name, size, seconds=0))["revision"]

    def _settle(self) -> None:
        deadline = time.monotonic() + MAX_SETTLE_S
        cpu_s = self.system.cpu_s()
        while time.monotonic() < deadline:
            hold_for(IDLE_INTERVAL_S)
            cpu_before_s, cpu_s = cpu_s, self.system.cpu_s()
            if cpu_s - cpu_before_s < IDLE_CPU_S:
                return

    def _build_command(self, interface: Interface) -> Command:
        system = self.system
        endpoints = system.etcd_endpoints if interface.uses_etcd_port else system.native_endpoints
        follower = self._leader + 1
        follower_first = [*endpoints[follower:], *endpoints[:follower]]
        name = store_argument(system)
        return [*interface.command(name, system.tree), name, ",".join(follower_first)]
