"""A light client beside a spike of etcd's Go clients, and beside one heavy user.

Both loads saturate the machine, so the versions take turns. A release may collapse under them, and any figure would
then pass. A collapse of the checkout is therefore a violation, whatever the release has done.
"""

from __future__ import annotations

import asyncio
import math
import tempfile
from collections.abc import Callable
from pathlib import Path

from tests.benchmarks.heavy_user import cases
from tests.benchmarks.heavy_user.cluster import Nodes, start_danube
from tests.benchmarks.heavy_user.command import TIMEOUT_S
from tests.benchmarks.heavy_user.requests import RequestError
from tests.benchmarks.heavy_user.runner import Plan, run_cases
from tests.benchmarks.sick_node.batch import RUN_ERRORS, Job, run_jobs
from tests.benchmarks.sick_node.etcd_load import build_go_load
from tests.benchmarks.sick_node.etcd_spike import measure_etcd_spike
from tests.benchmarks.sick_node.measurement import Setup
from tests.benchmarks.sick_node.report import GO
from tests.benchmarks.sick_node.spike_cases import Spike
from tests.release_check.verdict import Figure, Round, Tolerance
from tests.support.compatibility.release import CHECKOUT, Release

SPIKE, HEAVY_USER = "spike", "heavy-user"
LOST_LEASES, FAILED_REQUESTS, SHORTFALL = "lost leases", "failed requests", "% below the best rate"
COLLAPSE_LIMITS = {LOST_LEASES: 0, FAILED_REQUESTS: 0, SHORTFALL: 75}
"""A higher value is a collapse."""
GO_SPIKE = Spike(client_count=6, millicores=100, factor=5, duration_s=12)
SPIKE_FIGURES = {
    "missing_percent": (SHORTFALL, Tolerance(1, 15)),
    "lost_leases": (LOST_LEASES, Tolerance()),
    "light_failures": ("failed light puts", Tolerance()),
    "recovery_s": ("recovery s", Tolerance(1.1, 1)),
}
HEAVY_CASES = ("txn-range", "lease-keys", "one-client-large-puts")
HEAVY_PLAN = Plan(duration_s=TIMEOUT_S + 1, timeout_s=TIMEOUT_S)
"""A case outlasts the light user's leases."""


def measure_heavy_clients(release: Release, name: str, *, needs_release: bool) -> Round:
    """One round of a case."""
    old = _measure_version(name, release) if needs_release else None
    new = _measure_version(name, CHECKOUT)
    has_collapsed = any(figure.value > COLLAPSE_LIMITS.get(figure.name, math.inf) for figure in new)
    return Round(name, old, new, has_violation=has_collapsed)


def _measure_version(name: str, version: Release) -> list[Figure]:
    figures = CASES[name](version)
    for figure in figures:
        print(f"{figure.case}, {version.version}: {figure.name} {figure.value:.3g}", flush=True)
    return figures


def _measure_spike(version: Release) -> list[Figure]:
    setup = Setup(version.version, [version] * 3, [build_go_load()], 0, 0, GO_SPIKE.duration_s)
    (run,) = run_jobs([Job(measure_etcd_spike, setup, GO_SPIKE)], batch_size=1)
    if not run.figures:
        return []
    values = run.figures | {"missing_percent": max(0, 100 - run.figures["success_percent"])}
    return [Figure(SPIKE, GO, name, values[key], tolerance) for key, (name, tolerance) in SPIKE_FIGURES.items()]


def _measure_heavy_user(version: Release) -> list[Figure]:
    try:
        with (
            tempfile.TemporaryDirectory() as directory,
            start_danube(Path(directory), version, has_authentication=True) as nodes,
        ):
            return asyncio.run(_run_heavy_cases(nodes))
    except (RequestError, *RUN_ERRORS) as error:
        print(f"FAILED: {HEAVY_USER}, {version.version}: {error!r}", flush=True)
        return []


async def _run_heavy_cases(nodes: Nodes) -> list[Figure]:
    figures = []
    async for result in run_cases(nodes, [cases.CASES[name] for name in HEAVY_CASES], HEAVY_PLAN):
        case, light = f"{HEAVY_USER}: {result.name}", result.light
        figures += [
            Figure(case, "light", FAILED_REQUESTS, light.failures.total(), Tolerance()),
            Figure(case, "light", LOST_LEASES, light.lost_lease_count, Tolerance()),
            Figure(case, "light", "slowest request s", light.slowest_s, Tolerance(1.25, 0.5)),
        ]
    return figures


CASES: dict[str, Callable[[Release], list[Figure]]] = {SPIKE: _measure_spike, HEAVY_USER: _measure_heavy_user}
