"""`scripts/bench spike`: clients with leases offer more calls than the nodes' CPU quota allows. Requires root.

A run first measures the best rate in a closed loop. The clients then offer a multiple of it, whether or not earlier
calls have completed, while a light client sends five puts per second. A seed draws the number of clients, the quota and
the multiple. Without seeds, six clients offer twice the best rate to nodes with 0.1 cores.

kinds of load on the etcd port (by default, each Go client connects to all three nodes, with deadlines of 5 s):
  puts, gets, txns  puts of 100 bytes; linearizable gets; Kubernetes' transactions (compare the revision, put, else get)
  mix               a third of each
  txns-4k           transactions with values of 4 KiB, like Kubernetes' objects
  puts-32k          puts of 32 KiB, whose messages take several frames
  one-connection    puts of one client, whose only endpoint is the leader
  many-connections  puts of 100 clients, on 300 connections
  tls-tokens        puts over TLS, of a user with a token
  no-deadline       puts without a deadline, which stay in flight after the spike
  grpcio            puts through gRPC's C core, to nodes with a lower quota, because Python starts fewer calls
  gateway           puts through the JSON gateway, on up to 3,000 connections; it has no targets

columns, with the range of all rounds:
  multiple       the rate that the clients really offered, divided by the best rate
  successes      calls per second in the spike's second half, as a share of the best rate; the target is 80 %, and 50 %
                 beyond five times the best rate
  rejected       the share of the offered calls that got `too many requests` during the spike
  requests/put   what the nodes received, per put that a native client sent
  lost           leases of 10 s that their holders reported as lost; the target is 0
  light          the light client's puts during the spike: how many failed (the target is 0), and the slowest
  watch          the longest time from the start of such a put until a watch at each node has delivered it
  recovery       from the end of the spike until the light client's puts take under 1.5 s; the target is 10 s, and 3 s
                 on the etcd port, where `inf` means more than 13 s
  own recovery   the recovery of light puts on the overloading connections, with the same target

The exit code is 1 if a run fails, or this checkout misses a target. On the etcd port, it must also be offered at least
90 % of the multiple.
"""

from __future__ import annotations

import argparse
import itertools
import math
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from tests.benchmarks import build
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node.batch import Job, run_jobs
from tests.benchmarks.sick_node.cluster import ETCD_PORT, NATIVE_PORT
from tests.benchmarks.sick_node.etcd_load import build_go_load
from tests.benchmarks.sick_node.etcd_spike import measure_etcd_spike
from tests.benchmarks.sick_node.measurement import LoadProgram, Setup
from tests.benchmarks.sick_node.native_spike import measure_native_spike
from tests.benchmarks.sick_node.report import GO, RELEASE, REQ, format_markdown
from tests.benchmarks.sick_node.spike_cases import KINDS, PUTS, SPIKE_S, Spike, draw_spike
from tests.benchmarks.systems import DANUBE, ETCD, Figures
from tests.support.compatibility.release import CHECKOUT, RELEASES, Release, extract_release

CLIENTS = ("asyncio", "sync", "rust", REQ, GO)
MIN_SUCCESS_PERCENT, MAX_MODERATE_FACTOR, MIN_EXTREME_SUCCESS_PERCENT = 80, 5, 50
MAX_NATIVE_RECOVERY_S, MAX_ETCD_RECOVERY_S = 10, 3
MIN_OFFERED_FRACTION = 0.9
COLUMNS = {
    "best calls/s": ("best_per_s", ".0f"),
    "offered": ("offered_per_s", ".0f"),
    "multiple": ("multiple", ".1f"),
    "successes, %": ("success_percent", ".0f"),
    "rejected, %": ("rejected_percent", ".0f"),
    "requests/put": ("requests_per_put", ".2f"),
    "lost": ("lost_leases", ".0f"),
    "light failed": ("light_failures", ".0f"),
    "light slowest, s": ("light_slowest_s", ".1f"),
    "watch, s": ("watch_delay_s", ".1f"),
    "recovery, s": ("recovery_s", ".1f"),
    "own recovery, s": ("own_recovery_s", ".1f"),
    "terms": ("new_terms", ".0f"),
}


def _prepare_setup(system: str, client: str, spike: Spike, release: Release) -> Setup:
    version = release if system == RELEASE else CHECKOUT
    if client == GO:
        load = build_go_load()
        if spike.kind.uses_grpcio:
            command = [build.python_with_etcd_client(), build.BENCH_DIR / "python" / "grpcio_spike.py"]
            load = LoadProgram("grpcio", command, ETCD_PORT, {})
    elif client == "rust":
        load = LoadProgram(client, [build.build_rust_load(version, "spike")], NATIVE_PORT, {})
    else:
        command = [sys.executable, build.BENCH_DIR / "python" / "spike.py", client, build.find_req_example(version)]
        load = LoadProgram(client, command, NATIVE_PORT, version.variables)
    nodes = [build.build_go_program("server") if system == ETCD else version] * 3
    return Setup(system, nodes, [load], 0, 0, spike.duration_s)


