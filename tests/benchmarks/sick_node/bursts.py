"""`scripts/bench bursts`: this checkout serves every load of Go clients that the release serves. Requires root.

A seed draws a burst or a closed loop, its calls, value size, deadline and connections, a CPU quota or none, and one of
these conditions:

  healthy     after half a second of light load
  slow-disks  each fsync of each node is delayed
  election    the leader is killed just before the load, whose clients use the other nodes
  start       the load is the first of a new cluster

A case first finds the capacity: the number of concurrent calls whose slowest takes the release as long as the deadline.
The release and this checkout then each get 50 to 95 % of it, on a new cluster. Some cases send that load without a
deadline. If the release does not serve it after all, it is reduced up to twice.

verdicts:
  ok          this checkout served every call
  REJECTED    it responded with `too many requests`, and the release served every call
  FAILED      calls missed their deadline or got another error, and the release served every call
  too large   neither version served every call, so the case shows nothing

The exit code is 1 if a verdict is in capitals, or a run fails. Run a FAILED case again if the machine was busy.
"""

from __future__ import annotations

import argparse
import functools
import random
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node.batch import Job, run_jobs
from tests.benchmarks.sick_node.cluster import NodeProgram, create_cluster
from tests.benchmarks.sick_node.etcd_load import Clients, Load, Options, Summary, build_go_load, start_clients
from tests.benchmarks.sick_node.measurement import Setup
from tests.benchmarks.sick_node.report import GO, RELEASE, format_markdown
from tests.benchmarks.systems import DANUBE, Figures
from tests.support.compatibility.release import CHECKOUT, RELEASES, extract_release

HEALTHY, SLOW_DISKS, ELECTION, START = CONDITIONS = "healthy", "slow-disks", "election", "start"
OK, REJECTED, FAILED, TOO_LARGE = "ok", "REJECTED", "FAILED", "too large"
LOOP_S, ELECTION_TIMEOUT_S = 4, 4
WARM_UP = Load(worker_count=2, duration_s=0.5)
FIRST_TRIAL_CALLS, MAX_TRIAL_GROWTH, MAX_TRIAL_COUNT = 200, 16, 5
MAX_EXTRAPOLATION = 1.5
"""A trial whose slowest call is within this factor of the deadline is the last."""
MAX_REDUCTION_COUNT, MIN_REDUCED_FRACTION, MAX_REDUCED_FRACTION = 2, 0.3, 0.7
MAX_LOAD_BYTES = 256 << 20
"""All trials together stay below the store's quota."""


class Burst(NamedTuple):
    """One case. One client has one endpoint, and otherwise each client connects to all. 0 millicores is no quota."""

    seed: int
    condition: str
    is_loop: bool
    calls: str
    value_bytes: int
    timeout_s: float
    has_deadline: bool
    client_count: int
    millicores: int
    fsync_ms: int
    capacity_percent: int

    @property
    def name(self) -> str:
        """The case in a table."""
        parts = [
            f"{self.seed}: {self.calls} {'loop' if self.is_loop else 'burst'} at {self.capacity_percent} %",
            f"{self.value_bytes} B",
            f"{self.timeout_s:g} s" + ("" if self.has_deadline else " without deadline"),
            f"{self.client_count} clients" if self.client_count > 1 else "1 connection",
            f"{self.millicores} millicores" if self.millicores else "no quota",
            f"fsync {self.fsync_ms} ms" if self.fsync_ms else self.condition,
        ]
        return ", ".join(parts)


def draw_burst(seed: int) -> Burst:
    """Any four consecutive seeds have all conditions."""
    rng = random.Random(f"burst:{seed}")
    condition = CONDITIONS[seed % len(CONDITIONS)]
    is_loop = rng.random() < 0.4
    timeout_s = ELECTION_TIMEOUT_S if condition == ELECTION else rng.choice((1, 2, 3) if is_loop else (1, 2, 3, 5))
    return Burst(
        seed,
        condition,
        is_loop,
        calls=rng.choice(("put", "txn", "get", "mix")),
        value_bytes=rng.choice((100, 100, 1 << 10, 8 << 10, 64 << 10)),
        timeout_s=timeout_s,
        has_deadline=rng.random() < 0.85,
        client_count=rng.choice((1, 1, 6, 100)),
        millicores=rng.choice((0, rng.randint(100, 300))),
        fsync_ms=rng.randint(20, 100) * timeout_s if condition == SLOW_DISKS else 0,
        capacity_percent=rng.randint(50, 95),
    )


