"""A small fleet of each client of `scripts/bench fleet`, through a leader kill and a rolling restart.

Both versions run at the same time, so they meet the same noise.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from tests.benchmarks.fleet.clients import ShardProgram
from tests.benchmarks.fleet.command import RUST, Case, prepare_load, run_case
from tests.benchmarks.sick_node.report import GO, REQ
from tests.release_check.verdict import Figure, Round, Tolerance
from tests.support.compatibility.release import CHECKOUT, Release

SIZE, TTL_S, LIMIT_S = 50, 10, 60
CASES = {
    f"fleet:{client}": Case(f"fleet:{client}", client, SIZE, TTL_S, ("start", "failover"), is_secure=True)
    for client in (GO, RUST, REQ)
}
JUDGED_FIGURES = {
    "errors": ("failed requests", Tolerance(1.25, SIZE / 10)),
    "lost_leases": ("lost leases", Tolerance()),
    "abandoned": ("abandoned leases", Tolerance()),
    "convergence_after_kill_s": ("recovery s", Tolerance(1.1, 0.5)),
    "dials": ("connections", Tolerance(1.25, SIZE)),
}
"""All are those of the last phase."""


def measure_fleet(release: Release, name: str) -> Round:
    """One round of a case. A better round does not excuse a lease that the checkout has lost."""
    case, versions = CASES[name], (release, CHECKOUT)
    loads = [prepare_load(case.client, version) for version in versions]
    with ThreadPoolExecutor() as threads:
        old, new = threads.map(_measure_version, [case] * len(versions), versions, loads)
    return Round(name, old, new, has_violation=any(figure.value for figure in new if figure.name == "lost leases"))


def _measure_version(case: Case, version: Release, load: ShardProgram) -> list[Figure]:
    *_, (_, figures) = run_case(case, version, load, LIMIT_S)
    print(f"{case.name}, {version.version}: {figures}", flush=True)
    if "unfinished" in figures:
        return []
    return [
        Figure(f"fleet of {SIZE}", case.client, name, figures[key], tolerance)
        for key, (name, tolerance) in JUDGED_FIGURES.items()
    ]