def meets_targets(spike: Spike, figures: Figures) -> bool:
    """Whether the figures of a run meet the targets that `--help` lists."""
    if spike.kind.uses_gateway:
        return True
    min_percent = MIN_SUCCESS_PERCENT if spike.factor <= MAX_MODERATE_FACTOR else MIN_EXTREME_SUCCESS_PERCENT
    if figures["success_percent"] < min_percent or figures["lost_leases"]:
        return False
    if "own_recovery_s" not in figures:
        return figures["recovery_s"] <= MAX_NATIVE_RECOVERY_S
    was_offered = figures["multiple"] >= MIN_OFFERED_FRACTION * spike.factor
    has_recovered = max(figures["recovery_s"], figures["own_recovery_s"]) <= MAX_ETCD_RECOVERY_S
    return was_offered and has_recovered and not figures["light_failures"]


def _format_range(runs: Sequence[Run], figure: str, specification: str) -> str:
    values = sorted(run.figures[figure] for run in runs if not math.isnan(run.figures.get(figure, math.nan)))
    return " to ".join(dict.fromkeys(format(value, specification) for value in values[:1] + values[-1:]))


def format_table(runs: Sequence[Run]) -> str:
    """One row for all rounds of a case, store and client. A column without any figure is omitted."""
    rows: dict[tuple[str, str, str], list[Run]] = {}
    for run in runs:
        rows.setdefault((run.case, run.system, run.client), []).append(run)
    columns = {title: column for title, column in COLUMNS.items() if _format_range(runs, *column)}
    lines = [["case", "store", "client", "runs", *columns]]
    for labels, rounds in rows.items():
        failed_count = sum(not run.figures for run in rounds)
        count = f"{len(rounds)}, {failed_count} FAILED" if failed_count else str(len(rounds))
        lines.append([*labels, count, *(_format_range(rounds, *column) for column in columns.values())])
    return format_markdown(lines)


def _parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="scripts/bench spike", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", nargs="*", type=int, metavar="SEED", help="the seeds of random cases")
    add("--stores", nargs="+", choices=(DANUBE, RELEASE, ETCD), default=[DANUBE], help="etcd gets only the Go client")
    add("--release", choices=RELEASES, default=list(RELEASES)[-1], help="the release (default: %(default)s)")
    add("--clients", nargs="+", choices=CLIENTS, help="the clients (default: asyncio, or go with --loads)")
    add("--loads", nargs="+", choices=(*KINDS, "all"), metavar="KIND", help="kinds of load, or all (default: puts)")
    add("--factor", type=float, metavar="N", help="the multiple of the best rate, in all cases")
    add("--millicores", type=int, metavar="N", help="the quota of each node, in all cases")
    add("--seconds", type=float, default=SPIKE_S, metavar="S", help="the length of a spike (default: %(default)s)")
    add("--rounds", type=int, default=1, metavar="N", help="runs of each case, with alternating stores (default: 1)")
    add("--jobs", type=int, default=1, metavar="N", help="number of runs at a time (default: 1)")
    add("--logs", type=Path, metavar="DIR", help="keep the logs of all runs, not only of failed runs")
    add("--json", type=Path, metavar="FILE", help="record the figures of each run")
    options = parser.parse_args(arguments)
    for name in ("factor", "millicores", "seconds", "rounds"):
        if getattr(options, name) is not None and getattr(options, name) <= 0:
            parser.error(f"--{name} must be positive")
    options.clients = options.clients or [GO if options.loads else CLIENTS[0]]
    if options.loads and GO not in options.clients:
        parser.error("--loads applies to the etcd port: add go to --clients")
    options.loads = list(KINDS) if "all" in (options.loads or ()) else options.loads or [PUTS]
    return options


def _list_spikes(options: argparse.Namespace) -> list[Spike]:
    fields = {"factor": options.factor, "millicores": options.millicores, "duration_s": options.seconds}
    fixed_fields = {name: value for name, value in fields.items() if value}
    spikes = list(map(draw_spike, options.seeds)) or [Spike()]
    return [spike.with_kind(kind)._replace(**fixed_fields) for spike in spikes for kind in options.loads]


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    options = _parse_options(arguments)
    results, is_success = Results(options.json, seconds=options.seconds), True
    with tempfile.TemporaryDirectory() as directory:
        release = extract_release(options.release, Path(directory)) if RELEASE in options.stores else CHECKOUT
        jobs = [
            Job(
                measure_etcd_spike if client == GO else measure_native_spike,
                _prepare_setup(system, client, spike, release),
                spike,
                round_number,
                options.logs,
            )
            for round_number, spike, client, system in itertools.product(
                range(options.rounds), _list_spikes(options), options.clients, options.stores
            )
            if client == GO or (system != ETCD and spike.kind_name == PUTS)
        ]
        for run, job in zip(run_jobs(jobs, max(1, options.jobs)), jobs, strict=True):
            figures = run.figures and run.figures | {
                "multiple": run.figures["offered_per_s"] / run.figures["best_per_s"]
            }
            results.add(run._replace(figures=figures), f"round {run.round + 1}")
            is_success &= bool(figures) and (run.system != DANUBE or meets_targets(job.case, figures))
    print(format_table(results.runs))
    return 0 if is_success else 1
