"""`scripts/bench`: benchmarks real nodes on this machine, alone or against etcd.

    scripts/bench                          nodes with large data sets, measured against targets
    scripts/bench big-delete               delete 3.4 million keys at once while other clients work
    scripts/bench broker-day               run ten brokers for a few minutes, and kill some brokers and nodes
    scripts/bench bulk                     a million keys through put_many and get_many
    scripts/bench danube                   start ten Danube brokers, then add more until requests are late
    scripts/bench exactly-once             concurrent increments while leaders are killed
    scripts/bench mirror                   a mirror of 100,000 keys, compared with `get`
    scripts/bench slow-watcher             a watcher that reads one event per second under heavy write load
    scripts/bench soak                     two hours of mixed load; memory, disk space and descriptors must not grow
    scripts/bench upgrade [--release R]    rolling upgrades and downgrades while clients of both versions work
    scripts/bench --compare                danube-raft and etcd through real clients: the tables of docs/performance.md
    scripts/bench --curves FILE            performance by number of clients, keys and watchers, and by value size
    scripts/bench --draw FILE DIR          plot those curves

Exit codes: 0 all targets and guarantees were met; 1 a target was missed, a guarantee was violated or a run failed; 2
usage error.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import textwrap
import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from pathlib import Path

from release import RELEASES

from tests.bench import clients, comparison, curves, programs, table
from tests.bench.alone import ALONE
from tests.bench.big_delete import big_delete
from tests.bench.broker_day import broker_day
from tests.bench.broker_mix import danube
from tests.bench.bulk import bulk
from tests.bench.danube import Danube
from tests.bench.etcd import Etcd
from tests.bench.exactly_once import exactly_once
from tests.bench.mirror import mirror
from tests.bench.promises import BrokenPromise
from tests.bench.record import Record, Run
from tests.bench.scenarios import SCENARIOS, Measure
from tests.bench.slow_watcher import slow_watcher
from tests.bench.soak import soak
from tests.bench.systems import Scale, System
from tests.bench.upgrade import LATEST, upgrade

ROUNDS = 3
SECONDS_MIN = 0.5
COMPARED = (*comparison.CASES, *ALONE)
PROMISES: dict[str, Callable[[Path, Scale], Iterator[Measure | str]]] = {
    "big-delete": big_delete,
    "broker-day": broker_day,
    "bulk": bulk,
    "danube": danube,
    "exactly-once": exactly_once,
    "mirror": mirror,
    "slow-watcher": slow_watcher,
    "soak": soak,
    "upgrade": upgrade,
}
"""Scenarios that check guarantees under load. They run only if they are named."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Benchmark real nodes on this machine, which should be otherwise idle.",
        epilog=f"""Scenarios: {", ".join(SCENARIOS)}. Guarantee checks, which run only if named: {", ".join(PROMISES)}. With --compare: {", ".join(COMPARED)}.
            With --curves: {", ".join(curves.CURVES)}.""",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="what to measure (default: all)")
    what = parser.add_mutually_exclusive_group()
    what.add_argument(
        "--compare",
        action="store_true",
        help="benchmark danube-raft and etcd alternately, and print tables (12 minutes)",
    )
    what.add_argument("--show", type=Path, metavar="FILE", help="print the Markdown tables of a recorded comparison")
    what.add_argument("--curves", type=Path, metavar="FILE", help="measure curves, and record them in FILE")
    what.add_argument("--draw", nargs=2, type=Path, metavar=("FILE", "DIR"), help="draw recorded curves into DIR")
    parser.add_argument("--record", type=Path, metavar="FILE", help="with --compare: save all results to FILE")
    _add_comparison_options(parser)
    parser.add_argument("--alone", action="store_true", help="with --compare or --curves: skip etcd")
    parser.add_argument("--rounds", type=int, default=ROUNDS, metavar="N", help="number of runs per case (default: 3)")
    parser.add_argument(
        "--share",
        type=float,
        default=1.0,
        metavar="S",
        help="fraction of the keys, requests or duration, for a shorter run (default: 1.0)",
    )
    parser.add_argument(
        "--release", choices=RELEASES, help=f"with upgrade: the release to start from (default: {LATEST})"
    )
    return parser


def _add_comparison_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("with --compare")
    group.add_argument("--clients", nargs="+", choices=table.TITLES, help="the clients (default: all)")
    group.add_argument(
        "--networks",
        nargs="+",
        type=int,
        choices=comparison.PLAN,
        help="round-trip times between the nodes, in ms (default: all)",
    )
    group.add_argument(
        "--seconds",
        type=float,
        default=clients.SECONDS,
        metavar="S",
        help="length of each measurement (default: %(default)s)",
    )
    group.add_argument(
        "--tree",
        type=Path,
        metavar="DIR",
        help="measure the nodes and clients of another checkout, which needs its .venv",
    )


