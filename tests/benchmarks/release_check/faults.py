"""Every shipped client under every single fault of `scripts/bench sick-node`, and bursts of large puts.

Both versions run a case at the same time, each with its own nodes and clients, so they meet the same noise.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.build import BENCH_DIR, find_req_example
from tests.benchmarks.release_check.verdict import Figure, Plan, Round, Tolerance
from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.batch import Job, run_jobs
from tests.benchmarks.sick_node.client_log import parse_log
from tests.benchmarks.sick_node.cluster import NATIVE_PORT, create_cluster
from tests.benchmarks.sick_node.command import CLIENTS, prepare_load
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, LoadProgram, Setup, measure, run_loads
from tests.benchmarks.sick_node.report import RELEASE, REQ
from tests.benchmarks.sick_node.scenarios import KINDS, parse_scenarios
from tests.benchmarks.systems import DANUBE
from tests.support.compatibility.release import CHECKOUT, Release
from tests.support.histories.history import OK
from tests.support.nodes.real_node import send_signal

NODE_COUNT = 3
REQUESTS_PER_S, WARM_UP_S, DURATION_S = 5, 1, 10
"""At this rate, a core carries the two clusters of a case. A fault outlasts two TTLs of the leases."""
BURST_PUT_COUNT, BURST_VALUE_BYTES, BURST_FSYNC_S = 40, 100_000, 1.0
JUDGED_FIGURES = {
    "failed_percent": ("failed %", Tolerance(1.1, 1)),
    "lost_leases": ("lost leases", Tolerance()),
    "slow_s": ("recovery s", Tolerance(1.1, 0.5)),
    "watch_lag_s": ("watch lag s", Tolerance(1.1, 0.5)),
    "burst_s": ("last response s", Tolerance(1.1, 0.5)),
    "new_connections": ("connections", Tolerance(1.25, 3)),
}
"""The recovery time is the total time of slow requests, which one late outlier does not change much."""
ACCEPTED_LOSSES = {("leader-frozen", REQ, "watch_lag_s"): Tolerance(1, 35)}
"""Since 0.9.0, a REQ watch needs a whole poll to notice a frozen node, which saves most of its idle requests."""
REPLACED_FIGURES = {("leader-quota:20", REQ, "watch_lag_s"): ("put_to_event_s", "put to event s")}
"""A REQ watch waits out an election before it leaves a lagging node. The watch lag starts at a put's response, so it
would grow if puts recovered sooner, although no event arrived later."""


class Burst(NamedTuple):
    """Large puts that one client starts at once: on slow disks, or else at the first of several frozen followers."""

    client: str
    frozen_count: int = 0

    @property
    def name(self) -> str:
        """The name on the command line."""
        return "burst:frozen" if self.frozen_count else f"burst:{self.client}"


CASES = {
    **{case.name: case for name, kind in KINDS.items() if not kind.worker_count for case in parse_scenarios(name)},
    **{case.name: case for case in (Burst("asyncio"), Burst(REQ), Burst("asyncio", frozen_count=2))},
}
"""The closed loops are left out, because they measure throughput, and would starve the other cases of a batch."""


def measure_faults(release: Release, plan: Plan) -> Iterator[Round]:
    """One round of each of these cases. A repetition has only the suspect clients, which is quicker."""
    versions = {RELEASE: release, DANUBE: CHECKOUT}
    jobs = [_prepare_job(name, plan[name], system, version) for name in plan for system, version in versions.items()]
    runs = []
    for run in run_jobs(jobs, batch_size=len(versions) * len(os.sched_getaffinity(0))):
        print(f"{run.case}, {run.system}, {run.client}: {_describe(run)}", flush=True)
        runs.append(run)
    for name in plan:
        old, new = ([run for run in runs if (run.case, run.system) == (name, system)] for system in versions)
        figures = ([figure for run in each for figure in _select_figures(run)] for each in (old, new))
        yield Round(name, *figures, has_violation=any(run.is_violation for run in new))


def _prepare_job(name: str, clients: Collection[str], system: str, version: Release) -> Job:
    case, node_count = CASES[name], NODE_COUNT
    if isinstance(case, Burst):
        node_count = max(node_count, 2 * case.frozen_count + 1)
        arguments = case.client, find_req_example(version), str(BURST_VALUE_BYTES)
        command = [sys.executable, BENCH_DIR / "python" / "burst.py", *arguments]
        measure_case, loads = _measure_burst, [LoadProgram(case.client, command, NATIVE_PORT, version.variables)]
    else:
        measure_case, loads = measure, [prepare_load(each, version) for each in CLIENTS if each in (clients or CLIENTS)]
    return Job(measure_case, Setup(system, [version] * node_count, loads, REQUESTS_PER_S, WARM_UP_S, DURATION_S), case)


def _measure_burst(setup: Setup, burst: Burst, log_dir: Path, await_batch: Callable[[], object]) -> list[Run]:
    with create_cluster(setup.nodes, log_dir) as cluster:
        cluster.await_leader(BATCH_START_WAIT_S)
        await_batch()
        leader = cluster.await_leader()
        nodes = sorted(cluster.nodes, key=lambda node: node != leader, reverse=burst.frozen_count > 0)
        with run_loads(cluster, setup, nodes, BURST_PUT_COUNT, log_dir):
            for disk in cluster.disks:
                disk.latency_s = 0 if burst.frozen_count else BURST_FSYNC_S
            for node in nodes[: burst.frozen_count]:
                send_signal(cluster.list_processes(node), signal.SIGSTOP)
                cluster.disruption_count += 1
        assert cluster.has_met_fault, "the fault did not act"
    puts = parse_log((log_dir / f"{burst.client}.out").read_text()).operations
    assert len(puts) == BURST_PUT_COUNT, f"the client reported {len(puts)} of {BURST_PUT_COUNT} puts"
    figures = {
        "failed_percent": 100 * sum(put.outcome != OK for put in puts) / len(puts),
        "burst_s": max(put.ended_at - put.started_at for put in puts),
    }
    return [Run(burst.name, setup.system, figures, len(setup.nodes), burst.client)]


def _select_figures(run: Run) -> Iterator[Figure]:
    for key, (name, tolerance) in JUDGED_FIGURES.items():
        if key in run.figures:
            cell = run.case, run.client, key
            judged_key, label = REPLACED_FIGURES.get(cell, (key, name))
            yield Figure(run.case, run.client, label, run.figures[judged_key], ACCEPTED_LOSSES.get(cell, tolerance))


def _describe(run: Run) -> str:
    return "; ".join(f"{figure.name} {figure.value:.3g}" for figure in _select_figures(run)) or "failed"
