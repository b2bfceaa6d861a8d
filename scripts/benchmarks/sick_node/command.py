"""`scripts/bench sick-node`: what clients see while a disk, a link or a CPU is slow. Requires root.

Each run has a new cluster in a private network, so several instances can run at once. Give each its own cores with
`taskset`, because the start of a cluster would delay the requests of another. docs/reference/performance.md
describes the load.

columns:
  p50, p99, failed   requests that started during the fault; a failed request counts as 5,000 ms
  gap                the longest time without an acknowledged put
  normal             the time after which the remaining requests have a p99 under 200 ms
  lag                the longest time from a put's response to its event
  lost, terms        leases that their holders reported as lost, and new Raft terms
  resent             hedges and retries, counted on the network, as a share of the requests

targets of the native clients, by group:
  invisible          no failed request, no lost lease, a p99 under 200 ms, and a lag under 1 s
  recovery           no failed request, no lost lease, and normal latency within 3 s
  all-disks          no worse than etcd, beyond a margin for noise; also the Go client's target in every fault
  controls           no failed request, lost lease or new term, under 1 % resent and, with --stores release,
                     at least 90 % of the release's throughput
"""

from __future__ import annotations

import argparse
import itertools
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from scripts.benchmarks import build
from scripts.benchmarks.guarantees import GuaranteeViolation
from scripts.benchmarks.results import Results, Run
from scripts.benchmarks.sick_node.cluster import ETCD_PORT, NATIVE_PORT
from scripts.benchmarks.sick_node.measurement import LoadProgram, Setup, measure
from scripts.benchmarks.sick_node.report import GO, MIXED, RELEASE, build_table, format_report, is_success
from scripts.benchmarks.sick_node.scenarios import KINDS, Scenario, parse_scenarios
from scripts.benchmarks.systems import DANUBE, ETCD
from tests.support.compatibility.release import CHECKOUT, RELEASES, Release, ReleaseUnavailableError, extract_release

CLIENTS = (GO, "sync", "asyncio", "rust")


def _build_parser() -> argparse.ArgumentParser:
    kinds = [
        f"  {name:<19}{kind.target.value:<11}{','.join(map(str, kind.default_magnitudes)):<9}{kind.description}"
        for name, kind in KINDS.items()
    ]
    parser = argparse.ArgumentParser(
        prog="scripts/bench sick-node",
        description=__doc__,
        epilog="\n".join(["scenarios, with their group and default N:", *kinds]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("names", nargs="*", metavar="SCENARIO[:N]", help="scenarios or groups (default: all)")
    add(
        "--stores",
        nargs="+",
        choices=(ETCD, DANUBE, RELEASE, MIXED),
        default=(ETCD, DANUBE),
        help="release: its nodes and clients; mixed: the odd nodes run the release (default: etcd danube-raft)",
    )
    add("--release", choices=RELEASES, default=list(RELEASES)[-1], help="the release (default: %(default)s)")
    add("--clients", nargs="+", choices=CLIENTS, default=CLIENTS, help="danube-raft's clients (default: all at once)")
    add("--nodes", type=int, choices=(3, 5), default=3, help="number of nodes (default: 3)")
    add("--seconds", type=float, default=15, metavar="S", help="duration of a fault (default: 15)")
    add("--warm-up", type=float, default=2, metavar="S", help="load before and after it (default: 2)")
    add("--rate", type=float, default=20, metavar="N", help="requests per second of each client (default: 20)")
    add("--rounds", type=int, default=1, metavar="N", help="number of runs per scenario (default: 1)")
    add("--record", type=Path, metavar="FILE", help="save all results to FILE")
    add("--logs", type=Path, metavar="DIR", help="keep the logs and histories of all runs, not only of failed runs")
    add("--show", nargs="+", type=Path, metavar="FILE", help="run nothing, and judge these records together")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    if options.show:
        return _print_report([run for path in options.show for run in Results.read(path).runs])
    try:
        scenarios = [scenario for name in options.names or KINDS for scenario in parse_scenarios(name)]
    except ValueError as error:
        parser.error(str(error))
    if min(options.seconds, options.warm_up, options.rate, options.rounds) < 1:
        parser.error("--seconds, --warm-up, --rate and --rounds must be at least 1")
    if os.geteuid() or not shutil.which("ip"):
        parser.error("creating network namespaces requires root and the ip command")
    results = Results(options.record, seconds=options.seconds)
    results.conditions |= {"release": options.release, "requests_per_s": options.rate}
    with tempfile.TemporaryDirectory() as directory:
        try:
            setups = [_prepare_setup(system, options, Path(directory, system)) for system in options.stores]
        except (build.BuildError, ReleaseUnavailableError) as error:
            parser.error(str(error))
        for round_number, scenario, setup in itertools.product(range(1, options.rounds + 1), scenarios, setups):
            for loads in [[load] for load in setup.loads] if scenario.kind.has_one_client else [setup.loads]:
                for run in _run_scenario(setup._replace(loads=loads), scenario, options.logs):
                    results.add(run._replace(round=round_number), run.client)
    return _print_report(results.runs)


def _prepare_setup(system: str, options: argparse.Namespace, release_dir: Path) -> Setup:
    release = extract_release(options.release, release_dir) if system in (RELEASE, MIXED) else CHECKOUT
    version = release if system == RELEASE else CHECKOUT
    if system == ETCD:
        nodes, clients = [build.build_go_program("server")] * options.nodes, [GO]
    else:
        nodes, clients = [release if node % 2 else version for node in range(options.nodes)], options.clients
    loads = [_prepare_load(client, version) for client in clients]
    return Setup(system, nodes, loads, options.rate, options.warm_up, options.seconds)


def _prepare_load(client: str, version: Release) -> LoadProgram:
    if client == GO:
        return LoadProgram(client, [build.build_go_program("sick-node")], ETCD_PORT, {})
    if client == "rust":
        tree = build.ROOT if version is CHECKOUT else build.extract_rust_client(RELEASES[version.version].commit)
        return LoadProgram(client, [build.build_rust_program(tree, "sick-node")], NATIVE_PORT, {})
    command = [sys.executable, build.BENCH_DIR / "python" / "sick_node.py", client]
    return LoadProgram(client, command, NATIVE_PORT, version.variables)


def _run_scenario(setup: Setup, scenario: Scenario, logs: Path | None) -> list[Run]:
    if logs:
        logs.mkdir(parents=True, exist_ok=True)
    log_dir = Path(tempfile.mkdtemp(prefix=f"{scenario.name}-{setup.system}-", dir=logs))
    try:
        runs = measure(setup, scenario, log_dir)
    except (GuaranteeViolation, AssertionError) as error:
        label = "VIOLATED" if isinstance(error, GuaranteeViolation) else "FAILED"
        print(f"{label}: {error} (the logs are in {log_dir})", flush=True)
        return [Run(scenario.name, setup.system, {}, len(setup.nodes), load.client) for load in setup.loads]
    if not logs:
        shutil.rmtree(log_dir)
    return runs


def _print_report(runs: Sequence[Run]) -> int:
    table = build_table(runs)
    print(format_report(table))
    return 0 if is_success(table) else 1