def _check(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    if not 0 < given.share <= 1 or given.rounds < 1:
        parser.error("--share must be above 0 and at most 1, and --rounds at least 1")
    if not SECONDS_MIN <= given.seconds <= 3_600:
        parser.error(f"--seconds must be between {SECONDS_MIN} and 3600")
    for option in ("record", "clients", "networks", "tree"):
        if getattr(given, option) and not given.compare:
            parser.error(f"--{option} works only with --compare")
    if given.release and "upgrade" not in given.names:
        parser.error("--release works only with upgrade")
    if given.tree and not programs.python_of(given.tree.resolve()).exists():
        parser.error(f"--tree {given.tree}: no .venv found; run scripts/bench --help in that checkout to create it")
    if given.tree and ALONE.keys() & given.names:
        parser.error(f"--tree does not work with {', '.join(ALONE)}")


def main() -> int:
    """The command; returns the exit code."""
    parser = _parser()
    given = parser.parse_args()
    known: Collection[str] = COMPARED if given.compare else curves.CURVES if given.curves else SCENARIOS | PROMISES
    unknown = [name for name in given.names if name not in known]
    if unknown:
        parser.error(f"unknown: {', '.join(unknown)}; choose from {', '.join(known)}")
    _check(parser, given)
    names, scale = given.names or [name for name in known if name not in PROMISES | ALONE], Scale(given.share)
    if given.show:
        record = Record.read(given.show)
        if "commit" not in record.conditions:
            parser.error(f"{given.show} has an older format: show it with the checkout that recorded it")
        return _show(record)
    if given.draw:
        source, directory = given.draw
        print(*curves.draw_all(Record.read(source), directory), sep="\n")
        return 0
    if not given.compare and not given.curves:
        return _scenarios(names, scale, given.release)
    try:
        return _measure(parser, given, names, scale)
    except programs.CannotBuild as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


def _measure(parser: argparse.ArgumentParser, given: argparse.Namespace, names: Collection[str], scale: Scale) -> int:
    """The comparison, or the curves. Raises CannotBuild."""
    systems: list[type[System]] = [Danube] if given.alone else [Danube, Etcd]
    tree = given.tree.resolve() if given.tree else programs.ROOT
    seconds = max(SECONDS_MIN, given.seconds * scale.share)
    record = Record(given.curves or given.record, scale.share, seconds, tree)
    if given.curves:
        curves.measure_curves(record, names, given.rounds, scale, systems)
        return 0
    plan = comparison.steps(names, given.clients or table.TITLES, given.networks or comparison.PLAN)
    own = [name for name in names if name in ALONE]
    if not plan and not own:
        parser.error("none of these cases runs with these clients on these networks")
    print("building the programs, which takes some minutes the first time", file=sys.stderr, flush=True)
    for step in plan:
        for system in systems:
            clients.command(step.client, system.name, tree)
    comparison.compare(record, plan, given.rounds, systems, tree)
    for number in range(1, given.rounds + 1):
        for name in own:
            with tempfile.TemporaryDirectory() as directory:
                figures = ALONE[name](Path(directory), scale)
            record.add(Run(name, Danube.name, figures, round=number), f"round {number}")
    return _show(record)


def _show(record: Record) -> int:
    print(table.tables(record))
    failed = not all(run.figures for run in record.runs)
    return 1 if failed or any(row.missed(record) for row in table.ALONE_ROWS) else 0


def _scenarios(names: Collection[str], scale: Scale, release: str | None = None) -> int:
    missed = 0
    for name in names:
        scenario = (SCENARIOS | PROMISES)[name]
        print(f"{name}: {scenario.__doc__}", flush=True)
        if scenario is upgrade and release:
            scenario = partial(upgrade, version=release)
        began = time.monotonic()
        directory = Path(tempfile.mkdtemp())
        try:
            for measure in scenario(directory, scale):
                missed += isinstance(measure, Measure) and not measure.reached
                print(textwrap.indent(str(measure), "  "), flush=True)
        except BrokenPromise as error:
            print(f"  BROKEN: {error}\n  (data and logs are in {directory})", flush=True)
            missed += 1
        else:
            shutil.rmtree(directory)
        print(f"  ({time.monotonic() - began:.0f} s)", flush=True)
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
