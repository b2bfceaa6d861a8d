"""`scripts/bench spike`: clients with leases offer more puts than the nodes' CPU quota allows. Requires root.

A run first measures the best rate in a closed loop. The clients then offer a multiple of it, whether or not earlier
puts have completed, while one more client sends five puts per second. A seed draws the number of clients, the quota and
the multiple. Without seeds, six clients offer twice the best rate to nodes with 0.1 cores.

columns:
  successes      puts per second in the spike's second half, as a share of the best rate; the target is 80 %
  requests/put   what the nodes received, per put that a client sent
  lost           leases of 10 s that their holders reported as lost; the target is 0
  recovery       from the end of the spike until the light client's puts take under 1.5 s; the target is 10 s

The exit code is 1 if a run fails, or this checkout misses a target.
"""

from __future__ import annotations

import argparse
import itertools
import math
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import NamedTuple

import zmq

from danube_raft.wire import client as wire
from danube_raft.wire.cluster_operations import StatusOp
from tests.benchmarks import build
from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.batch import Job, run_jobs
from tests.benchmarks.sick_node.client_log import OK, ClientLog, parse_log
from tests.benchmarks.sick_node.cluster import ETCD_PORT, NATIVE_PORT, Cluster, create_cluster
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, LoadProgram, Setup, run_loads
from tests.benchmarks.sick_node.network import host_address
from tests.benchmarks.sick_node.overload import POLL_S, find_recovery_s
from tests.benchmarks.sick_node.report import GO, RELEASE, REQ, format_markdown
from tests.benchmarks.systems import DANUBE, ETCD
from tests.support.compatibility.release import CHECKOUT, RELEASES, Release, extract_release
from tests.support.host.cgroups import cpu_cgroup, move_processes

CLIENTS = ("asyncio", "sync", "rust", REQ, GO)
RAMP_S, CLOSED_LOOP_S, SPIKE_S, MAX_RECOVERY_WAIT_S = 2, 5, 15, 35
LIGHT_PUTS_PER_S, MAX_NORMAL_LATENCY_S = 5, 1.5
MIN_SUCCESS_PERCENT, MAX_RECOVERY_S = 80, 10


class Spike(NamedTuple):
    """One case.

    Its load program has the interface `PROGRAM ENDPOINTS KEY RATE CLIENTS`, and the output of `client_log.py`. Each of
    its clients starts at another endpoint, and holds a lease of 10 s. Together they start puts of 100 bytes at RATE per
    second, or with 0 keep 600 in flight. The error of a put that never left its client contains "not sent".
    """

    client_count: int = 6
    millicores: int = 100
    factor: float = 2.0

    @property
    def name(self) -> str:
        """The case in a table."""
        return f"{self.client_count} clients, {self.millicores} millicores, {self.factor:g} times"


def draw_spike(seed: int) -> Spike:
    rng = random.Random(f"spike:{seed}")
    return Spike(rng.randint(2, 30), rng.randint(80, 150), round(rng.uniform(2, 5), 1))


def measure_spike(setup: Setup, spike: Spike, log_dir: Path, await_batch: Callable[[], object]) -> list[Run]:
    """Like `measurement.measure`, for a setup with one client."""
    (load,) = setup.loads

    def run_load(name: str, puts_per_s: float, client_count: int) -> AbstractContextManager[None]:
        phase = setup._replace(loads=[load._replace(client=name)], requests_per_s=puts_per_s)
        return run_loads(cluster, phase, list(cluster.nodes), client_count, log_dir)

    def read_log(name: str) -> ClientLog:
        return parse_log((log_dir / f"{name}.out").read_text().rpartition("\n")[0])

    with ExitStack() as cgroups, create_cluster(setup.nodes, log_dir) as cluster:
        cluster.await_leader(BATCH_START_WAIT_S)
        await_batch()
        for node in cluster.nodes:
            move_processes(cluster.list_processes(node), cgroups.enter_context(cpu_cgroup(spike.millicores)))
        with run_load("closed", 0, spike.client_count):
            start = time.time() + RAMP_S
            threading.Event().wait(RAMP_S + CLOSED_LOOP_S)
        best_per_s = _count_successes(read_log("closed"), start, CLOSED_LOOP_S) / CLOSED_LOOP_S
        assert best_per_s, "no put succeeded in the closed loop"
        first_count, first_term = _count_requests(cluster, load), cluster.fetch_term()
        with run_load("light", LIGHT_PUTS_PER_S, 1):
            with run_load("spike", spike.factor * best_per_s, spike.client_count):
                threading.Event().wait(SPIKE_S)
                end = time.time()
            recovery_s = math.inf
            while recovery_s == math.inf and time.time() < end + MAX_RECOVERY_WAIT_S:
                threading.Event().wait(POLL_S)
                recovery_s = find_recovery_s(read_log("light").operations, end, MAX_NORMAL_LATENCY_S)
        request_count = _count_requests(cluster, load) - first_count if recovery_s < math.inf else math.nan
        new_term_count = cluster.fetch_term() - first_term if recovery_s < math.inf else math.nan
    logs = read_log("spike"), read_log("light")
    sent_count = sum("not sent" not in (put.error or "") for log in logs for put in log.operations)
    figures = {
        "best_per_s": best_per_s,
        "offered_per_s": len(logs[0].operations) / SPIKE_S,
        "success_percent": 100 * _count_successes(logs[0], end - SPIKE_S / 2, SPIKE_S / 2) / (SPIKE_S / 2) / best_per_s,
        "requests_per_put": request_count / sent_count,
        "lost_leases": sum(log.lost_lease_count for log in logs),
        "recovery_s": recovery_s,
        "new_terms": new_term_count,
    }
    return [Run(spike.name, setup.system, figures, len(setup.nodes), load.client)]


