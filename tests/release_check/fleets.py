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
ACCEPTED_LOSSES = {("0.9.0", REQ, "recovery s"): Tolerance(1.1, 1.5)}
"""By release, client and figure. A REQ watch notices a killed node within a second, and in 0.9.0 at once."""


def measure_fleet(release: Release, name: str) -> Round:
    """One round of a case. A better round does not excuse a lease that the checkout has lost."""
    case, versions = CASES[name], (release, CHECKOUT)
    loads = [prepare_load(case.client, version) for version in versions]
    with ThreadPoolExecutor() as threads:
        old, new = threads.map(_measure_version, [case] * len(versions), versions, loads)
    old = [_accept_losses(figure, release) for figure in old]
    new = [_accept_losses(figure, release) for figure in new]
    return Round(name, old, new, has_violation=any(figure.value for figure in new if figure.name == "lost leases"))


def _accept_losses(figure: Figure, release: Release) -> Figure:
    tolerance = ACCEPTED_LOSSES.get((release.version, figure.client, figure.name), figure.tolerance)
    return figure._replace(tolerance=tolerance)


def _measure_version(case: Case, version: Release, load: ShardProgram) -> list[Figure]:
    *_, (_, figures) = run_case(case, version, load, LIMIT_S)
    print(f"{case.name}, {version.version}: {figures}", flush=True)
    if "unfinished" in figures:
        return []
    return [
        Figure(f"fleet of {SIZE}", case.client, name, figures[key], tolerance)
        for key, (name, tolerance) in JUDGED_FIGURES.items()
    ]
