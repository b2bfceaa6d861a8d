"""Check whether this checkout is worse than a release. Needs an idle machine, and root for namespaces and cgroups.

parts:
  mutants       the tests detect every known bug
  sample        a sample of every long series passes
  short-soak    a cluster that has aged for some minutes behaves like a new one
  last-release  the last release's Python and Rust tests pass
  comparison    the following parts, each with the nodes and clients of either version:
    faults        failed requests, lost leases, latency, recovery time, late events and new connections of each client
    fleets        the like, for 50 clients with authentication in a leader kill and a rolling restart
    spike         successful puts, lost leases and recovery time, when Go clients offer five times the best rate
    heavy-user    a light user's failed requests, lost leases and slowest request, beside one heavy user
    steady        each client's median latency, and the nodes' CPU time and memory under a steady load
    costs         Python calls, messages and wake-ups per put, get, event and idle client
    commands      the CPU time of commands, and whether a service that a job has started survives a signal

A part can also be one case: a fault of `scripts/bench sick-node`, whose --help describes them, a burst or a fleet.

A case is repeated until its figures have a verdict, by the rules in tests/release_check/verdict.py.

The table goes to standard output, with the median figures as "release → checkout", and the failed rows last. The
progress goes to standard error. The exit code is 1 if a row is worse or a part failed, and 2 after a usage error.
"""

from __future__ import annotations

import argparse
import compileall
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

from tests.benchmarks.build import ROOT, BuildError
from tests.benchmarks.sick_node.batch import RUN_ERRORS
from tests.benchmarks.sick_node.report import format_markdown
from tests.release_check import faults, fleets, heavy_clients
from tests.release_check.commands import measure_commands
from tests.release_check.costs import measure_costs
from tests.release_check.steady_load import measure_steady_load
from tests.release_check.verdict import Figure, Plan, Round, Row, compare
from tests.support.compatibility.release import CHECKOUT, RELEASES, Release, ReleaseUnavailableError, extract_release

NIGHTLY_JOBS = ("mutants", "sample", "short-soak", "last-release")
ALTERNATING = {"steady": measure_steady_load, "costs": measure_costs, "commands": measure_commands}
"""These need the machine to themselves, so the versions take turns."""
COMPARISONS = (*faults.CASES, *fleets.CASES, *heavy_clients.CASES, *ALTERNATING)
GROUPS = {"comparison": COMPARISONS, "faults": tuple(faults.CASES), "fleets": tuple(fleets.CASES)}


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/release-check", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add(
        "parts",
        nargs="*",
        metavar="PART",
        help=f"parts (default: all), or cases: {', '.join(faults.CASES | fleets.CASES)}",
    )
    add("--release", default=list(RELEASES)[-1], help="a version or a commit to compare with (default: %(default)s)")
    add("--seed", type=int, default=int(time.time()), help="the seed of mutants and sample (default: a new one)")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    parts = options.parts or (*NIGHTLY_JOBS, *COMPARISONS)
    names = dict.fromkeys(name for part in parts for name in GROUPS.get(part, [part]))
    if unknown := names.keys() - {*NIGHTLY_JOBS, *COMPARISONS}:
        parser.error(f"unknown part {min(unknown)}; --help lists the parts")
    if options.seed < 1:
        parser.error("--seed must be at least 1")
    if names.keys() & {*faults.CASES, heavy_clients.SPIKE} and (os.geteuid() or not shutil.which("ip")):
        parser.error("the faults and the spike require root and the ip command")
    started_at = time.monotonic()
    with tempfile.TemporaryDirectory() as directory, redirect_stdout(sys.stderr):
        try:
            release = extract_release(options.release, Path(directory))
            compileall.compile_dir(directory, quiet=1)
            rows = compare([name for name in names if name in COMPARISONS], partial(_measure, release))
        except (BuildError, ReleaseUnavailableError) as error:
            parser.error(str(error))
        rows += [_run_nightly_job(name, options.seed) for name in names if name in NIGHTLY_JOBS]
    lines = [list(row[:-1]) for row in sorted(rows, key=lambda row: not row.has_passed)]
    print(format_markdown([["case", "client", f"{options.release} → checkout", "verdict"], *lines]))
    failed_count = sum(not row.has_passed for row in rows)
    print(f"\n{len(rows) - failed_count} of {len(rows)} rows passed, in {_format_duration(started_at)}")
    return 1 if failed_count else 0


def _measure(release: Release, plan: Plan) -> Iterator[Round]:
    print(f"== measuring {' '.join(plan)}", flush=True)
    yield from faults.measure_faults(release, {name: plan[name] for name in plan if name in faults.CASES})
    for name in plan:
        if name in fleets.CASES:
            yield fleets.measure_fleet(release, name)
        elif name in heavy_clients.CASES:
            yield heavy_clients.measure_heavy_clients(release, name, needs_release=plan[name].needs_release)
        elif name in ALTERNATING:
            yield Round(name, *_measure_in_turns(name, (release, CHECKOUT)))


def _measure_in_turns(name: str, versions: Sequence[Release]) -> list[list[Figure]]:
    directory = Path(tempfile.mkdtemp(prefix=f"{name}-"))
    try:
        figures = ALTERNATING[name](versions, directory)
    except RUN_ERRORS as error:
        print(f"FAILED: {name}: {error} (the logs are in {directory})", flush=True)
        return [[] for _ in versions]
    shutil.rmtree(directory)
    for old, new in zip(*figures, strict=True):
        print(f"{new.case}, {new.client}: {new.name} {old.value:.4g} → {new.value:.4g}", flush=True)
    return figures


def _run_nightly_job(job: str, seed: int) -> Row:
    arguments, started_at = ["--seed", str(seed), job], time.monotonic()
    # With CI=true, a missing tool fails the job instead of skipping its tests.
    environment = {**os.environ, "CI": "true"}
    exit_code = subprocess.call([ROOT / "scripts" / "nightly", *arguments], stdout=sys.stderr, env=environment)
    description = f"scripts/nightly {' '.join(arguments)}: {_format_duration(started_at)}"
    return Row(job, "", description, "FAILED" if exit_code else "ok", has_passed=not exit_code)


def _format_duration(started_at: float) -> str:
    minutes, seconds = divmod(round(time.monotonic() - started_at), 60)
    return f"{minutes} min {seconds} s"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
