"""`scripts/bench sick-node`: what clients see while a disk, a link or a CPU is slow. Requires root.

Each run has a new cluster in a private network, so a batch of runs (--jobs) can share a machine. No measurement starts
until all clusters of the batch have started. That suffices for combined faults, which are judged in seconds, but the
latencies of single faults need an idle machine. Every history is checked for linearizability.
tests/benchmarks/sick_node/client_log.py describes the load of single faults. All of --clients run at once on
danube-raft, so only --clients go gives both stores the same load.

columns of single faults:
  p50, p99, failed   requests that started during the fault; a failed request counts as 5,000 ms
  gap                the longest time without an acknowledged put
  normal             the time after which the remaining requests have a p99 under 200 ms
  lag                the longest time from a put's response to its event
  lost, terms        leases that their holders reported as lost, and new Raft terms
  resent             hedges and retries, counted on the network, as a share of the requests
  connects           the TCP connections that a client tried to open during the fault

targets of the native clients, by group (of the first two, the REQ example has only those of survival):
  invisible          no failed request, no lost lease, a p99 under 200 ms, and a lag under 1 s
  recovery           no failed request, no lost lease, and normal latency within 3 s
  all-disks          no worse than etcd, beyond a margin for noise; also the Go client's target in every fault
  survival           no failed request and no lost lease
  controls           no failed request, lost lease or new term, under 1 % resent and, with --stores release,
                     at least 90 % of the release's throughput

combined faults:
  All faults start at once and last until the end. Each healthy node gets puts of 2 kB from a client that never fails
  over, and the next healthy node gets a linearizable get after each acknowledged put. A node *serves* from the time
  after which it acknowledges every put in under 1 s, or "never" if it does not by the last second. The tables show when
  one and when all healthy nodes serve, and the new terms at those nodes. "median" and "worst" refer to all nodes.
  "baseline" is the median put before the faults. Above about 100 ms, reduce --jobs; from 500 ms, the run fails.

  L is the leader, and F1, F2… are the followers. L->F1 is the direction from L to F1. A seed gives each sick node one
  to three faults, the same for every store. One of three nodes is sick, or two of five.
    disk             fsync takes 0.1 to 10 s, or hangs
    process          pauses of 0.1 to 5 s between runs of 0.1 s, or a crash and restart every 3 to 8 s
    links            to some or all peers, in one or both directions: cut, late by 0.05 to 3 s, losing 5 to 70 %, or
                     dropping packets above 500 to 1,450 bytes without ICMP

targets of combined faults:
  three nodes        both healthy nodes serve within 10 s in every run, and within 3 s in the median of a group
  five nodes         one healthy node serves within 10 s
  follower-faults    also no new term, or one if a fault is on the link to the leader but not on those to all peers

narrow links:
  Each of three nodes sends to its peers through one token bucket. A case sets its own load and duration, and
  sick_node/overload.py describes the method. A cell shows a figure, in bold if it misses, and its bound:
    puts/s           successes under a steady load: at least 80 % of the load or, if that is less, of the capacity
    recovery         the time until the latency is normal: at most twice what the backlog needs, plus 3 s
    sent             the bytes on the worst uplink: at most 1.2 times those of the undisturbed load
    catch-up         the time until a restarted follower has applied its lag: at most 1.3 times what the link needs
    new leader       the time until a leader whose uplink has narrowed is replaced: at most 10 s, as is that recovery

The exit code is 1 if a run fails, a history is not linearizable, or this checkout misses a target.
"""

from __future__ import annotations

import argparse
import compileall
import itertools
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.benchmarks import build
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node import overload_report
from tests.benchmarks.sick_node.availability import measure_availability
from tests.benchmarks.sick_node.availability_report import format_runs, format_summary, is_available
from tests.benchmarks.sick_node.batch import Job, run_jobs
from tests.benchmarks.sick_node.cluster import ETCD_PORT, NATIVE_PORT
from tests.benchmarks.sick_node.combinations import (
    DEFAULT_SEEDS,
    FOLLOWER_FAULTS,
    LEADER_FAULTS,
    NAMED,
    NAMED_COMBINATIONS,
    Combination,
    is_combination,
    parse_combinations,
)
from tests.benchmarks.sick_node.measurement import LoadProgram, Setup, measure
from tests.benchmarks.sick_node.overload import measure_overload
from tests.benchmarks.sick_node.overload_cases import (
    DISTURBED,
    NAMED_CASES,
    NARROW,
    OFFERED,
    OFFERED_PERCENTS,
    OverloadCase,
    is_overload_case,
    parse_overload_cases,
)
from tests.benchmarks.sick_node.report import GO, MIXED, RELEASE, REQ, build_table, format_report, is_success
from tests.benchmarks.sick_node.scenarios import KINDS, Scenario, parse_scenarios
from tests.benchmarks.systems import DANUBE, ETCD
from tests.support.compatibility.release import (
    CHECKOUT,
    RELEASES,
    Release,
    ReleaseUnavailableError,
    extract_release,
)

