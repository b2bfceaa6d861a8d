"""`scripts/bench fleet`: what thousands of mostly idle clients cost, and what happens when all return at once.

Each client has its own connections and source address, a renewed lease with one key, and two watches. Each run takes
one fleet on three new nodes through the phases of its case. The clients run on the nodes' cores, and each Rust client
has its own thread, so a large fleet also measures the clients. All share one certificate or access key, if the case has
one. A REQ client is the broker of docs/build/req.md, and needs a C compiler. A light REQ client is its port to Go,
which needs no threads and half of the key exchanges.

figures:
  convergence    the time until every client has its lease and watches, and has seen a new put
  node_cores     the CPU use of all three nodes
  kib_per_client the growth of the average node's anonymous memory over the empty cluster, per client
  lost_leases    clients whose key no longer has its original lease, according to the store
  abandoned      leases that their clients considered lost
  errors, dials  failed attempts and TCP connection attempts of the clients
  unfinished     the phase failed or reached its limit, which ends the run; "registered" is then the clients with a
                 lease, and "completed" those that have finished their list or renewal

Every run ends with a put that each client's watch must deliver, and with a renewal of each lease. The exit code is 1 if
this checkout loses a lease or leaves a phase unfinished, as it does if a client misses an event. It is also 1 if a run
of any store has no figures, because its nodes did not start or its load program exited.
"""

from __future__ import annotations

import argparse
import compileall
import itertools
import shutil
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import build
from tests.benchmarks.fleet.clients import Clients, ShardProgram
from tests.benchmarks.fleet.cluster import Cluster
from tests.benchmarks.fleet.phases import FIRST_PHASES, PHASES, Fleet
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node.batch import RUN_ERRORS
from tests.benchmarks.sick_node.cluster import NodeProgram
from tests.benchmarks.sick_node.report import GO, RELEASE, REQ
from tests.benchmarks.systems import DANUBE, ETCD, Figures
from tests.benchmarks.table import format_median_and_range, format_number, markdown_table
from tests.support.compatibility.release import (
    CHECKOUT,
    RELEASES,
    Release,
    ReleaseUnavailableError,
    extract_release,
)

RUST, LIGHT_REQ = "rust", "light-req"
CLIENT_TITLES = {GO: "Go", RUST: "Rust", REQ: "REQ", LIGHT_REQ: "light REQ"}
GO_VARIABLES = {"GOGC": "400", "GOMAXPROCS": "1"}
"""With these, the Go clients wake up less often."""
MAX_REQ_SHARD_CLIENTS = 100
"""Each has five threads, and about 30 descriptors while the example of 0.8.0 probes the nodes."""
REQ_IDLE_S = 60
"""A multiple of the length of a poll, because one event makes all polls of its key end at the same time."""
MAX_STARTING_REQ_CLIENTS = 40
"""On two cores, the handshakes of more brokers would outlast their first timeout."""
STORES = (DANUBE, ETCD, RELEASE)
FAILURES = ("unfinished", "lost_leases", "abandoned")
EVENT_COUNTS = ("abandoned", "errors", "dials")
"""The counts of the clients whose increase each phase reports."""


class Case(NamedTuple):
    """A fleet and its phases. etcd always gets the Go client."""

    name: str
    client: str
    size: int
    ttl_s: int
    phases: Sequence[str]
    is_secure: bool = False

    def describe(self) -> str:
        """The case in one line."""
        security = (" with TLS" if self.client == GO else " with an access key") if self.is_secure else ""
        return (
            f"{self.size:,} {CLIENT_TITLES[self.client]} clients{security}, TTL {self.ttl_s} s: {' '.join(self.phases)}"
        )


