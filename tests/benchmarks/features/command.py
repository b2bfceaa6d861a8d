"""`scripts/bench features`: times every feature through every interface, beside its counterpart on etcd.

Each store has three nodes on this machine, and the same keys. `cases.py` has the features and their sizes,
`interfaces.py` the programs that time them, and `drivers.py` the protocol of these programs.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path

from tests.benchmarks import build
from tests.benchmarks.danube_cluster import BaselineCluster, DanubeCluster
from tests.benchmarks.etcd_cluster import EtcdCluster
from tests.benchmarks.features import report
from tests.benchmarks.features.cases import FEATURES, Case, draw_cases
from tests.benchmarks.features.drivers import DriverError
from tests.benchmarks.features.interfaces import GO, INTERFACES
from tests.benchmarks.features.rounds import Plan, time_case
from tests.benchmarks.features.stores import Store, store_argument
from tests.benchmarks.results import Results
from tests.benchmarks.systems import BASELINE, DANUBE, ETCD, System

DEFAULT_SECONDS, DEFAULT_ROUNDS = 0.1, 3
TENFOLD_SECONDS, TENFOLD_ROUNDS = 1.0, 1


def _build_parser() -> argparse.ArgumentParser:
    features = "\n".join(f"  {name:18}{each.operation}; size: {each.unit}" for name, each in FEATURES.items())
    parser = argparse.ArgumentParser(
        prog="scripts/bench features",
        description="Time every feature through every interface beside etcd, at a small and a large size.",
        epilog=f"features:\n{features}\n\nThe exit code is 1 if a row failed.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("features", nargs="*", metavar="FEATURE", help="what to time (default: all)")
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, help="the interfaces (default: all)")
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="determines the sizes and data (default: 1)")
    parser.add_argument(
        "--rounds",
        type=int,
        metavar="N",
        help=f"measurements per row and store (default: {DEFAULT_ROUNDS}, and {TENFOLD_ROUNDS} with --tenfold)",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        metavar="S",
        help=f"length of a measurement (default: {DEFAULT_SECONDS:g}, and {TENFOLD_SECONDS:g} with --tenfold)",
    )
    parser.add_argument(
        "--baseline",
        type=lambda text: Path(text).resolve(),
        metavar="DIR",
        help="measure the nodes and clients of another checkout as a third store; it needs its .venv",
    )
    parser.add_argument("--alone", action="store_true", help="skip etcd")
    parser.add_argument(
        "--tenfold", action="store_true", help="report CPU time and memory at the large size and at ten times that"
    )
    parser.add_argument("--record", type=Path, metavar="FILE", help="save all results to FILE")
    parser.add_argument("--show", type=Path, metavar="FILE", help="print the tables of a record, and measure nothing")
    return parser


def _parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = _build_parser()
    options = parser.parse_args(arguments)
    if options.rounds is None:
        options.rounds = TENFOLD_ROUNDS if options.tenfold else DEFAULT_ROUNDS
    if options.seconds is None:
        options.seconds = TENFOLD_SECONDS if options.tenfold else DEFAULT_SECONDS
    if unknown := [name for name in options.features if name not in FEATURES]:
        parser.error(f"unknown: {', '.join(unknown)}; choose from {', '.join(FEATURES)}")
    if options.rounds < 1 or options.seconds < 0 or options.seed < 0:
        parser.error("--rounds must be at least 1, and --seconds and --seed at least 0")
    if options.baseline and not build.python_for_checkout(options.baseline).exists():
        parser.error(f"{options.baseline} has no .venv; run scripts/bench --help in that checkout to create it")
    return options


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    options = _parse_options(arguments)
    if options.show:
        return _print_tables(Results.read(options.show))

    names = [name for name in FEATURES if name in options.features or not options.features]
    cases = draw_cases(options.seed, names, options.tenfold)
    results = Results(options.record, seconds=options.seconds)
    results.conditions["seed"] = options.seed
    results.conditions["is_tenfold"] = options.tenfold
    results.conditions["skipped"] = [case for case in cases if case.exceeds_limit]
    try:
        _measure([case for case in cases if not case.exceeds_limit], options, results)
    except build.BuildError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except DriverError as error:
        print(f"error: a store has stopped serving, so the table is incomplete: {error}", file=sys.stderr)
        _print_tables(results)
        return 1
    return _print_tables(results)


def _create_systems(directory: Path, options: argparse.Namespace) -> list[System]:
    systems: list[System] = [DanubeCluster(directory / DANUBE)]
    if not options.alone:
        systems.append(EtcdCluster(directory / ETCD))
    if options.baseline:
        systems.append(BaselineCluster(directory / BASELINE, tree=options.baseline))
    return systems


def _measure(cases: Sequence[Case], options: argparse.Namespace, results: Results) -> None:
    interfaces = {name: INTERFACES[name] for name in options.interfaces or INTERFACES}
    plan = Plan(interfaces, options.rounds, options.seconds, options.tenfold)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="danube-raft-bench-")))
        systems = _create_systems(directory, options)
        print("building the programs, which takes some minutes the first time", file=sys.stderr)
        for system in systems:
            for interface in (GO, *interfaces.values()):
                interface.command(store_argument(system), system.tree)

        stores = []
        for system in systems:
            stack.enter_context(system)
            stores.append(stack.enter_context(closing(Store(system, options.seed))))
        for number, case in enumerate(cases, 1):
            started_at = time.monotonic()
            if runs := list(time_case(case, stores, plan)):
                results.extend(runs)
                duration_s = time.monotonic() - started_at
                print(f"{number}/{len(cases)} {case.feature} {case.size:,}: {duration_s:.1f} s", file=sys.stderr)


def _print_tables(results: Results) -> int:
    conditions = results.conditions
    print("Commit {commit}, etcd {etcd}, {cores} cores, seed {seed}, {seconds:g} s per run.\n".format(**conditions))
    if conditions["is_tenfold"]:
        print(report.format_costs(results.runs, [Case(*case) for case in conditions["skipped"]]))
    else:
        print(report.format_rates(results.runs))
        if {(run.system, run.client) for run in results.runs} >= set(product((DANUBE, ETCD), INTERFACES)):
            print(f"\n### Overview\n\n{report.format_overview(results.runs)}")
    return 0 if all(run.figures for run in results.runs) else 1