RELEASE_ASYNCIO = "release-asyncio"
CLIENTS = (GO, "sync", "asyncio", "rust", REQ)
PINNED_CLIENTS = (GO, "asyncio", RELEASE_ASYNCIO)
RATE, PINNED_RATE = 20, 4
MIN_COMBINATION_S = 3
MEASUREMENTS = {Scenario: measure, Combination: measure_availability, OverloadCase: measure_overload}

Case = Scenario | Combination | OverloadCase


def _build_parser() -> argparse.ArgumentParser:
    kinds = [
        f"  {name:<19}{kind.target.value:<11}{','.join(map(str, kind.default_magnitudes)):<9}{kind.description}"
        for name, kind in KINDS.items()
    ]
    combinations = [
        *(f"  {name:<19}{NAMED:<11}{each.describe()}" for name, each in NAMED_COMBINATIONS.items()),
        f"  {LEADER_FAULTS + ':N[-N]':<30}random, from these seeds (default: {DEFAULT_SEEDS}); the leader is sick",
        f"  {FOLLOWER_FAULTS + ':N[-N]':<30}likewise; only followers are sick",
    ]
    overload_cases = [
        *(f"  {name:<16}{NARROW:<14}{case.describe()}" for name, case in NAMED_CASES.items()),
        f"  {DISTURBED + ':N[-N]':<30}random, from these seeds: a load below capacity, and one passing disturbance",
        f"  {OFFERED + ':N':<30}an open loop at N % of capacity (default: {','.join(map(str, OFFERED_PERCENTS))})",
    ]
    parser = argparse.ArgumentParser(
        prog="scripts/bench sick-node",
        description=__doc__,
        epilog="\n".join(
            [
                *("single faults, with their group and default N:", *kinds),
                *("", "combined faults:", *combinations),
                *("", "narrow links:", *overload_cases),
            ]
        ),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "names",
        nargs="*",
        metavar="SCENARIO[:N]",
        help="scenarios or groups (default: all single and named combined faults)",
    )
    add(
        "--stores",
        nargs="+",
        choices=(ETCD, DANUBE, RELEASE, MIXED),
        default=(ETCD, DANUBE),
        help="release: its nodes and clients; mixed: the odd nodes run the release (default: etcd danube-raft)",
    )
    add("--release", choices=RELEASES, default=list(RELEASES)[-1], help="the release (default: %(default)s)")
    add(
        "--clients",
        nargs="+",
        choices=(*CLIENTS, RELEASE_ASYNCIO),
        help="danube-raft's clients (default: all at once); for combined faults and narrow links, go (default), "
        "asyncio, or release-asyncio, which is the release's client on any nodes",
    )
    add("--nodes", type=int, choices=(3, 5), default=3, help="number of nodes (default: 3)")
    add("--seconds", type=float, default=15, metavar="S", help="duration of a fault (default: 15)")
    add("--warm-up", type=float, default=2, metavar="S", help="load before it, and after a single fault (default: 2)")
    add(
        "--rate",
        type=float,
        metavar="N",
        help=f"requests per second of each client (default: {RATE}); combined faults: puts per node ({PINNED_RATE})",
    )
    add("--rounds", type=int, default=1, metavar="N", help="number of runs per scenario (default: 1)")
    add("--jobs", type=int, default=1, metavar="N", help="number of runs per batch (default: 1)")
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
        cases = [case for name in options.names or (*KINDS, NAMED) for case in _parse_cases(name, options.nodes)]
    except ValueError as error:
        parser.error(str(error))
    types = set(map(type, cases))
    _validate_options(parser, options, types)
    results = Results(options.record, seconds=options.seconds)
    rate = options.rate or (RATE if Scenario in types else PINNED_RATE)
    results.conditions |= {"release": options.release, "requests_per_s": rate, "jobs": options.jobs}
    with tempfile.TemporaryDirectory() as directory:
        try:
            plan = _plan_runs(cases, options, Path(directory))
        except (build.BuildError, ReleaseUnavailableError) as error:
            parser.error(str(error))
        jobs = [
            Job(MEASUREMENTS[type(case)], setup, case, round_number, options.logs)
            for round_number in range(1, options.rounds + 1)
            for setup, case in plan
        ]
        for run in run_jobs(jobs, options.jobs):
            results.add(run, run.client)
    return _print_report(results.runs)


def _parse_cases(name: str, node_count: int) -> Sequence[Case]:
    if is_combination(name):
        return parse_combinations(name, node_count)
    return parse_overload_cases(name) if is_overload_case(name) else parse_scenarios(name)


