"""`scripts/bench --curves`: the performance of both systems by number of clients, keys and watchers, and by value size.
Both are measured with etcd's Go client. `--draw` plots the results.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path

from tests.benchmarks.charts import Chart, draw
from tests.benchmarks.clients import GO, Load, fill, run
from tests.benchmarks.results import Results, Run
from tests.benchmarks.systems import Scale, System

CURVES: dict[str, dict[int, Load]] = {
    "clients": {clients: Load("put", clients) for clients in (1, 3, 10, 30, 100, 300, 1_000, 2_000)},
    "keys": {keys: Load("put", 300, keys=keys) for keys in (1_000, 10_000, 100_000, 1_000_000)},
    "watchers": {
        watchers: Load("watch", 30, instances=10, watchers=watchers) for watchers in (1, 10, 100, 1_000, 10_000)
    },
    "values": {size: Load("put", 30, value_bytes=size) for size in (64, 1 << 10, 16 << 10, 128 << 10, 1 << 20)},
}


def format_size(byte_count: int) -> str:
    """Format a number of bytes with a binary unit."""
    for shift, unit in ((20, "MiB"), (10, "KiB")):
        if byte_count >= 1 << shift:
            return f"{byte_count >> shift} {unit}"
    return f"{byte_count} B"


CHARTS = (
    Chart("clients", "ops_per_s", "puts per second", "clients"),
    Chart("clients", "p50_ms", "median latency of a put, in ms", "clients"),
    Chart("clients", "nodes_cpu_us_per_op", "CPU time of three nodes per put, in µs", "clients"),
    Chart("keys", "ops_per_s", "puts per second, 300 clients", "keys"),
    Chart("watchers", "events_per_s", "events per second, 30 writers", "watchers"),
    Chart("values", "ops_per_s", "puts per second, 30 clients", "size of each value", format_size),
)


def measure_curves(
    results: Results, names: Collection[str], rounds: int, scale: Scale, systems: Sequence[type[System]]
) -> None:
    """Run every point of these curves, each on new clusters.

    With a small scale the highest numbers of keys are left out.
    """
    for round_number in range(1, rounds + 1):
        for name in names:
            for x, load in CURVES[name].items():
                if load.keys > max(1_000, scale.apply(1_000_000)):
                    continue
                for system in systems:
                    with tempfile.TemporaryDirectory() as directory, system(Path(directory)) as nodes:
                        fill(nodes, load.keys)
                        figures = run(nodes, GO, load, results.conditions["seconds"])
                    results.add(Run(name, system.name, figures, x), f"round {round_number}, {x:,} {name}")


def draw_charts(results: Results) -> dict[str, str]:
    """The SVG of the charts of all measured curves, by file name."""
    measured_curves = {each.case for each in results.runs}
    return {
        f"{chart.curve}-{chart.figure.replace('_', '-')}.svg": draw(results, chart)
        for chart in CHARTS
        if chart.curve in measured_curves
    }
