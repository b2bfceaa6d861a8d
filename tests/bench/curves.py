"""`scripts/bench --curves`: the performance of both systems by number of clients, keys and watchers, and by value size.
Both are measured with etcd's Go client. `--draw` plots the results.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path

from tests.bench.clients import GO, Load, fill, run
from tests.bench.drawing import Picture, draw
from tests.bench.record import Record, Run
from tests.bench.systems import Scale, System

CURVES: dict[str, dict[int, Load]] = {
    "clients": {clients: Load("put", clients) for clients in (1, 3, 10, 30, 100, 300, 1_000, 2_000)},
    "keys": {keys: Load("put", 300, keys=keys) for keys in (1_000, 10_000, 100_000, 1_000_000)},
    "watchers": {
        watchers: Load("watch", 30, instances=10, watchers=watchers) for watchers in (1, 10, 100, 1_000, 10_000)
    },
    "values": {size: Load("put", 30, value_bytes=size) for size in (64, 1 << 10, 16 << 10, 128 << 10, 1 << 20)},
}


def size(count: int) -> str:
    """A number of bytes."""
    for shift, unit in ((20, "MiB"), (10, "KiB")):
        if count >= 1 << shift:
            return f"{count >> shift} {unit}"
    return f"{count} B"


PICTURES = (
    Picture("clients", "ops_per_s", "puts per second", "clients"),
    Picture("clients", "p50_ms", "median latency of a put, in ms", "clients"),
    Picture("clients", "nodes_cpu_us_per_op", "processor time of three nodes per put, in µs", "clients"),
    Picture("keys", "ops_per_s", "puts per second, 300 clients", "keys"),
    Picture("watchers", "events_per_s", "events per second, 30 writers", "watchers"),
    Picture("values", "ops_per_s", "puts per second, 30 clients", "size of each value", size),
)


def measure_curves(
    record: Record, names: Collection[str], rounds: int, scale: Scale, systems: Sequence[type[System]]
) -> None:
    """Run every point of these curves, each on fresh clusters.

    With a small scale the highest numbers of keys are left out.
    """
    for number in range(1, rounds + 1):
        for name in names:
            for x, load in CURVES[name].items():
                if load.keys > max(1_000, scale.of(1_000_000)):
                    continue
                for system in systems:
                    with tempfile.TemporaryDirectory() as directory, system(Path(directory)) as nodes:
                        fill(nodes, load.keys)
                        figures = run(nodes, GO, load, record.conditions["seconds"])
                    record.add(Run(name, system.name, figures, x), f"round {number}, {x:,} {name}")


def draw_all(record: Record, directory: Path) -> list[Path]:
    """Write a picture for everything that was measured; returns the files."""
    known = {each.case for each in record.runs}
    directory.mkdir(parents=True, exist_ok=True)
    files = []
    for picture in PICTURES:
        if picture.curve in known:
            files.append(directory / f"{picture.curve}-{picture.figure.replace('_', '-')}.svg")
            files[-1].write_text(draw(record, picture))
    return files