def _count_successes(log: ClientLog, start: float, duration_s: float) -> int:
    return sum(put.outcome == OK and 0 <= put.ended_at - start < duration_s for put in log.operations)


def _count_requests(cluster: Cluster, load: LoadProgram) -> float:
    """The requests that all nodes have received, which only the native port reports."""
    if load.port != NATIVE_PORT:
        return math.nan
    count = 0
    for node in cluster.nodes:
        # A new context starts its I/O thread in this thread's network namespace.
        with zmq.Context() as context, context.socket(zmq.REQ) as socket:
            socket.linger, socket.rcvtimeo = 0, 1_000 * MAX_RECOVERY_WAIT_S
            socket.connect(f"tcp://{host_address(node)}:{NATIVE_PORT}")
            socket.send(wire.pack_operation(StatusOp(), 1))
            (reply,) = wire.unpack_replies(socket.recv())
            count += StatusOp.read_result(reply[wire.REPLY_RESULT :]).status["requests"]
    return count


def _prepare_setup(system: str, client: str, release: Release) -> Setup:
    version = release if system == RELEASE else CHECKOUT
    if client == GO:
        load = LoadProgram(client, [build.build_go_program("spike")], ETCD_PORT, {})
    elif client == "rust":
        load = LoadProgram(client, [build.build_rust_load(version, "spike")], NATIVE_PORT, {})
    else:
        command = [sys.executable, build.BENCH_DIR / "python" / "spike.py", client, build.find_req_example(version)]
        load = LoadProgram(client, command, NATIVE_PORT, version.variables)
    return Setup(system, [build.build_go_program("server") if system == ETCD else version] * 3, [load], 0, 0, SPIKE_S)


def _meets_targets(run: Run) -> bool:
    figures = run.figures
    is_served = figures["success_percent"] >= MIN_SUCCESS_PERCENT and figures["recovery_s"] <= MAX_RECOVERY_S
    return is_served and not figures["lost_leases"]


def _format_table(runs: Sequence[Run]) -> str:
    columns = {
        "best puts/s": "{best_per_s:.0f}",
        "offered": "{offered_per_s:.0f}",
        "successes, %": "{success_percent:.0f}",
        "requests/put": "{requests_per_put:.2f}",
        "lost": "{lost_leases}",
        "recovery, s": "{recovery_s:.1f}",
        "terms": "{new_terms}",
    }
    lines = [["case", "store", "client", *columns]]
    for run in runs:
        cells = [cell.format(**run.figures) if run.figures else "FAILED" for cell in columns.values()]
        lines.append([run.case, run.system, run.client, *(cell.replace("nan", "") for cell in cells)])
    return format_markdown(lines)


def main(arguments: Sequence[str]) -> int:
    """Run the command, and return its exit code."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench spike", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", nargs="*", type=int, metavar="SEED", help="the seeds of random cases")
    add("--stores", nargs="+", choices=(DANUBE, RELEASE, ETCD), default=[DANUBE], help="etcd gets only the Go client")
    add("--release", choices=RELEASES, default=list(RELEASES)[-1], help="the release (default: %(default)s)")
    add("--clients", nargs="+", choices=CLIENTS, default=CLIENTS[:1], help="the clients (default: asyncio)")
    add("--jobs", type=int, default=1, metavar="N", help="number of runs at a time (default: 1)")
    add("--logs", type=Path, metavar="DIR", help="keep the logs of all runs, not only of failed runs")
    options = parser.parse_args(arguments)
    spikes = list(map(draw_spike, options.seeds)) or [Spike()]
    with tempfile.TemporaryDirectory() as directory:
        release = extract_release(options.release, Path(directory)) if RELEASE in options.stores else CHECKOUT
        jobs = [
            Job(measure_spike, _prepare_setup(system, client, release), spike, logs=options.logs)
            for spike, client, system in itertools.product(spikes, options.clients, options.stores)
            if system != ETCD or client == GO
        ]
        runs = list(run_jobs(jobs, max(1, options.jobs)))
    print(_format_table(runs))
    return 0 if all(run.figures and (run.system != DANUBE or _meets_targets(run)) for run in runs) else 1