@contextmanager
def _prepare_clients(nodes: Sequence[NodeProgram], burst: Burst, log_dir: Path) -> Iterator[Clients]:
    """Start a cluster and its clients, and bring about the case's condition."""
    with ExitStack() as cgroups, create_cluster(nodes, log_dir) as cluster:
        leader = cluster.await_leader()
        targets = [node for node in cluster.nodes if node != leader or burst.condition != ELECTION]
        if burst.client_count == 1:
            targets = [random.Random(burst.seed).choice(sorted(targets, key=lambda node: node != leader))]
        options = Options("burst", [cluster.etcd_url(node) for node in targets], burst.client_count)
        with start_clients(cluster, build_go_load(), options, log_dir) as clients:
            clients.run(Load(value_bytes=burst.value_bytes, worker_count=1))  # Gets need a value.
            if burst.condition != START:
                clients.run(WARM_UP._replace(calls=burst.calls, value_bytes=burst.value_bytes))
            if burst.millicores:
                cluster.limit_cpus(burst.millicores, cgroups)
            for disk in cluster.disks:
                disk.latency_s = burst.fsync_ms / 1000
            if burst.condition == ELECTION:
                cluster.kill(leader)
            yield clients


def find_capacity(run: Callable[[Load], Summary], burst: Burst) -> int:
    """The number of concurrent calls that complete within the case's timeout.

    The trials have no deadline, so one that is too large still shows by how much, and leaves no backlog.
    """
    load = Load(burst.calls, burst.value_bytes, timeout_s=0)
    available_s = burst.timeout_s
    if burst.condition == ELECTION:
        available_s -= run(load._replace(worker_count=1)).duration_s
        assert available_s > 0, "the release's election took longer than the deadline"
    count, max_count = FIRST_TRIAL_CALLS, MAX_LOAD_BYTES // burst.value_bytes
    for _ in range(MAX_TRIAL_COUNT):
        trial = run(load._replace(worker_count=count))
        assert trial.success_count, f"the release served no call: {trial.errors}"
        if trial.errors:
            max_count = trial.success_count
        growth = min(available_s / trial.slowest_s, MAX_TRIAL_GROWTH)
        previous_count, count = count, max(1, min(int(count * growth), max_count))
        if not trial.errors and 1 / MAX_EXTRAPOLATION <= count / previous_count <= MAX_EXTRAPOLATION:
            break
    if burst.is_loop:
        # A call that waits behind those of all other workers can be slower than the last of a burst.
        trial = run(load._replace(worker_count=count, duration_s=available_s / 2))
        count = max(1, int(count * min(1, available_s / trial.slowest_s)))
    return count


