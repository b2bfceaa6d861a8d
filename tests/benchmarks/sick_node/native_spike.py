"""One run of `scripts/bench spike` on the native port.

The load program has the interface `PROGRAM ENDPOINTS KEY RATE CLIENTS`, and the output of `client_log.py`. Each of its
clients starts at another endpoint, and holds a lease of 10 s. Together they start puts of 100 bytes at RATE per second,
or with 0 keep 600 in flight. The error of a put that never left its client contains "not sent".
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path

import zmq

from danube_raft.wire import client as wire
from danube_raft.wire.cluster_operations import StatusOp
from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.client_log import OK, ClientLog, parse_log
from tests.benchmarks.sick_node.cluster import NATIVE_PORT, Cluster, create_cluster
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, Setup, run_loads
from tests.benchmarks.sick_node.network import host_address
from tests.benchmarks.sick_node.overload import POLL_S, find_recovery_s
from tests.benchmarks.sick_node.spike_cases import LIGHT_PUTS_PER_S, MAX_NORMAL_LATENCY_S, Spike

RAMP_S, CLOSED_LOOP_S, MAX_RECOVERY_WAIT_S = 2, 5, 35


def measure_native_spike(setup: Setup, spike: Spike, log_dir: Path, await_batch: Callable[[], object]) -> list[Run]:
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
        cluster.limit_cpus(spike.millicores, cgroups)
        with run_load("closed", 0, spike.client_count):
            start = time.time() + RAMP_S
            threading.Event().wait(RAMP_S + CLOSED_LOOP_S)
        best_per_s = _count_successes(read_log("closed"), start, CLOSED_LOOP_S) / CLOSED_LOOP_S
        assert best_per_s, "no put succeeded in the closed loop"
        first_count, first_term = _count_requests(cluster), cluster.fetch_term()
        with run_load("light", LIGHT_PUTS_PER_S, 1):
            with run_load("spike", spike.factor * best_per_s, spike.client_count):
                threading.Event().wait(spike.duration_s)
                end = time.time()
            recovery_s = math.inf
            while recovery_s == math.inf and time.time() < end + MAX_RECOVERY_WAIT_S:
                threading.Event().wait(POLL_S)
                recovery_s = find_recovery_s(read_log("light").operations, end, MAX_NORMAL_LATENCY_S)
        request_count = _count_requests(cluster) - first_count if recovery_s < math.inf else math.nan
        new_term_count = cluster.fetch_term() - first_term if recovery_s < math.inf else math.nan
    logs = read_log("spike"), read_log("light")
    sent_count = sum("not sent" not in (put.error or "") for log in logs for put in log.operations)
    half_s = spike.duration_s / 2
    figures = {
        "best_per_s": best_per_s,
        "offered_per_s": len(logs[0].operations) / spike.duration_s,
        "success_percent": 100 * _count_successes(logs[0], end - half_s, half_s) / half_s / best_per_s,
        "requests_per_put": request_count / sent_count,
        "lost_leases": sum(log.lost_lease_count for log in logs),
        "recovery_s": recovery_s,
        "new_terms": new_term_count,
    }
    return [Run(spike.name, setup.system, figures, len(setup.nodes), load.client)]


def _count_successes(log: ClientLog, start: float, duration_s: float) -> int:
    return sum(put.outcome == OK and 0 <= put.ended_at - start < duration_s for put in log.operations)


def _count_requests(cluster: Cluster) -> int:
    """The requests that all nodes have received."""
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
