"""The tables of `scripts/bench --compare`, in Markdown: the median of all rounds, and their range in parentheses.

A ratio is computed within each round, because the two runs of a round are only seconds apart. It is above 1 if
danube-raft is faster.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tests.bench.clients import GENERATOR, GO, PYTHON, RUST
from tests.bench.comparison import CASES, PLAN, Step, steps
from tests.bench.record import Record
from tests.bench.systems import DANUBE, ETCD

MISSING = "–"
TITLES = {
    GO: "etcd's Go client against both stores",
    PYTHON: "Python: aetcd against etcd, `AsyncMetadataStore` against danube-raft",
    RUST: "Rust: etcd-client against etcd, danube-raft-client against danube-raft",
    GENERATOR: "Server capacity: the load generator of `danube-raft bench`, not comparable with a client library",
}


class Row(NamedTuple):
    """A figure without a counterpart in etcd, and its target. `more`: whether more is better."""

    what: str
    unit: str
    case: str
    figure: str
    target: float
    more: bool = False

    def missed(self, record: Record) -> bool:
        """Whether the median is worse than the target; False if it was not measured."""
        values = record.values(self.case, DANUBE, self.figure)
        if not values:
            return False
        median = statistics.median(values)
        return median < self.target if self.more else median > self.target


ALONE_ROWS = (
    Row("puts with 1,000,000 keys, relative to 1,000", "%", "many-keys", "kept_percent", 85, more=True),
    Row(
        "puts with 10,000 idle watchers, relative to none",
        "%",
        "idle-watchers",
        "kept_percent",
        90,
        more=True,
    ),
    Row("three idle nodes", "% of a core", "idle", "core_percent", 2),
    Row("start of an empty node", "s", "empty-node", "ready_s", 0.6),
    Row("danube-raft get", "s", "get-command", "took_s", 0.3),
)


def number(value: float) -> str:
    """Three digits or more."""
    return f"{value:,.{0 if abs(value) >= 100 else 1 if abs(value) >= 10 else 2}f}"


def spread(values: Sequence[float], shown: Callable[[float], str] = number) -> str:
    """The median and the range."""
    if not values:
        return MISSING
    middle = shown(statistics.median(values))
    return middle if len(values) == 1 else f"{middle} ({shown(min(values))}–{shown(max(values))})"


def by_round(record: Record, step: Step, system: str, figure: str) -> dict[int, float]:
    """One figure of a step, by the number of the round. Failed runs are omitted."""
    return {
        run.round: run.figures[figure]
        for run in record.runs
        if (run.x, run.client, run.case) == step and run.system == system and figure in run.figures
    }


def ratios(record: Record, step: Step) -> list[float]:
    """How many times as fast as etcd danube-raft was, in each round that measured both."""
    figure = CASES[step.case].figure
    above, below = (by_round(record, step, system, figure) for system in (DANUBE, ETCD))
    if not figure.endswith("_per_s"):
        above, below = below, above
    return [above[each] / below[each] for each in above if below.get(each)]


def caption(record: Record) -> str:
    """Where and how the figures were measured, and which runs failed."""
    found = record.conditions
    rounds = max((run.round for run in record.runs), default=0)
    lines = [
        f"Measured on {found['date']} at commit {found['commit']}: {found['cores']} cores ({found['cpu']}), {found['memory_gib']} GiB.",
        (
            f"Python {found['python']}, etcd and its Go client {found['etcd']}, aetcd {found['aetcd']}, "
            f"etcd-client {found['etcd-client']}."
        ),
        f"Rounds: {rounds}, of {found['seconds']:g} s for each case. Load average at the start: {found['load_average']}.",
    ]
    for delay_ms in filter(None, PLAN):
        trips = [run.figures["round_trip_ms"] for run in record.runs if run.x == delay_ms and run.figures]
        if trips:
            lines.append(f"Measured round trip of the {delay_ms} ms network: {spread(trips)} ms.")
    if found["share"] < 1:
        lines.append(f"This is a trial with {found['share']:.0%} of the work: do not quote it.")
    lines += [
        f"FAILED: {run.case} on {run.system} ({run.client}, {run.x} ms, round {run.round})."
        for run in record.runs
        if not run.figures
    ]
    return "\n".join(lines)


def compared(record: Record, rows: Sequence[Step]) -> str:
    """The table of one client. The generator's table has no columns for etcd."""
    systems = (DANUBE,) if rows[0].client == GENERATOR else (ETCD, DANUBE)
    ratio = ["ratio"] if ETCD in systems else []
    cells = [["network", "work", *systems, *ratio, "p99, ms", "CPU, µs"]]
    for step in rows:
        case = CASES[step.case]
        row = [f"{step.delay_ms} ms" if step.delay_ms else "loopback", case.title]
        row += [spread([*by_round(record, step, system, case.figure).values()]) for system in systems]
        if ratio:
            row.append(spread(ratios(record, step), "{:.2f}".format))
        for figure in ("p99_ms", "nodes_cpu_us_per_op"):
            found = [by_round(record, step, system, figure).values() for system in systems]
            row.append(" / ".join(number(statistics.median(each)) if each else MISSING for each in found))
        cells.append(row)
    return markdown(cells)


def alone(record: Record, rows: Sequence[Row]) -> str:
    """The table of figures that have no counterpart in etcd."""
    cells = [["without etcd", "unit", DANUBE, "target", ""]]
    for row in rows:
        target = f"{'at least' if row.more else 'at most'} {number(row.target)}"
        own = spread(record.values(row.case, DANUBE, row.figure))
        cells.append([row.what, row.unit, own, target, "MISSED" if row.missed(record) else ""])
    return markdown(cells)


def tables(record: Record) -> str:
    """The conditions, and a table for each client that was measured."""
    measured = {(run.x, run.client, run.case) for run in record.runs}
    parts = [caption(record)]
    for client, title in TITLES.items():
        if rows := [step for step in steps(CASES, [client], PLAN) if step in measured]:
            parts += [f"**{title}**", compared(record, rows)]
    if own := [row for row in ALONE_ROWS if (0, "", row.case) in measured]:
        parts.append(alone(record, own))
    return "\n\n".join(parts)


def markdown(cells: Sequence[Sequence[str]]) -> str:
    """A table with aligned columns; the first row is its head."""
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = [
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) + " |" for row in cells
    ]
    lines.insert(1, "|" + "|".join("-" * (width + 2) for width in widths) + "|")
    return "\n".join(lines)