CASES = {
    case.name: case
    for case in (
        Case("idle-go", GO, 300, 10, ("ramp", "idle")),
        Case("idle-tls", GO, 3_000, 30, ("ramp", "idle", "close"), is_secure=True),
        Case("idle-rust", RUST, 3_000, 30, ("ramp", "idle")),
        Case("idle-req", REQ, 300, 10, ("ramp", "idle", "list", "close")),
        Case("restart", GO, 1_500, 30, ("start", "restart"), is_secure=True),
        Case("storm", GO, 3_000, 30, ("storm",), is_secure=True),
        Case("list", GO, 2_000, 30, ("start", "list", "list-writes")),
        Case("outage", RUST, 300, 30, ("start", "outage")),
        Case("failover-go", GO, 10_000, 60, ("ramp", "idle", "failover")),
        Case("failover-rust", RUST, 10_000, 60, ("ramp", "idle", "failover"), is_secure=True),
        Case("failover-req", REQ, 300, 30, ("ramp", "idle", "failover", "outage"), is_secure=True),
        Case("failover-light", LIGHT_REQ, 10_000, 60, ("ramp", "idle", "failover"), is_secure=True),
    )
}


def _parse_count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"expected a positive integer, not {text!r}")
    return int(text)


def _parse_case(text: str) -> Case:
    name, colon, size = text.partition(":")
    if name not in CASES:
        raise argparse.ArgumentTypeError(f"unknown case {name!r}; choose from {', '.join(CASES)}")
    return CASES[name]._replace(size=_parse_count(size)) if colon else CASES[name]


