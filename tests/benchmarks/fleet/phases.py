"""The phases that one fleet passes through, and their figures.

A phase ends as soon as its outcome is known. A wait that reaches its limit raises AssertionError, and the figures that
the phase has yielded until then remain valid. The docstrings of the phases appear in `--help`.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.benchmarks.fleet.clients import MEMBERS_PREFIX, SHARED_KEY, Clients, Counts
from tests.benchmarks.fleet.cluster import Cluster
from tests.support.nodes.real_cluster import hold_for
from tests.support.nodes.real_node import until

START_INTERVAL_S = 0.005
RENEWALS_PER_TTL = 3
STORM_CHECKPOINT_S = 45
OUTAGE_S = 10
CLOSE_S = 8
WRITE_PAUSE_S = 0.02

PhaseFigures = Iterator[tuple[str, float]]


class Fleet:
    """`size` clients on a serving cluster. No wait exceeds `limit_s`, beyond the time that it needs by design."""

    def __init__(self, cluster: Cluster, clients: Clients, size: int, ttl_s: int, limit_s: float) -> None:
        self._cluster = cluster
        self._clients = clients
        self._size = size
        self._renewal_interval_s = ttl_s / RENEWALS_PER_TTL
        self._limit_s = limit_s
        self._generations = itertools.count(1)
        self._empty_kib = cluster.measure_memory_kib()

    def start(self, ramp_s: float = 0) -> PhaseFigures:
        """start the clients, at most 200 at a time, or 40 with REQ"""
        started_at = time.monotonic()
        while self._clients.started_count < self._size:
            elapsed_s = time.monotonic() - started_at
            assert elapsed_s < ramp_s + self._limit_s, f"waited {elapsed_s:.0f} s for: all clients to start"
            due_count = int(self._size * elapsed_s / ramp_s) if elapsed_s < ramp_s else self._size
            max_count = self._clients.read_counts().ready + self._clients.program.max_starting_clients
            self._clients.grow(min(due_count, max_count))
            hold_for(START_INTERVAL_S)
        yield "convergence_s", self._await_convergence() - started_at

    def ramp(self) -> PhaseFigures:
        """like start, but over one renewal interval, so that the renewals are spread evenly"""
        return self.start(self._renewal_interval_s)

    def storm(self) -> PhaseFigures:
        """start all clients at once"""
        started_at = time.monotonic()
        self._clients.grow(self._size)
        checkpoint_at = started_at + STORM_CHECKPOINT_S
        self._await(lambda counts: counts.registered == self._size or time.monotonic() >= checkpoint_at, "registration")
        yield "registered_by_45_s", self._clients.read_counts().registered
        yield "convergence_s", self._await_convergence(extra_s=started_at - time.monotonic()) - started_at

    def idle(self) -> PhaseFigures:
        """measure the cost over whole renewal intervals"""
        counters = {"entries_per_s": self._cluster.count_entries}
        if self._cluster.is_native:
            counters["requests_per_s"] = self._cluster.count_requests
        counters |= {"node_cores": self._cluster.cpu_s, "client_cores": self._clients.cpu_s}
        samples = {name: (read(), time.monotonic()) for name, read in counters.items()}
        min_idle_s = self._clients.program.min_idle_s
        hold_for(min_idle_s + -min_idle_s % self._renewal_interval_s)
        for name, (value, sampled_at) in reversed(samples.items()):
            yield name, (counters[name]() - value) / (time.monotonic() - sampled_at)
        yield from self._measure_memory()

    def list_keys(self) -> PhaseFigures:
        """every client lists the keys of all clients, at once"""
        started_at, node_cpu_s, client_cpu_s = time.monotonic(), self._cluster.cpu_s(), self._clients.cpu_s()
        self._run_command("list")
        yield "listed_s", time.monotonic() - started_at
        yield "node_cpu_s", self._cluster.cpu_s() - node_cpu_s
        yield "client_cpu_s", self._clients.cpu_s() - client_cpu_s

    def list_beside_writes(self) -> PhaseFigures:
        """like list, while one writer changes a key of that range up to 50 times per second"""
        stop = threading.Event()

        def write() -> int:
            put_count = 0
            while not stop.wait(WRITE_PAUSE_S):
                put_count += self._cluster.put(f"{MEMBERS_PREFIX}writer", put_count)
            return put_count

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield from self.list_keys()
            finally:
                stop.set()
        yield "puts", writer.result()

    def restart(self) -> PhaseFigures:
        """kill all nodes, and start them again at once"""
        leases = self._cluster.fetch_leases(MEMBERS_PREFIX)
        self._cluster.kill(*self._cluster.hosts)
        started_at = time.monotonic()
        self._cluster.start(*self._cluster.hosts)
        yield "convergence_s", self._await_convergence() - started_at
        yield "lost_leases", self.count_lost_leases(leases)

    def outage(self) -> PhaseFigures:
        """kill all nodes, count the connection attempts of 10 s, and start the nodes again"""
        dial_count = self._clients.read_counts().dials
        self._cluster.kill(*self._cluster.hosts)
        hold_for(OUTAGE_S)
        yield "outage_dials", self._clients.read_counts().dials - dial_count
        started_at = time.monotonic()
        self._cluster.start(*self._cluster.hosts)
        yield "convergence_s", self._await_convergence() - started_at

    def failover(self) -> PhaseFigures:
        """kill the leader, start it again, then restart each node with SIGTERM; the clients converge after each"""
        leases = self._cluster.fetch_leases(MEMBERS_PREFIX)
        leader = self._cluster.hosts.await_leader()
        started_at = time.monotonic()
        self._cluster.kill(leader)
        yield "convergence_after_kill_s", self._await_convergence() - started_at
        self._cluster.start(leader)
        leader.await_serving()
        started_at = time.monotonic()
        for host in self._cluster.hosts:
            host.stop(wait_s=self._limit_s)
            self._cluster.start(host)
            host.await_serving()
            self._await_convergence()
        yield "rolling_restart_s", time.monotonic() - started_at
        yield "lost_leases", self.count_lost_leases(leases)

    def close(self) -> PhaseFigures:
        """kill the clients, and measure the nodes' memory 8 s later"""
        self._clients.close()
        hold_for(CLOSE_S)
        yield from self._measure_memory()

    def verify(self) -> PhaseFigures:
        """Check that a new put reaches every open watch, and that every client has a lease that it can renew.

        The first convergence does not show the former, because a late client finds that put in its list.
        """
        leases = self._cluster.fetch_leases(MEMBERS_PREFIX)
        self._await_convergence()
        yield "lost_leases", self.count_lost_leases(leases)

    def count_lost_leases(self, leases: set[str]) -> int:
        """The clients whose key has none of these leases in the store. A lease is at risk until its next renewal."""
        self._run_command("confirm", extra_s=self._renewal_interval_s)
        return self._size - len(leases & self._cluster.fetch_leases(MEMBERS_PREFIX))

    def _measure_memory(self) -> PhaseFigures:
        yield "kib_per_client_and_node", (self._cluster.measure_memory_kib() - self._empty_kib) / self._size

    def _run_command(self, command: str, extra_s: float = 0) -> None:
        expected_count = self._clients.read_counts().completed + self._size
        self._clients.broadcast(command)
        self._await(lambda counts: counts.completed == expected_count, f"all clients to {command}", extra_s)

    def _await_convergence(self, extra_s: float = 0) -> float:
        """Wait until every client has its lease and watches and has seen a new put, and return that time."""
        generation, is_written = next(self._generations), False

        def has_converged(counts: Counts) -> bool:
            nonlocal is_written
            is_written = is_written or self._cluster.put(SHARED_KEY, generation)
            return counts.ready == self._size and counts.generations == generation * self._size

        self._await(has_converged, "convergence", extra_s)
        return time.monotonic()

    def _await(self, condition: Callable[[Counts], bool], description: str, extra_s: float = 0) -> None:
        until(lambda: condition(self._clients.read_counts()), description, round(self._limit_s + extra_s))


FIRST_PHASES = {"start": Fleet.start, "ramp": Fleet.ramp, "storm": Fleet.storm}
PHASES = {
    **FIRST_PHASES,
    "idle": Fleet.idle,
    "list": Fleet.list_keys,
    "list-writes": Fleet.list_beside_writes,
    "restart": Fleet.restart,
    "outage": Fleet.outage,
    "failover": Fleet.failover,
    "close": Fleet.close,
}