def _validate_options(parser: argparse.ArgumentParser, options: argparse.Namespace, types: set[type]) -> None:
    numbers = options.seconds, options.warm_up, options.rate, options.rounds, options.jobs
    if any(number is not None and number < 1 for number in numbers):
        parser.error("--seconds, --warm-up, --rate, --rounds and --jobs must be at least 1")
    if Combination in types and options.seconds < MIN_COMBINATION_S:
        parser.error(f"combined faults need --seconds {MIN_COMBINATION_S} or more")
    if types != {Scenario} and not set(options.clients or ()) <= set(PINNED_CLIENTS):
        parser.error(f"combined faults and narrow links support only --clients {' '.join(PINNED_CLIENTS)}")
    if Scenario in types and RELEASE_ASYNCIO in (options.clients or ()):
        parser.error(f"single faults support only --clients {' '.join(CLIENTS)}")
    if OverloadCase in types and (options.nodes != 3 or not shutil.which("tc")):
        parser.error("narrow links require three nodes and the tc command")
    if os.geteuid() or not shutil.which("ip"):
        parser.error("creating network namespaces requires root and the ip command")


def _plan_runs(cases: Sequence[Case], options: argparse.Namespace, release_dir: Path) -> list[tuple[Setup, Case]]:
    """The runs of one round. The stores alternate, so that all meet the same noise."""
    needs_release = {RELEASE, MIXED, RELEASE_ASYNCIO} & {*options.stores, *(options.clients or ())}
    release = extract_release(options.release, release_dir) if needs_release else CHECKOUT
    compileall.compile_dir(release_dir, quiet=1)  # Otherwise all nodes of the first batch would compile the release.
    plan = []
    for scenario, system in itertools.product(cases, options.stores):
        setup = _prepare_setup(system, options, release, scenario)
        has_one_client = not isinstance(scenario, Scenario) or scenario.kind.has_one_client
        loads_by_run = [[load] for load in setup.loads] if has_one_client else [setup.loads]
        plan += [(setup._replace(loads=loads), scenario) for loads in loads_by_run]
    return plan


def _prepare_setup(system: str, options: argparse.Namespace, release: Release, case: Case) -> Setup:
    version = release if system == RELEASE else CHECKOUT
    if system == ETCD:
        nodes, clients = [build.build_go_program("server")] * options.nodes, [GO]
    else:
        nodes = [release if node % 2 and system == MIXED else version for node in range(options.nodes)]
        shipped = [client for client in CLIENTS if client != REQ or build.has_req_example(version)]
        clients = options.clients or (shipped if isinstance(case, Scenario) else [GO])
    if isinstance(case, Scenario):
        loads, rate = [prepare_load(client, version) for client in clients], RATE
    else:
        program, rate = "pinned" if isinstance(case, Combination) else "puts", PINNED_RATE
        loads = [_prepare_put_load(program, each, release if each == RELEASE_ASYNCIO else version) for each in clients]
    return Setup(system, nodes, loads, options.rate or rate, options.warm_up, options.seconds)


def _prepare_put_load(program: str, client: str, version: Release) -> LoadProgram:
    if client == GO:
        return LoadProgram(client, [build.build_go_program(program)], ETCD_PORT, {})
    command = [sys.executable, build.BENCH_DIR / "python" / f"{program}.py"]
    return LoadProgram(client, command, NATIVE_PORT, version.variables)


def prepare_load(client: str, version: Release) -> LoadProgram:
    """The load program of the single faults, with one client of a version. Raises BuildError."""
    if client == GO:
        return LoadProgram(client, [build.build_go_program("sick-node")], ETCD_PORT, {})
    if client == "rust":
        return LoadProgram(client, [build.build_rust_load(version, "sick-node")], NATIVE_PORT, {})
    if client == REQ:
        command = [sys.executable, build.BENCH_DIR / "python" / "req_sick_node.py", build.find_req_example(version)]
    else:
        command = [sys.executable, build.BENCH_DIR / "python" / "sick_node.py", client]
    return LoadProgram(client, command, NATIVE_PORT, version.variables)


def _print_report(runs: Sequence[Run]) -> int:
    table = build_table(run for run in runs if not is_combination(run.case) and not is_overload_case(run.case))
    overload_runs = [run for run in runs if is_overload_case(run.case)]
    combined_runs = [run for run in runs if is_combination(run.case)]
    reports = [format_report(table)] if table else []
    reports += [format_runs(combined_runs), format_summary(combined_runs)] if combined_runs else []
    reports += [overload_report.format_tables(overload_runs)] if overload_runs else []
    print(*reports, sep="\n\n")
    verdicts = runs, is_success(table), is_available(combined_runs), overload_report.meets_targets(overload_runs)
    return 0 if all(verdicts) else 1