def _build_parser() -> argparse.ArgumentParser:
    cases = [f"  {name:<15}{case.describe()}" for name, case in CASES.items()]
    phases = [f"  {name:<15}{phase.__doc__}" for name, phase in PHASES.items()]
    parser = argparse.ArgumentParser(
        prog="scripts/bench fleet",
        description=__doc__,
        epilog="\n".join(["cases (etcd gets Go clients, and TLS for an access key):", *cases, "", "phases:", *phases]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("cases", nargs="*", type=_parse_case, metavar="CASE[:CLIENTS]", help="what to measure (default: all)")
    add("--stores", nargs="+", choices=STORES, default=STORES, help="release: its nodes and client (default: all)")
    add("--release", default=list(RELEASES)[-1], help="a release or a commit (default: %(default)s)")
    add("--phases", nargs="+", choices=PHASES, metavar="PHASE", help="replace the phases of the cases")
    add("--ttl", type=_parse_count, metavar="S", help="replace the TTL of the cases")
    add("--limit", type=_parse_count, default=60, metavar="S", help="longest wait for the clients (default: 60)")
    add("--rounds", type=_parse_count, default=1, metavar="N", help="number of runs per case (default: 1)")
    add("--record", type=Path, metavar="FILE", help="save all results to FILE")
    add("--show", nargs="+", type=Path, metavar="FILE", help="run nothing, and print these records as one table")
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    parser = _build_parser()
    options = parser.parse_args(arguments)
    if options.show:
        return _print_report([run for path in options.show for run in Results.read(path).runs])
    if options.phases and (options.phases[0] not in FIRST_PHASES or "close" in options.phases[:-1]):
        parser.error(f"--phases must start with one of {', '.join(FIRST_PHASES)}, and no phase can follow close")
    cases = [
        case._replace(phases=options.phases or case.phases, ttl_s=options.ttl or case.ttl_s)
        for case in options.cases or CASES.values()
    ]
    results = Results(options.record)
    results.conditions |= {"release": options.release, "limit_s": options.limit}
    with tempfile.TemporaryDirectory() as release_dir:
        try:
            plan = list(_plan_runs(cases, options, Path(release_dir)))
        except (build.BuildError, ReleaseUnavailableError) as error:
            parser.error(str(error))
        for number, (store, case, nodes, load) in itertools.product(range(1, options.rounds + 1), plan):
            for phase, figures in run_case(case, nodes, load, options.limit):
                run = Run(f"{case.name}, TTL {case.ttl_s} s: {phase}", store, figures, case.size, case.client, number)
                results.add(run, f"{case.size:,} {case.client} clients")
    return _print_report(results.runs)


def _plan_runs(
    cases: Sequence[Case], options: argparse.Namespace, release_dir: Path
) -> Iterator[tuple[str, Case, NodeProgram, ShardProgram]]:
    """The runs of one round, with their programs built. The stores alternate, so that all meet the same noise."""
    nodes: dict[str, NodeProgram] = {DANUBE: CHECKOUT}
    if RELEASE in options.stores:
        nodes[RELEASE] = extract_release(options.release, release_dir)
        compileall.compile_dir(release_dir, quiet=1)  # Compiling would add to the memory of the empty nodes.
    if ETCD in options.stores:
        nodes[ETCD] = build.build_go_program("server")
    for case, store in itertools.product(cases, options.stores):
        if store == ETCD:
            yield store, case._replace(client=GO), nodes[store], prepare_load(GO, CHECKOUT)
        else:
            yield store, case, nodes[store], prepare_load(case.client, nodes[store])


def prepare_load(client: str, version: Release) -> ShardProgram:
    """The program that runs this client of a version. Raises BuildError."""
    if client == GO:
        return ShardProgram([build.build_go_program("fleet")], GO_VARIABLES)
    if client == RUST:
        return ShardProgram([build.build_rust_load(version, "fleet")], {})
    pacing = {"min_idle_s": REQ_IDLE_S, "max_starting_clients": MAX_STARTING_REQ_CLIENTS}
    if client == LIGHT_REQ:
        return ShardProgram([build.build_go_program("req-fleet")], GO_VARIABLES | {"PYTHON": sys.executable}, **pacing)
    examples = build.find_req_example(version).parent
    variables = {"PYTHONPATH": str(examples), "LD_PRELOAD": str(build.build_connect_shim())}
    command = [sys.executable, build.BENCH_DIR / "python" / "fleet.py"]
    return ShardProgram(command, variables, MAX_REQ_SHARD_CLIENTS, **pacing)


def run_case(case: Case, nodes: NodeProgram, load: ShardProgram, limit_s: float) -> Iterator[tuple[str, Figures]]:
    """Yield each phase and its figures. The directory of an unfinished run is kept."""
    directory = Path(tempfile.mkdtemp(prefix=f"fleet-{case.name}-"))
    phase, figures = case.phases[0], {}
    last_with_clients = len(case.phases) - 1 - (case.phases[-1] == "close")
    try:
        with closing(Cluster(directory, nodes, is_native=case.client != GO, is_secure=case.is_secure)) as cluster:
            cluster.bootstrap()
            log_path = directory / "clients.log"
            with closing(Clients(load, cluster.endpoints, case.ttl_s, cluster.credentials, log_path)) as clients:
                fleet = Fleet(cluster, clients, case.size, case.ttl_s, limit_s)
                for index, phase in enumerate(case.phases):
                    figures = {}
                    _run_phase(phase, fleet, clients, figures, should_verify=index == last_with_clients)
                    yield phase, figures
    except RUN_ERRORS as error:
        print(f"UNFINISHED: {error} (the logs are in {directory})", file=sys.stderr, flush=True)
        yield phase, figures | {"unfinished": 1}
    else:
        shutil.rmtree(directory)


def _run_phase(phase: str, fleet: Fleet, clients: Clients, figures: Figures, *, should_verify: bool) -> None:
    """Fill `figures`, even if the phase raises. A phase that counts lost leases has verified the fleet itself."""
    before = clients.read_counts()
    try:
        figures.update(PHASES[phase](fleet))
        if should_verify and "lost_leases" not in figures:
            figures.update(fleet.verify())
    except RUN_ERRORS:
        counts = clients.read_counts()
        figures.update(registered=counts.registered, completed=counts.completed - before.completed)
        raise
    finally:
        if phase != "close":
            after = clients.read_counts()
            figures |= {name: getattr(after, name) - getattr(before, name) for name in EVENT_COUNTS}


def _format_figure(value: float) -> str:
    return f"{value:,}" if isinstance(value, int) else format_number(value)


def _print_report(runs: Sequence[Run]) -> int:
    rows = defaultdict(lambda: defaultdict(list))
    for run in runs:
        for name, value in run.figures.items():
            rows[run.case, f"{run.x:,}", name][run.system].append(value)
    stores = list(dict.fromkeys(run.system for run in runs))
    cells = [
        [*row, *(format_median_and_range(values[store], _format_figure) for store in stores)]
        for row, values in rows.items()
        if row[-1] not in EVENT_COUNTS or any(map(any, values.values()))
    ]
    print(markdown_table([["case and phase", "clients", "figure", *stores], *cells]))
    if not runs or any(run.figures.keys() <= {"unfinished"} for run in runs):
        print("FAILED: a run measured nothing", file=sys.stderr)
        return 1
    return int(any(run.figures.get(name) for run in runs if run.system == DANUBE for name in FAILURES))
