"""One run: start a new cluster and the load programs, inject a fault, and evaluate what the clients saw."""

from __future__ import annotations

import math
import os
import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.capture import join_streams, read_packets, start_capture
from tests.benchmarks.sick_node.client_log import check_log, parse_log
from tests.benchmarks.sick_node.cluster import Cluster, NodeProgram, build_environment, create_cluster
from tests.benchmarks.sick_node.faults import Injection, do_nothing
from tests.benchmarks.sick_node.figures import compute_figures, compute_timeline
from tests.benchmarks.sick_node.network import host_address
from tests.benchmarks.sick_node.scenarios import Scenario, Target
from tests.support.nodes.real_node import until

BATCH_START_WAIT_S = 180
"""How long a cluster may take to start, while it shares the CPUs with the others of its batch."""
LOAD_WAIT_S = 60
"""How long a load program may take to start or to exit."""
RENEWAL_PERIOD_S = 2.0
"""The longest time between two renewals of a lease of 5 s, which is the Go client's."""


class LoadProgram(NamedTuple):
    """A program with the interface that `client_log.py` or `availability.py` describes."""

    client: str
    command: Sequence[str | Path]
    port: int
    variables: dict[str, str]

    @property
    def key(self) -> str:
        """The key that only this program uses."""
        return f"/sick-node/{self.client}"


class Setup(NamedTuple):
    """What all runs on one store have in common."""

    system: str
    nodes: Sequence[NodeProgram]
    loads: Sequence[LoadProgram]
    requests_per_s: float
    warm_up_s: float
    duration_s: float


def measure(setup: Setup, scenario: Scenario, log_dir: Path, await_batch: Callable[[], object]) -> list[Run]:
    """Return one run for each client. Raises GuaranteeViolation, or AssertionError if a program fails.

    `await_batch` returns when all concurrent runs have started their nodes.
    """
    kind = scenario.kind
    with create_cluster(setup.nodes, log_dir, client_count=len(setup.loads)) as cluster, ExitStack() as stack:
        client_hosts = cluster.network.client_hosts
        captures = [stack.enter_context(start_capture(host)) for host in client_hosts]
        cluster.await_leader(BATCH_START_WAIT_S)
        await_batch()
        leader = cluster.await_leader()
        sick_node = leader if kind.is_at_leader else random.choice([node for node in cluster.nodes if node != leader])
        injection = Injection(cluster, sick_node, leader, scenario.magnitude, math.inf)
        first_term = cluster.fetch_term()
        if kind.target is Target.CONTROL:
            kind.inject(injection)  # A control is a steady state, so the clients never see anything else.
        with run_loads(cluster, setup, [sick_node, *injection.peers], kind.worker_count, log_dir):
            # The random part shifts the fault against lease renewals and other timers.
            threading.Event().wait(setup.warm_up_s + random.uniform(0, RENEWAL_PERIOD_S))
            assert kind.target is Target.CONTROL or cluster.await_leader() == leader, "the leader changed too early"
            connections_before = list(map(cluster.network.count_connections, client_hosts))
            start = time.time()
            end = start + setup.duration_s * kind.duration_factor
            (log_dir / "fault.log").write_text(f"{sick_node=} {leader=} {start=} {end=}\n")
            injection = injection._replace(ends_at=end)
            if kind.target is not Target.CONTROL:
                kind.inject(injection)
            injection.wait(math.inf)
            connections_after = list(map(cluster.network.count_connections, client_hosts))
            _repair(cluster)
            threading.Event().wait(setup.warm_up_s)  # The timeline also shows the recovery.
        # Otherwise a store that avoids the intercepted calls, for example, would pass as unaffected.
        assert cluster.has_met_fault or kind.inject is do_nothing, "the fault did not act"
        shared_figures = {"new_terms": cluster.fetch_term() - first_term, "load_average": os.getloadavg()[0]}
        streams = [join_streams(read_packets(capture)) for capture in captures]
    runs = []
    for load, traffic, before, after in zip(setup.loads, streams, connections_before, connections_after, strict=True):
        log = parse_log((log_dir / f"{load.client}.out").read_text())
        check_log(log)
        # The key also occurs in the names of the locks, and in the request that opens the watch.
        sent_count = traffic.count(load.key.encode()) - traffic.count(f"{load.key}-lock".encode()) - 1
        figures = compute_figures(log, start, end, sent_count) | {"new_connections": after - before} | shared_figures
        timeline = compute_timeline(log, start)
        runs.append(Run(scenario.name, setup.system, figures, len(setup.nodes), load.client, timeline=timeline))
    return runs


def _repair(cluster: Cluster) -> None:
    cluster.network.repair()
    for disk in cluster.disks:
        disk.latency_s = 0.0


@contextmanager
def run_loads(cluster: Cluster, setup: Setup, nodes: list[int], last_argument: int, log_dir: Path) -> Iterator[None]:
    """Run each load program on a host of its own during the block, with the endpoints in the order of `nodes`."""
    processes: dict[str, subprocess.Popen[bytes]] = {}

    def is_ready(client: str) -> bool:
        assert processes[client].poll() is None, f"the {client} client failed to start"
        return "ready\n" in (log_dir / f"{client}.out").read_text()

    with ExitStack() as stack:
        for load, host in zip(setup.loads, cluster.network.client_hosts, strict=True):
            endpoints = ",".join(f"{host_address(node)}:{load.port}" for node in nodes)
            with cluster.network.on_host(host):
                process = subprocess.Popen(
                    [*load.command, endpoints, load.key, str(setup.requests_per_s), str(last_argument)],
                    env=build_environment(load.variables),
                    stdin=subprocess.PIPE,
                    stdout=stack.enter_context((log_dir / f"{load.client}.out").open("w")),
                    stderr=stack.enter_context((log_dir / f"{load.client}.log").open("w")),
                )
            processes[load.client] = stack.enter_context(process)
            stack.callback(process.kill)
        until(lambda: all(map(is_ready, processes)), "the clients to start", LOAD_WAIT_S)
        yield
        for process in processes.values():
            process.stdin.close()
        until(lambda: all(each.poll() is not None for each in processes.values()), "the clients to exit", LOAD_WAIT_S)
        for client, process in processes.items():
            assert process.returncode == 0, f"the {client} client exited with code {process.returncode}"
