"""Comparisons of two systems in alternating runs.

- `scripts/bench cpu-cost`: the CPU time of one node beside that of one etcd member, through etcd's Go client.
- `scripts/bench put-rate`: one client's puts on three nodes, beside an earlier release.

Both systems run all the time, and take turns under load. Ratios are computed within a round, so that a change in the
machine's speed affects both sides. The CPU time is that of all processes of a server, including automatic snapshots.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.benchmarks import clients
from tests.benchmarks.clients import GO, PYTHON, Load
from tests.benchmarks.danube_cluster import DanubeCluster
from tests.benchmarks.etcd_cluster import EtcdCluster
from tests.benchmarks.systems import DANUBE, ETCD, Figures, Scale, Selection, System
from tests.benchmarks.upgrade import LATEST_RELEASE
from tests.etcd.api.gateway import fetch_status
from tests.support.compatibility.release import extract_release
from tests.support.nodes.real_node import until

RUN_S = 2.0
MIN_RUN_S = 0.5
MIN_KEYS = 500
"""One page of a list."""
LOADS = {
    "update": ("update with a watch, 4 KB, µs", Load("update", clients=20, keys=1_000, value_bytes=4_000, watchers=1)),
    "list": ("key of a paged list, 4 KB, µs", Load("list", keys=10_000, value_bytes=4_000)),
    "renewal": ("lease renewal, µs", Load("renew", keys=12_000)),
}
CPU_ROWS = ("start", *LOADS)
PUT_RATE_FIGURES = {"ops_per_s": "puts/s", "nodes_cpu_us_per_op": "nodes' CPU time, µs"}


def cpu_cost(directory: Path, scale: Scale, selection: Selection) -> Iterator[str]:
    """one node beside one etcd: CPU time of all server processes; median (range) of alternating runs"""
    with (
        DanubeCluster(directory / DANUBE, tree=selection.tree, node_count=1) as ours,
        EtcdCluster(directory / ETCD, node_count=1) as etcd,
    ):
        yield _format_row("CPU time", DANUBE, ETCD, "ratio")
        for row in filter(selection.has_row, CPU_ROWS):
            costs: dict[System, list[float]] = {ours: [], etcd: []}
            for round_number in range(selection.rounds):
                for system in (etcd, ours) if round_number % 2 else (ours, etcd):
                    costs[system].append(_measure_load(system, row, scale) if row in LOADS else _measure_start(system))
            ratios = [our_cost / etcd_cost for our_cost, etcd_cost in zip(costs[ours], costs[etcd], strict=True)]
            title = LOADS[row][0] if row in LOADS else "start of an empty node, ms"
            yield _format_row(title, _summarize(costs[ours], 1), _summarize(costs[etcd], 1), _summarize(ratios, 2))


def put_rate(directory: Path, scale: Scale, rounds: int, version: str = LATEST_RELEASE) -> Iterator[str]:
    """one client's puts on three nodes of this checkout and of a release; median (range) of alternating runs"""
    ours, released = DanubeCluster(directory / "checkout"), DanubeCluster(directory / "release")
    released.release_variables = extract_release(version, directory / version).variables
    with ours, released:
        yield _format_row("", "checkout", version, "ratio")
        for client in (GO, PYTHON):
            runs: dict[System, list[Figures]] = {ours: [], released: []}
            for round_number in range(rounds):
                for system in (released, ours) if round_number % 2 else (ours, released):
                    runs[system].append(clients.run(system, client, Load("put"), max(MIN_RUN_S, RUN_S * scale.share)))
            for figure, title in PUT_RATE_FIGURES.items():
                new, old = ([run[figure] for run in runs[system]] for system in (ours, released))
                ratios = [new_value / old_value for new_value, old_value in zip(new, old, strict=True)]
                yield _format_row(f"{client}: {title}", _summarize(new, 0), _summarize(old, 0), _summarize(ratios, 2))


def _measure_start(system: System) -> float:
    system.kill(0)
    system.restart(0)
    until(lambda: fetch_status(system.etcd_endpoints[0]).get("leader"), "the etcd port to serve")
    return system.cpu_s() * 1e3


def _measure_load(system: System, row: str, scale: Scale) -> float:
    _, load = LOADS[row]
    load = load._replace(keys=max(1, scale.apply(load.keys) // MIN_KEYS) * MIN_KEYS)
    return clients.run(system, GO, load, max(MIN_RUN_S, RUN_S * scale.share))["nodes_cpu_us_per_op"]


def _summarize(values: Sequence[float], digits: int) -> str:
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f}-{max(values):.{digits}f})"


def _format_row(title: str, *cells: str) -> str:
    return f"{title:30}" + "".join(f"{cell:>24}" for cell in cells)