def measure_burst(
    release: NodeProgram, setup: Setup, burst: Burst, log_dir: Path, _await_batch: Callable[[], object]
) -> list[Run]:
    """Return the run of the release, and that of the setup's nodes."""
    release_nodes = [release] * len(setup.nodes)
    with _prepare_clients(release_nodes, burst, log_dir / "calibration") as clients:
        capacity = find_capacity(clients.run, burst)
    load = Load(
        burst.calls,
        burst.value_bytes,
        timeout_s=burst.timeout_s if burst.has_deadline else 0,
        worker_count=max(1, capacity * burst.capacity_percent // 100),
        duration_s=LOOP_S if burst.is_loop else 0,
    )

    def run(system: str, nodes: Sequence[NodeProgram], load: Load) -> Summary:
        with _prepare_clients(nodes, burst, log_dir / system) as clients:
            summary = clients.run(load)
        for message, count in summary.errors.items():
            print(f"seed {burst.seed}, {system}: {count} of {summary.call_count} calls: {message}", file=sys.stderr)
        return summary

    load, release_summary = reduce_until_served(functools.partial(run, RELEASE, release_nodes), load)
    summaries = {RELEASE: release_summary, setup.system: run(setup.system, setup.nodes, load)}
    return [
        Run(burst.name, system, _compute_figures(load, summary), len(setup.nodes), GO)
        for system, summary in summaries.items()
    ]


def reduce_until_served(run: Callable[[Load], Summary], load: Load) -> tuple[Load, Summary]:
    """Run a load, and smaller ones while calls fail. Returns the last load, and its summary.

    A new cluster can serve less than the one that has been through all trials.
    """
    summary = run(load)
    for _ in range(MAX_REDUCTION_COUNT):
        if not summary.errors:
            break
        fraction = max(MIN_REDUCED_FRACTION, MAX_REDUCED_FRACTION * summary.success_count / summary.call_count)
        load = load._replace(worker_count=max(1, int(load.worker_count * fraction)))
        summary = run(load)
    return load, summary


def _compute_figures(load: Load, summary: Summary) -> Figures:
    return {
        "concurrency": load.worker_count,
        "calls": summary.call_count,
        "failed": summary.failed_count,
        "rejected": summary.rejected_count,
        "duration_s": summary.duration_s,
        "slowest_s": summary.slowest_s,
    }


def judge(release: Figures, checkout: Figures) -> str:
    """The verdict for the figures of both versions."""
    if not checkout["failed"] + checkout["rejected"]:
        return OK
    if release["failed"] + release["rejected"]:
        return TOO_LARGE
    return REJECTED if checkout["rejected"] else FAILED


def _format_row(release: Run, checkout: Run) -> list[str]:
    cells = ("{calls}", "{failed}", "{rejected}", "{duration_s:.1f}", "{slowest_s:.1f}")
    pairs = [" / ".join(cell.format(**run.figures) for run in (release, checkout)) for cell in cells]
    return [checkout.case, str(checkout.figures["concurrency"]), *pairs, judge(release.figures, checkout.figures)]


def _parse_seeds(text: str) -> range:
    first, _, last = text.partition("-")
    seeds = range(int(first), int(last or first) + 1)
    if not seeds:
        raise argparse.ArgumentTypeError(f"the range {text} is empty")
    return seeds


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench bursts", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", nargs="*", type=_parse_seeds, default=[range(1, 9)], metavar="SEEDS", help="N or N-M (default: 1-8)")
    add("--release", choices=RELEASES, default=list(RELEASES)[-1], help="the release (default: %(default)s)")
    add("--list", action="store_true", help="print the cases, and run none")
    add("--logs", type=Path, metavar="DIR", help="keep the logs of all cases, not only of those that could not run")
    add("--json", type=Path, metavar="FILE", help="record the figures of each run")
    options = parser.parse_args(arguments)
    bursts = [draw_burst(seed) for seeds in options.seeds for seed in seeds]
    if options.list:
        print(*(burst.name for burst in bursts), sep="\n")
        return 0
    results, setup = Results(options.json), Setup(DANUBE, [CHECKOUT] * 3, [build_go_load()], 0, 0, 0)
    lines = [["case", "concurrency", "calls", "failed", "rejected", "duration, s", "slowest, s", "verdict"]]
    with tempfile.TemporaryDirectory() as directory:
        measure = functools.partial(measure_burst, extract_release(options.release, Path(directory)))
        for burst in bursts:
            runs = list(run_jobs([Job(measure, setup, burst, logs=options.logs)], 1))
            for run in runs:
                results.add(run, "bursts")
            lines.append(_format_row(*runs) if runs[0].figures else [burst.name, *[""] * 6, "DID NOT RUN"])
    print(f"Each pair is {options.release} / this checkout.\n\n{format_markdown(lines)}")
    return 0 if all(line[-1] in (OK, TOO_LARGE) for line in lines[1:]) else 1
