"""One run of a combination of faults: from when on do the healthy nodes serve?

The load programs have this interface:

    PROGRAM ENDPOINTS KEY RATE BYTES

A program has one client for each endpoint, with a timeout of 5 s, which never uses another node. It sends puts
n = 0, 1, 2… to KEY, each through endpoint n modulo their number. They start at RATE per second and endpoint, whether or
not earlier ones have completed. A value is n, a space, and random bytes up to BYTES. A linearizable get through the
next endpoint follows each acknowledged put.

When its standard input closes, the program cancels its requests and exits. It prints the `ready`, `put` and `get` lines
of `client_log.py`.
"""

from __future__ import annotations

import math
import random
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.client_log import ClientLog, check_log, parse_log
from tests.benchmarks.sick_node.cluster import create_cluster
from tests.benchmarks.sick_node.combinations import LEADER, Combination
from tests.benchmarks.sick_node.faults import Injection
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, Setup, run_loads
from tests.benchmarks.systems import Figures
from tests.support.histories.history import OK, PUT, Operation

MAX_PUT_S = 1.0
MAX_BASELINE_MS = 500
FIRST_SERVES, ALL_SERVE = "first_serves_s", "all_serve_s"
"""A run lacks such a figure if the time is never."""


def measure_availability(
    setup: Setup, combination: Combination, log_dir: Path, await_batch: Callable[[], object]
) -> list[Run]:
    """Like `measurement.measure`, for a combination and a setup with one client."""
    (load,) = setup.loads
    with create_cluster(setup.nodes, log_dir) as cluster, ThreadPoolExecutor() as threads:
        cluster.await_leader(BATCH_START_WAIT_S)
        await_batch()
        leader = cluster.await_leader()
        nodes = [leader, *random.sample([node for node in cluster.nodes if node != leader], len(cluster.nodes) - 1)]
        healthy_nodes = [node for position, node in enumerate(nodes) if position not in combination.sick_positions]
        with run_loads(cluster, setup, healthy_nodes, combination.put_bytes, log_dir):
            threading.Event().wait(setup.warm_up_s)
            assert cluster.await_leader() == leader, "the leader changed too early"
            first_term, start = cluster.fetch_term(), time.time()
            end = start + setup.duration_s
            (log_dir / "fault.log").write_text(
                f"{combination.describe()}\nL, F1… are the nodes {nodes}\n{healthy_nodes=} {start=} {end=}\n"
            )
            periodic_faults = []
            for fault in combination.faults:
                links = [(nodes[sender], nodes[receiver]) for sender, receiver in fault.list_links(len(nodes))]
                injection = Injection(cluster, nodes[fault.position], leader, fault.magnitude, end, links)
                if fault.kind.is_periodic:
                    periodic_faults.append(threads.submit(fault.kind.inject, injection))
                else:
                    fault.kind.inject(injection)
            if combination.large_put_bytes:
                cluster.start_put(leader, combination.large_put_bytes)
            injection.wait(math.inf)
            new_terms = cluster.fetch_term(healthy_nodes) - first_term
        for future in periodic_faults:
            future.result()
        # A link between two followers may be unused.
        assert cluster.has_met_fault or LEADER not in combination.sick_positions, "the fault did not act"
    log = parse_log((log_dir / f"{load.client}.out").read_text())
    check_log(log)
    figures = compute_serving_times(log, len(healthy_nodes), start, end)
    figures |= {"new_terms": new_terms, "first_leader": leader, "baseline_ms": compute_baseline_ms(log, start)}
    return [Run(combination.name, setup.system, figures, len(nodes), load.client)]


def compute_baseline_ms(log: ClientLog, start: float) -> float:
    """The median latency of the puts before the faults. Raises AssertionError if it is too high for a measurement."""
    puts = [each for each in log.operations if each.kind == PUT and each.ended_at < start]
    baseline_ms = 1000 * statistics.median(put.ended_at - put.started_at for put in puts)
    assert baseline_ms < MAX_BASELINE_MS, f"puts took {baseline_ms:.0f} ms before the faults: the machine is overloaded"
    return baseline_ms


def compute_serving_times(log: ClientLog, endpoint_count: int, start: float, end: float) -> Figures:
    """When the first and the last endpoint served. A put counts only if the faults lasted until it was overdue."""
    puts = [each for each in log.operations if each.kind == PUT and start <= each.started_at < end - MAX_PUT_S]
    times = [
        _find_serving_time([put for put in puts if put.written[1] % endpoint_count == endpoint], start)
        for endpoint in range(endpoint_count)
    ]
    return {name: time_s for name, time_s in ((FIRST_SERVES, min(times)), (ALL_SERVE, max(times))) if time_s < math.inf}


def _find_serving_time(puts: Sequence[Operation], start: float) -> float:
    assert puts, "the client started no put during the fault"
    serves_at = math.inf
    for put in reversed(puts):
        if put.outcome != OK or put.ended_at - put.started_at >= MAX_PUT_S:
            return serves_at - start
        serves_at = put.started_at
    return 0.0
