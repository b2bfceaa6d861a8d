"""The tables of `scripts/bench --compare`, in Markdown: the median of all rounds, and their range in parentheses.

A ratio is computed within each round, because the two runs of a round are only seconds apart. It is above 1 if
danube-raft is faster.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence

from tests.benchmarks.clients import GENERATOR, GO, PYTHON, REQ, RUST
from tests.benchmarks.comparison import CASES, PLAN, Step, select_steps
from tests.benchmarks.results import Results
from tests.benchmarks.systems import BASELINE, DANUBE, ETCD, ORDINARY_DELAY_MS

MISSING = "–"
TITLES = {
    GO: "etcd's Go client against both stores",
    PYTHON: "Python: aetcd against etcd, `AsyncMetadataStore` against danube-raft",
    RUST: "Rust: etcd-client against etcd, danube-raft-client against danube-raft",
    REQ: "REQ: aetcd against etcd, the REQ example against danube-raft",
    GENERATOR: "Server capacity: the load generator of `danube-raft bench`, not comparable with a client library",
}


def format_number(value: float) -> str:
    """Format a number with at least three significant digits."""
    return f"{value:,.{0 if abs(value) >= 100 else 1 if abs(value) >= 10 else 2}f}"


def format_median_and_range(values: Sequence[float], format_value: Callable[[float], str] = format_number) -> str:
    """Format the median and the range of the values."""
    if not values:
        return MISSING
    median = format_value(statistics.median(values))
    return median if len(values) == 1 else f"{median} ({format_value(min(values))}–{format_value(max(values))})"


def figures_by_round(results: Results, step: Step, system: str, figure: str) -> dict[int, float]:
    """One figure of a step, by the number of the round. Failed runs are omitted."""
    return {
        run.round: run.figures[figure]
        for run in results.runs
        if (run.x, run.client, run.case) == step and run.system == system and figure in run.figures
    }


def ratios(results: Results, step: Step, system: str = DANUBE, reference: str = ETCD) -> list[float]:
    """How many times as fast as `reference` the system was, in each round that measured both."""
    figure = CASES[step.case].figure
    numerators, denominators = (figures_by_round(results, step, each, figure) for each in (system, reference))
    if not figure.endswith("_per_s"):
        numerators, denominators = denominators, numerators
    return [numerators[each] / denominators[each] for each in numerators if denominators.get(each)]


def caption(results: Results) -> str:
    """Where and how the figures were measured, and which runs failed."""
    conditions = results.conditions
    rounds = max((run.round for run in results.runs), default=0)
    method = ", on the same warm clusters" if conditions.get("warm") else ""
    lines = [
        (
            f"Measured on {conditions['date']} at commit {conditions['commit']}: "
            f"{conditions['cores']} cores ({conditions['cpu']}), {conditions['memory_gib']} GiB."
        ),
        (
            f"Python {conditions['python']}, etcd and its Go client {conditions['etcd']}, aetcd {conditions['aetcd']}, "
            f"etcd-client {conditions['etcd-client']}."
        ),
        f"Rounds: {rounds}{method}. Load average at the start: {conditions['load_average']}.",
    ]
    for delay_ms in filter(None, PLAN):
        round_trips = [run.figures["round_trip_ms"] for run in results.runs if run.x == delay_ms and run.figures]
        if round_trips:
            lines.append(
                f"Measured round trip of the {delay_ms} ms network: {format_median_and_range(round_trips)} ms."
            )
    if emulated := [run.figures for run in results.runs if "fsync_ms" in run.figures]:
        fsync_ms = format_median_and_range([figures["fsync_ms"] for figures in emulated])
        cores = format_median_and_range([figures["emulation_cores"] for figures in emulated])
        lines.append(f"On the {ORDINARY_DELAY_MS} ms network, fsync takes {fsync_ms} ms. Emulation uses {cores} cores.")
    if conditions["share"] < 1:
        lines.append(f"This is a trial with {conditions['share']:.0%} of the work: do not quote it.")
    lines += [
        f"FAILED: {run.case} on {run.system} ({run.client}, {run.x} ms, round {run.round})."
        for run in results.runs
        if not run.figures
    ]
    return "\n".join(lines)


def comparison_table(results: Results, rows: Sequence[Step]) -> str:
    """The table of one client. The generator's table has no columns for etcd."""
    systems = (DANUBE,) if rows[0].client == GENERATOR else (ETCD, DANUBE)
    ratio = ["ratio"] if ETCD in systems else []
    cells = [["network", "work", *systems, *ratio, "p99, ms", "CPU, µs", "run, s", "snapshots"]]
    for step in rows:
        case = CASES[step.case]
        row = [f"{step.delay_ms} ms" if step.delay_ms else "loopback", case.title]
        row += [
            format_median_and_range([*figures_by_round(results, step, system, case.figure).values()])
            for system in systems
        ]
        if ratio:
            row.append(format_median_and_range(ratios(results, step), "{:.2f}".format))
        for figure in ("p99_ms", "nodes_cpu_us_per_op"):
            samples = [figures_by_round(results, step, system, figure).values() for system in systems]
            row.append(" / ".join(format_number(statistics.median(each)) if each else MISSING for each in samples))
        snapshot_counts = figures_by_round(results, step, DANUBE, "snapshots").values()
        row.append(f"{step.duration_s(results):g}" if snapshot_counts else MISSING)
        row.append(f"{statistics.median(snapshot_counts):g}" if snapshot_counts else MISSING)
        cells.append(row)
    return markdown_table(cells)


def baseline_table(results: Results, rows: Sequence[Step]) -> str:
    """The ratios between danube-raft, the checkout of `--baseline` and etcd."""
    pairs = ((BASELINE, ETCD), (DANUBE, ETCD), (DANUBE, BASELINE))
    cells = [["work", *map(" / ".join, pairs)]]
    for step in rows:
        summaries = [format_median_and_range(ratios(results, step, *pair), "{:.2f}".format) for pair in pairs]
        cells.append([CASES[step.case].title, *summaries])
    return markdown_table(cells)


def format_tables(results: Results) -> str:
    """The conditions, and a table for each client that was measured."""
    measured_steps = {(run.x, run.client, run.case) for run in results.runs}
    parts = [caption(results)]
    for client, title in TITLES.items():
        if rows := [step for step in select_steps(CASES, [client], PLAN) if step in measured_steps]:
            parts += [f"**{title}**", comparison_table(results, rows)]
    if rows := [step for step in select_steps(CASES, [GO], PLAN) if ratios(results, step, DANUBE, BASELINE)]:
        parts += ["**Beside the baseline, with etcd's Go client**", baseline_table(results, rows)]
    return "\n\n".join(parts)


def markdown_table(cells: Sequence[Sequence[str]]) -> str:
    """A table with aligned columns; the first row is its header."""
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    lines = [
        "| " + " | ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) + " |" for row in cells
    ]
    lines.insert(1, "|" + "|".join("-" * (width + 2) for width in widths) + "|")
    return "\n".join(lines)
