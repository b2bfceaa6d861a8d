"""`scripts/bench neighbors`: what a heavy client costs the light clients of the same node, beside etcd.

All clients use one follower of three nodes. The light clients use etcd's Go client in a process of their own, and hold
a lease of 5 s. Their requests time out after 5 s, and a failed request counts in the latencies too. Each run measures
the heavy client alone, and then beside the light clients. The clusters run all the time, and take turns under load.

The light clients send at most 200 requests per second in total, and wait for each response, so the p99 of a slow run is
its slowest request. The native readers use session reads and decode no page, so their rate is not comparable to etcd's.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks import clients
from tests.benchmarks.clients import GO, NATIVE, Load
from tests.benchmarks.danube_cluster import BaselineCluster, DanubeCluster
from tests.benchmarks.etcd_cluster import EtcdCluster
from tests.benchmarks.results import describe_conditions
from tests.benchmarks.scenarios import Measurement
from tests.benchmarks.systems import BASELINE, DANUBE, ETCD, Figures, Scale, Selection, System
from tests.benchmarks.table import format_median_and_range, markdown_table

KEYS = 2_000
ALONE_S = 1.5
TOGETHER_S = 6.5
"""Long enough for a lease of 5 s to expire."""
MIN_RUN_S = 1.0
COLUMNS = {
    "p50_ms": "light: median, ms",
    "p99_ms": "light: p99, ms",
    "together_per_s": "heavy: ranges/s",
    "alone_per_s": "heavy alone: ranges/s",
}


class Mix(NamedTuple):
    """A heavy and a light load. On etcd, the heavy load uses only the Go client."""

    heavy: Load
    heavy_clients: Sequence[str]
    light: Load


MIXES = {
    "pages": Mix(
        Load("range", clients=48, instances=24, keys=KEYS, endpoint_count=1),
        (GO, NATIVE),
        Load("light-get", clients=100, instances=100, endpoint_count=1),
    ),
    "keys-only": Mix(
        Load("range-keys", clients=300, keys=KEYS, endpoint_count=1), (GO,), Load("light-put", endpoint_count=1)
    ),
}
"""Each page reader has two requests in flight. With one, a node's queue often runs empty."""
Runs = dict[tuple[str, str, str], list[Figures]]
"""The figures of each round, by mix, system and heavy client."""


def neighbors(directory: Path, scale: Scale, selection: Selection) -> Iterator[Measurement | str]:
    """light clients beside a heavy one, on danube-raft and etcd; median (range) of alternating runs"""
    systems: list[System] = [EtcdCluster(directory / ETCD), DanubeCluster(directory / DANUBE, tree=selection.tree)]
    if selection.baseline:
        systems.append(BaselineCluster(directory / BASELINE, tree=selection.baseline))
    runs: Runs = defaultdict(list)
    with ExitStack() as stack:
        for nodes in systems:
            clients.fill(stack.enter_context(nodes), KEYS)
        for name in filter(selection.has_row, MIXES):
            for round_number in range(selection.rounds):
                for nodes in reversed(systems) if round_number % 2 else systems:
                    for client in (GO,) if nodes.name == ETCD else MIXES[name].heavy_clients:
                        runs[name, nodes.name, client].append(_measure(nodes, client, MIXES[name], scale))
    yield "Measured on {date} at commit {commit}: {cores} cores ({cpu}), etcd {etcd}.\n".format_map(
        describe_conditions(selection.tree)
    )
    yield format_table(runs)
    yield from check_targets(runs)


def _measure(nodes: System, client: str, mix: Mix, scale: Scale) -> Figures:
    alone = clients.run(nodes, client, mix.heavy, max(MIN_RUN_S, ALONE_S * scale.share))
    heavy, light = clients.run_together(nodes, client, mix.heavy, mix.light, max(MIN_RUN_S, TOGETHER_S * scale.share))
    return light | {"alone_per_s": alone["ops_per_s"], "together_per_s": heavy["ops_per_s"]}


def _total(rounds: Sequence[Figures], figure: str) -> int:
    return round(sum(figures[figure] for figures in rounds))


def format_table(runs: Runs) -> str:
    """A row for each mix, system and heavy client. Failures and lost leases are the sums of all rounds."""
    cells = [["load", "store", "heavy client", *COLUMNS.values(), "light: failed", "lost leases"]]
    for labels, rounds in runs.items():
        summaries = [format_median_and_range([figures[figure] for figures in rounds]) for figure in COLUMNS]
        failures = f"{_total(rounds, 'failures'):,} of {_total(rounds, 'requests'):,}"
        cells.append([*labels, *summaries, failures, f"{_total(rounds, 'lost_leases')} of {len(rounds)}"])
    return markdown_table(cells)


def check_targets(runs: Runs) -> Iterator[Measurement]:
    """On danube-raft, the light clients must have a lower p99 than on etcd, and lose no lease."""
    p99_ms = {labels: statistics.median(figures["p99_ms"] for figures in rounds) for labels, rounds in runs.items()}
    for (name, system, client), rounds in runs.items():
        if system == DANUBE:
            yield Measurement(f"{name}, {client}, p99", p99_ms[name, system, client], "ms", p99_ms[name, ETCD, GO])
            yield Measurement(f"{name}, {client}, lost", _total(rounds, "lost_leases"), "leases", 1)
