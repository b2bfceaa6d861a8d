"""Every shipped client under every single fault of `scripts/bench sick-node`, and bursts of large puts.

Both versions run a case at the same time, each with its own nodes and clients, so they meet the same noise.
A history that is not linearizable is a violation, and so is an event that never arrives.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.build import BENCH_DIR, find_req_example
from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.batch import Job, run_jobs
from tests.benchmarks.sick_node.client_log import parse_log
from tests.benchmarks.sick_node.cluster import NATIVE_PORT, create_cluster
from tests.benchmarks.sick_node.command import CLIENTS, prepare_load
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, LoadProgram, Setup, measure, run_loads
from tests.benchmarks.sick_node.report import GO, RELEASE, REQ
from tests.benchmarks.sick_node.scenarios import KINDS, parse_scenarios
from tests.benchmarks.systems import DANUBE
from tests.release_check.verdict import Figure, Plan, Round, Tolerance
from tests.support.compatibility.release import CHECKOUT, Release
from tests.support.histories.history import OK
from tests.support.nodes.real_node import send_signal

NODE_COUNT = 3
CLUSTERS_PER_CORE = 2
REQUESTS_PER_S = 5
"""At this rate, a core carries its clusters."""
WARM_UP_S = 1
DURATION_S = 10
"""A fault outlasts two TTLs of the leases."""
BURST_PUT_COUNT, BURST_VALUE_BYTES, BURST_FSYNC_S = 40, 100_000, 1.0
JUDGED_FIGURES = {
    "failed_percent": ("failed %", Tolerance(1.1, 1)),
    "lost_leases": ("lost leases", Tolerance()),
    "put_p50_ms": ("median put ms", Tolerance(1.5, 20)),
    "get_p50_ms": ("median get ms", Tolerance(1.5, 20)),
    "slow_s": ("recovery s", Tolerance(1.1, 0.5)),
    "put_to_event_s": ("put to event s", Tolerance(1.1, 0.5)),
    "burst_s": ("last response s", Tolerance(1.1, 0.5)),
    "new_connections": ("connections", Tolerance(1.25, 3)),
}
"""The recovery time is the total time of slow requests, which one late outlier does not change much.

The medians are coarse, because several clusters share the machine. `steady_load.py` measures them finely.

A watch is judged from the start of a put. The time from its response would grow if puts recovered sooner, although no
event arrived later.
"""
LEADER_KILLED = "leader-killed"
LEADER_KILLED_REQUESTS_PER_S = 15
"""The time to the next write is only as precise as the interval between two puts."""
LEADER_KILLED_FIGURES = {"write_gap_s": ("next write s", Tolerance(1.1, 0.2))}
ACCEPTED_LOSSES = {("0.9.0", LEADER_KILLED, REQ, "put_to_event_s"): Tolerance(1.1, 1.5)}
"""By release, case, client and figure. A REQ watch notices a killed node within a second, and in 0.9.0 at once."""
SILENT_WATCHES = {("forgotten", GO)}
"""By default, etcd's Go client sends nothing on a watch's connection, so no server can tell it that this is dead."""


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
    """One round of each of these cases. A repetition has only the clients and versions that it needs."""
    jobs = []
    # The pairs come first, so that no batch ends between the two versions of a case.
    for name, task in sorted(plan.items(), key=lambda item: not item[1].needs_release):
        if task.needs_release:
            jobs.append(_prepare_job(name, task.clients, RELEASE, release))
        jobs.append(_prepare_job(name, task.clients, DANUBE, CHECKOUT))

    runs = []
    for run in run_jobs(jobs, batch_size=CLUSTERS_PER_CORE * len(os.sched_getaffinity(0))):
        print(f"{run.case}, {run.system}, {run.client}: {_describe(run, release)}", flush=True)
        runs.append(run)

    for name in plan:
        yield build_round(name, release, [run for run in runs if run.case == name])


def build_round(name: str, release: Release, runs: Sequence[Run]) -> Round:
    """The round that these runs of a case make up, with one run for each client and version."""
    release_runs = [run for run in runs if run.system == RELEASE]
    checkout_runs = [run for run in runs if run.system == DANUBE]
    release_figures = _select_figures(release_runs, release) if release_runs else None
    has_violation = any(run.is_violation or _has_missed_events(run) for run in checkout_runs)
    return Round(name, release_figures, _select_figures(checkout_runs, release), has_violation)


def _has_missed_events(run: Run) -> bool:
    return run.figures.get("missing_events", 0) > 0 and (run.case, run.client) not in SILENT_WATCHES


def _prepare_job(name: str, clients: Collection[str], system: str, version: Release) -> Job:
    case = CASES[name]
    if isinstance(case, Burst):
        return _prepare_burst(case, system, version)
    loads = [prepare_load(each, version) for each in CLIENTS if each in (clients or CLIENTS)]
    requests_per_s = LEADER_KILLED_REQUESTS_PER_S if name == LEADER_KILLED else REQUESTS_PER_S
    return Job(measure, Setup(system, [version] * NODE_COUNT, loads, requests_per_s, WARM_UP_S, DURATION_S), case)


def _prepare_burst(burst: Burst, system: str, version: Release) -> Job:
    nodes = [version] * max(NODE_COUNT, 2 * burst.frozen_count + 1)
    arguments = burst.client, find_req_example(version), str(BURST_VALUE_BYTES)
    command = [sys.executable, BENCH_DIR / "python" / "burst.py", *arguments]
    load = LoadProgram(burst.client, command, NATIVE_PORT, version.variables)
    return Job(_measure_burst, Setup(system, nodes, [load], REQUESTS_PER_S, WARM_UP_S, DURATION_S), burst)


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


def _select_figures(runs: Sequence[Run], release: Release) -> list[Figure]:
    figures = []
    for run in runs:
        judged = JUDGED_FIGURES | LEADER_KILLED_FIGURES if run.case == LEADER_KILLED else JUDGED_FIGURES
        for key, (name, usual_tolerance) in judged.items():
            if key in run.figures:
                tolerance = ACCEPTED_LOSSES.get((release.version, run.case, run.client, key), usual_tolerance)
                figures.append(Figure(run.case, run.client, name, run.figures[key], tolerance))
    return figures


def _describe(run: Run, release: Release) -> str:
    parts = [f"{figure.name} {figure.value:.3g}" for figure in _select_figures([run], release)]
    if _has_missed_events(run):
        parts.append(f"MISSING EVENTS {run.figures['missing_events']}")
    return "; ".join(parts) or "failed"
