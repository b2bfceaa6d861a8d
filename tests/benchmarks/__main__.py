"""`scripts/bench`: benchmarks real nodes on this machine, alone or against etcd.

    scripts/bench                          nodes with large data sets, measured against targets
    scripts/bench big-delete               delete 3.4 million keys at once while other clients work
    scripts/bench bulk                     a million keys through put_many and get_many
    scripts/bench bursts                   bursts that the release serves are still served; has its own --help
    scripts/bench cpu-cost                 CPU time of Kubernetes' requests and of a start, on one node and one etcd
    scripts/bench features                 every feature through every interface, beside etcd; has its own --help
    scripts/bench fleet                    thousands of idle clients, which all return at once; has its own --help
    scripts/bench heavy-user               the heaviest form of every operation beside a light user; has its own --help
    scripts/bench idle-memory              the memory of an empty, idle member of danube-raft and of etcd
    scripts/bench memory-limit             a store that fills a memory cgroup survives snapshots, digests and installs
    scripts/bench neighbors                latency and leases of light clients beside a heavy one, and on etcd
    scripts/bench peak-memory              peak memory and stalls of a large store during snapshots, digests and more
    scripts/bench put-rate [--release R]   one client's puts on this checkout and on a release, in alternating runs
    scripts/bench sick-node                what clients see while a disk, link or CPU is slow; has its own --help
    scripts/bench spike                    successes and leases under more load than the CPUs serve; has its own --help
    scripts/bench soak [--alone]           an accelerated life, after which a cluster must behave like a new one
    scripts/bench upgrade [--release R]    rolling upgrades and downgrades while clients of both versions work
    scripts/bench --compare                danube-raft and etcd through real clients, for the performance page
    scripts/bench --compare --warm         their throughput in seven alternating pairs of runs, for the README
    scripts/bench --draw FILE DIR          draw the charts of recorded comparisons or sick-node runs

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

from tests.benchmarks import build, clients, comparison, performance_page, table
from tests.benchmarks.big_delete import big_delete
from tests.benchmarks.bulk import bulk
from tests.benchmarks.cpu_cost import CPU_ROWS, cpu_cost, put_rate
from tests.benchmarks.danube_cluster import DanubeCluster
from tests.benchmarks.etcd_cluster import EtcdCluster
from tests.benchmarks.features import command as features
from tests.benchmarks.fleet import command as fleet
from tests.benchmarks.guarantees import GuaranteeViolation
from tests.benchmarks.heavy_user import command as heavy_user
from tests.benchmarks.idle_memory import idle_memory
from tests.benchmarks.large_store import SHAPES
from tests.benchmarks.neighbors import MIXES, neighbors
from tests.benchmarks.node_memory import CgroupUnavailable
from tests.benchmarks.peak_memory import MEMORY_ROWS, memory_limit, peak_memory
from tests.benchmarks.results import Results
from tests.benchmarks.scenarios import SCENARIOS, Measurement
from tests.benchmarks.sick_node import bursts, overload_report, spike
from tests.benchmarks.sick_node import command as sick_node
from tests.benchmarks.sick_node.availability_report import format_summary
from tests.benchmarks.sick_node.combinations import is_combination
from tests.benchmarks.sick_node.overload_cases import is_overload_case
from tests.benchmarks.soak import soak
from tests.benchmarks.systems import Scale, Selection, System
from tests.benchmarks.upgrade import LATEST_RELEASE, upgrade
from tests.support.compatibility.release import RELEASES

DEFAULT_ROUNDS = 3
SECONDS_MIN = 0.5
TABLE_SCENARIOS = {
    "cpu-cost": cpu_cost,
    "memory-limit": memory_limit,
    "neighbors": neighbors,
    "peak-memory": peak_memory,
    "soak": soak,
}
"""Scenarios that also take a `Selection`."""
NAMED_SCENARIOS: dict[str, Callable[..., Iterator[Measurement | str]]] = {
    **TABLE_SCENARIOS,
    "big-delete": big_delete,
    "bulk": bulk,
    "idle-memory": idle_memory,
    "put-rate": put_rate,
    "upgrade": upgrade,
}
"""Scenarios that run only if they are named. Most of them check guarantees under load."""
SUBCOMMANDS = {
    "bursts": bursts.main,
    "features": features.main,
    "fleet": fleet.main,
    "heavy-user": heavy_user.main,
    "sick-node": sick_node.main,
    "spike": spike.main,
}
"""Benchmarks that parse their own options."""


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description="Benchmark real nodes on this machine, which should be otherwise idle.",
        epilog=f"""Scenarios: {", ".join(SCENARIOS)}.
            Scenarios that run only if named: {", ".join(NAMED_SCENARIOS)}.
            With --compare: {", ".join(comparison.CASES)}.
            For every feature through every interface, see scripts/bench features --help.
            For thousands of clients, see scripts/bench fleet --help.
            For a user who sends the heaviest form of each operation, see scripts/bench heavy-user --help.
            For slow disks, links and CPUs, see scripts/bench sick-node --help.""",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="what to measure (default: the main cases)")
    mode_group = parser.add_mutually_exclusive_group()
    mode_group.add_argument(
        "--compare",
        action="store_true",
        help="benchmark danube-raft and etcd alternately, and print tables",
    )
    mode_group.add_argument(
        "--show", type=Path, metavar="FILE", help="print the Markdown tables of a comparison or sick-node record"
    )
    mode_group.add_argument(
        "--draw", nargs=2, type=Path, metavar=("FILE", "DIR"), help="draw the charts of a record in DIR"
    )
    parser.add_argument("--record", type=Path, metavar="FILE", help="with --compare: save all results to FILE")
    _add_comparison_options(parser)
    table_group = parser.add_argument_group(f"with {', '.join(TABLE_SCENARIOS)}, which also take --tree")
    table_group.add_argument(
        "--rows", nargs="+", choices=(*CPU_ROWS, *MEMORY_ROWS, *MIXES), help="the rows (default: all)"
    )
    table_group.add_argument("--shapes", nargs="+", choices=SHAPES, help="the sizes of the values (default: both)")
    parser.add_argument(
        "--baseline",
        type=lambda text: Path(text).resolve(),
        metavar="DIR",
        help="with neighbors, or with --warm for the Go client on loopback: measure another checkout as a third store",
    )
    parser.add_argument("--alone", action="store_true", help="with --compare or soak: skip etcd")
    parser.add_argument(
        "--rounds",
        type=int,
        metavar="N",
        help=f"number of runs per case (default: {DEFAULT_ROUNDS}, and {comparison.WARM_ROUNDS} with --warm)",
    )
    parser.add_argument(
        "--share",
        type=float,
        default=1.0,
        metavar="S",
        help="fraction of the keys, requests or duration, for a shorter run (default: 1.0)",
    )
    parser.add_argument(
        "--release", choices=RELEASES, help=f"with upgrade or put-rate: the other release (default: {LATEST_RELEASE})"
    )
    return parser


def _add_comparison_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("with --compare")
    group.add_argument(
        "--warm",
        action="store_true",
        help=f"measure throughput in runs of {comparison.WARM_DURATION_S:g} s, on clusters that stay up",
    )
    group.add_argument("--clients", nargs="+", choices=table.TITLES, help="the clients (default: all)")
    group.add_argument(
        "--networks",
        nargs="+",
        type=int,
        choices=comparison.PLAN,
        help="round-trip times between the nodes, in ms; with 1, each fsync takes 2 ms (default: all)",
    )
    group.add_argument(
        "--seconds",
        type=float,
        metavar="S",
        help=f"length of each measurement (default: {clients.DEFAULT_DURATION_S:g}, "
        f"and up to {max(comparison.HEADLINE_DURATIONS_S.values()):g} for the headline rows)",
    )
    group.add_argument(
        "--tree",
        type=Path,
        metavar="DIR",
        help="measure the nodes and clients of another checkout, which needs its .venv",
    )


def _validate_options(parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
    if not 0 < options.share <= 1 or options.rounds < 1:
        parser.error("--share must be above 0 and at most 1, and --rounds at least 1")
    if options.seconds is not None and not SECONDS_MIN <= options.seconds <= 3_600:
        parser.error(f"--seconds must be between {SECONDS_MIN} and 3600")
    has_only_tables = options.names and TABLE_SCENARIOS.keys() >= set(options.names)
    for option in ("rows", "shapes"):
        if getattr(options, option) and not has_only_tables:
            parser.error(f"--{option} works only with {', '.join(TABLE_SCENARIOS)}")
    if options.tree and not (options.compare or has_only_tables):
        parser.error(f"--tree works only with --compare, {', '.join(TABLE_SCENARIOS)}")
    if options.baseline and not options.warm and options.names != ["neighbors"]:
        parser.error("--baseline works only with neighbors and --warm")
    for tree in filter(None, (options.tree, options.baseline)):
        if not (tree / "danube_raft").is_dir():
            parser.error(f"{tree} is not a checkout of danube-raft")
    for option in ("record", "clients", "networks", "warm"):
        if getattr(options, option) and not options.compare:
            parser.error(f"--{option} works only with --compare")
    if options.release and not {"upgrade", "put-rate"} & set(options.names):
        parser.error("--release works only with upgrade and put-rate")
    if options.tree and options.compare and not build.python_for_checkout(options.tree.resolve()).exists():
        parser.error(f"--tree {options.tree}: no .venv found; run scripts/bench --help in that checkout to create it")


def main() -> int:
    """Run the command, and return its exit code."""
    if len(sys.argv) > 1 and sys.argv[1] in SUBCOMMANDS:
        return SUBCOMMANDS[sys.argv[1]](sys.argv[2:])
    parser = _build_parser()
    options = parser.parse_args()
    if options.rounds is None:
        options.rounds = comparison.WARM_ROUNDS if options.warm else DEFAULT_ROUNDS
    valid_names: Collection[str] = comparison.CASES if options.compare else SCENARIOS | NAMED_SCENARIOS
    unknown_names = [name for name in options.names if name not in valid_names]
    if unknown_names:
        parser.error(f"unknown: {', '.join(unknown_names)}; choose from {', '.join(valid_names)}")
    _validate_options(parser, options)
    names = options.names or [name for name in valid_names if name not in NAMED_SCENARIOS]
    scale = Scale(options.share)
    if options.show:
        return _show_record(parser, options.show)
    if options.draw:
        source, directory = options.draw
        return _write_charts(Results.read(source), directory)
    try:
        if not options.compare:
            selection = Selection(
                (options.tree or build.ROOT).resolve(),
                options.rounds,
                options.rows,
                options.shapes,
                options.baseline,
                options.alone,
            )
            return _run_scenarios(names, scale, selection, options.release)
        return _compare(parser, options, names, scale)
    except build.BuildError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except CgroupUnavailable as error:
        print(f"error: cannot create a memory cgroup: {error}", file=sys.stderr)
        return 2


def _compare(parser: argparse.ArgumentParser, options: argparse.Namespace, names: Collection[str], scale: Scale) -> int:
    """Run the comparison. Raises BuildError."""
    systems: list[type[System]] = [DanubeCluster] if options.alone else [DanubeCluster, EtcdCluster]
    tree = options.tree.resolve() if options.tree else build.ROOT

    def choose_duration_s(default_s: float) -> float:
        return max(SECONDS_MIN, (options.seconds or default_s) * scale.share)

    seconds = choose_duration_s(clients.DEFAULT_DURATION_S)
    headline_seconds = {case: choose_duration_s(each) for case, each in comparison.HEADLINE_DURATIONS_S.items()}
    if options.warm:
        seconds, headline_seconds = choose_duration_s(comparison.WARM_DURATION_S), {}
    results = Results(options.record, scale.share, seconds, headline_seconds, tree)
    plan = comparison.select_steps(names, options.clients or table.TITLES, options.networks or comparison.PLAN)
    if not options.names:
        plan = [step for step in plan if step.is_in(comparison.WARM_PLAN if options.warm else comparison.DEFAULT_PLAN)]
    if not plan:
        parser.error("none of these cases runs with these clients on these networks; --help names more cases")
    print("building the programs, which takes some minutes the first time", file=sys.stderr, flush=True)
    for step in plan:
        for system in systems:
            clients.load_command(step.client, system.name, tree)
    if options.warm:
        comparison.compare_warm(results, plan, options.rounds, systems, tree, options.baseline)
    else:
        comparison.compare(results, plan, options.rounds, systems, tree)
    return _print_tables(results)


def _show_record(parser: argparse.ArgumentParser, path: Path) -> int:
    results = Results.read(path)
    if not isinstance(results.conditions.get("headline_seconds"), dict):
        parser.error(f"{path} has an older format: show it with the checkout that recorded it")
    if results.runs and all(is_combination(run.case) for run in results.runs):
        print(format_summary(results.runs))
        return 0
    if results.runs and all(is_overload_case(run.case) for run in results.runs):
        print(overload_report.format_tables(results.runs, is_brief=True))
        return 0
    if any(run.timeline for run in results.runs):
        print(performance_page.format_sick_node_table(results))
        return 0
    print(performance_page.format_comparison_table(results), end="\n\n")
    return _print_tables(results)


def _write_charts(results: Results, directory: Path) -> int:
    directory.mkdir(parents=True, exist_ok=True)
    for name, svg in performance_page.draw_charts(results).items():
        (directory / name).write_text(svg)
        print(directory / name)
    return 0


def _print_tables(results: Results) -> int:
    print(table.format_tables(results))
    return 0 if all(run.figures for run in results.runs) else 1


def _run_scenarios(names: Collection[str], scale: Scale, selection: Selection, release: str | None = None) -> int:
    failure_count = 0
    for name in names:
        scenario = (SCENARIOS | NAMED_SCENARIOS)[name]
        print(f"{name}: {scenario.__doc__}", flush=True)
        if scenario in (upgrade, put_rate) and release:
            scenario = partial(scenario, version=release)
        if name == "put-rate":
            scenario = partial(scenario, rounds=selection.rounds)
        if name in TABLE_SCENARIOS:
            print(f"  checkout: {selection.tree}", flush=True)
            scenario = partial(scenario, selection=selection)
        started_at = time.monotonic()
        directory = Path(tempfile.mkdtemp())
        try:
            for measurement in scenario(directory, scale):
                failure_count += isinstance(measurement, Measurement) and not measurement.meets_target
                print(textwrap.indent(str(measurement), "  "), flush=True)
        except GuaranteeViolation as error:
            print(f"  VIOLATED: {error}\n  (data and logs are in {directory})", flush=True)
            failure_count += 1
        else:
            shutil.rmtree(directory)
        print(f"  ({time.monotonic() - started_at:.0f} s)", flush=True)
    return 1 if failure_count else 0


if __name__ == "__main__":
    sys.exit(main())
