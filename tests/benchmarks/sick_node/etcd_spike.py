"""One run of `scripts/bench spike` on the etcd port.

The overloading clients keep their connections from the closed loop until the end of the run. The light client and its
watches are in another process, so that they do not wait for the overloading program's scheduler.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.cluster import create_cluster
from tests.benchmarks.sick_node.etcd_load import Clients, Load, Options, ProbePut, build_go_load, start_clients
from tests.benchmarks.sick_node.measurement import BATCH_START_WAIT_S, Setup
from tests.benchmarks.sick_node.overload import NORMAL_S, POLL_S
from tests.benchmarks.sick_node.spike_cases import LIGHT_PUTS_PER_S, MAX_NORMAL_LATENCY_S, Spike
from tests.benchmarks.systems import Figures

WORKER_COUNT, WARM_UP_S, CLOSED_LOOP_S = 600, 0.5, 3
MAX_RECOVERY_WAIT_S = 13 + NORMAL_S
"""A longer recovery is reported as infinite. Calls without a deadline can take minutes to drain."""
HEAVY, LIGHT = "heavy", "light"
PROBE = Load(calls_per_s=LIGHT_PUTS_PER_S)


def measure_etcd_spike(setup: Setup, spike: Spike, log_dir: Path, await_batch: Callable[[], object]) -> list[Run]:
    """Like `measurement.measure`, for a setup with one client."""
    (program,) = setup.loads
    go_program = build_go_load()
    kind = spike.kind
    with (
        ExitStack() as cgroups,
        create_cluster(setup.nodes, log_dir, has_tls=kind.is_secure) as cluster,
        ExitStack() as programs,
    ):

        def connect(options: Options) -> Clients:
            own_program = program if options.name == HEAVY else go_program
            return programs.enter_context(start_clients(cluster, own_program, options, log_dir))

        leader = cluster.await_leader(BATCH_START_WAIT_S)
        options = Options(LIGHT, [cluster.etcd_url(node) for node in cluster.nodes], ca_file=cluster.ca_file)
        if kind.is_secure:
            with start_clients(cluster, go_program, options, log_dir) as admin:
                admin.execute("enable_auth", users=[HEAVY, LIGHT])
            options = options._replace(has_token=True)
        light = connect(options)
        light.execute("watch")
        options = options._replace(name=HEAVY, client_count=spike.client_count, uses_gateway=kind.uses_gateway)
        heavy = connect(options._replace(endpoints=[cluster.etcd_url(leader)]) if kind.has_one_endpoint else options)
        await_batch()
        load = Load(kind.calls, kind.value_bytes, kind.timeout_s)
        heavy.run(Load(worker_count=1))  # Gets need a value.
        heavy.run(load._replace(worker_count=WORKER_COUNT, duration_s=WARM_UP_S))
        for clients in (light, heavy):
            clients.execute("hold_leases")
        cluster.limit_cpus(spike.millicores, cgroups)
        figures = _measure_figures(heavy, light, load, spike)
    return [Run(spike.name, setup.system, figures, len(setup.nodes), program.client)]


def _measure_figures(heavy: Clients, light: Clients, load: Load, spike: Spike) -> Figures:
    light.execute("probe", **PROBE._asdict())
    closed_loop = heavy.run(load._replace(worker_count=WORKER_COUNT, duration_s=CLOSED_LOOP_S))
    best_per_s = closed_loop.success_count / closed_loop.duration_s
    assert best_per_s, f"no call succeeded in the closed loop: {closed_loop.errors}"
    first_term = light.fetch_report().term

    summary = heavy.run(load._replace(calls_per_s=spike.factor * best_per_s, duration_s=spike.duration_s))
    end = summary.started_at + spike.duration_s
    heavy.execute("probe", **PROBE._asdict())

    threading.Event().wait(NORMAL_S - POLL_S)
    recoveries_s, now = [math.inf], end
    while math.inf in recoveries_s and now < end + MAX_RECOVERY_WAIT_S:
        threading.Event().wait(POLL_S)
        now = time.time()
        reports = light.fetch_report(), heavy.fetch_report()
        recoveries_s = [find_recovery_s(report.puts, end, now) for report in reports]

    light_puts = [put for put in reports[0].puts if summary.started_at <= put.started_at < end]
    return {
        "best_per_s": best_per_s,
        "offered_per_s": summary.call_count / spike.duration_s,
        "success_percent": 100 * summary.second_half_success_count / (spike.duration_s / 2) / best_per_s,
        "rejected_percent": 100 * summary.rejected_count / summary.call_count,
        "lost_leases": sum(report.lost_lease_count for report in reports),
        "recovery_s": recoveries_s[0],
        "own_recovery_s": recoveries_s[1],
        "new_terms": reports[0].term - first_term,
        **summarize_light_puts(light_puts, now),
    }


def find_recovery_s(puts: Sequence[ProbePut], end: float, now: float) -> float:
    """Like `overload.find_recovery_s`, but a put that has been in flight for too long is late already."""
    late_starts = [
        put.started_at
        for put in puts
        if put.has_failed or (put.ended_at or now) - put.started_at > MAX_NORMAL_LATENCY_S
    ]
    normal_at = max([end, *late_starts])
    has_stayed_normal = any(put.ended_at and put.started_at >= normal_at + NORMAL_S for put in puts)
    return normal_at - end if has_stayed_normal else math.inf


def summarize_light_puts(puts: Sequence[ProbePut], now: float, watch_count: int = 3) -> Figures:
    """A response that is missing, or a missing event of a put that was applied, counts as arriving `now`."""
    applied_puts = [put for put in puts if put.event_count or (put.ended_at and not put.has_failed)]
    delays_s = [(put.last_event_at if put.event_count >= watch_count else now) - put.started_at for put in applied_puts]
    return {
        "light_failures": sum(put.has_failed for put in puts),
        "light_slowest_s": max((put.ended_at or now) - put.started_at for put in puts),
        "watch_delay_s": max(delays_s, default=math.inf),
    }
