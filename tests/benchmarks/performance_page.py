"""The charts and tables of docs/reference/performance.md, from the records in the folder beside it.

`scripts/bench --draw RECORD DIR` writes the charts for which a record has runs, and `scripts/bench --show RECORD`
prints its tables.
"""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Sequence

from tests.benchmarks import table
from tests.benchmarks.charts import COLOURS, GREY, GRID, WIDTH, Axis, document, dot, line, polyline, rectangle, text
from tests.benchmarks.clients import GO, PYTHON, RUST
from tests.benchmarks.comparison import CASES, PLAN, Step, select_steps
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node.combinations import is_combination
from tests.benchmarks.sick_node.figures import TIMELINE_STEP_S, TIMEOUT_MS
from tests.benchmarks.sick_node.overload_cases import OFFERED, is_overload_case
from tests.benchmarks.sick_node.overload_report import get_case
from tests.benchmarks.sick_node.report import REQ, build_table
from tests.benchmarks.systems import DANUBE, ETCD, Figures

MARGIN = 20
BOLD = " font-weight='bold'"
HUNG_DISK = "leader-hang"
LATENCY_TICKS = {1: "1 ms", 10: "10 ms", 100: "100 ms", 1_000: "1 s", TIMEOUT_MS: "failed"}
LIBRARIES = {GO: "Go", RUST: "Rust", PYTHON: "Python"}
PUT_PANELS = {
    "1,000 clients on loopback": (0, "put-1000"),
    "1 client on loopback": (0, "put-1"),
    "1 client, 1 ms between the nodes, fsync of 2 ms": (1, "put-1"),
    "1 client, 60 ms between the nodes": (60, "put-1"),
}
OVERLOAD_LINES = {
    (ETCD, GO): ("etcd, Go client", COLOURS[ETCD]),
    (DANUBE, GO): ("danube-raft, Go client", COLOURS[DANUBE]),
    (DANUBE, "asyncio"): ("danube-raft, native client", "#1a8a5a"),
}
SCENARIO_TITLES = {
    "follower-fsync:200": "A follower's fsync takes 200 ms",
    HUNG_DISK: "The leader's disk hangs",
    "leader-loss:20": "The leader loses 20 % of its packets",
    "follower-isolated": "A follower is partitioned from its peers",
    "leader-off": "The leader's host loses power",
    "all-fsync:30": "Every fsync takes 30 ms",
    "all-stall:3000": "All disks stall for 3 s",
    "failover:400": "The leader is killed, on slow disks",
    "cold-start:400": "All nodes restart, on slow disks",
}
"""The scenarios of the page. Any other scenario is shown under its name on the command line."""
SICK_NODE_SERIES = ((ETCD, "Go"), (DANUBE, "Go"), (DANUBE, "native"))
SICK_NODE_FIGURES = {"p99_ms": ",.0f", "failed_percent": ".0f", "watch_lag_s": ".1f", "lost_leases": "g"}


def draw_charts(results: Results) -> dict[str, str]:
    """The SVG of each chart for which the record has runs, by file name."""
    charts = {}
    if runs := [run for run in results.runs if (run.case, run.client) == (HUNG_DISK, GO) and run.timeline]:
        charts["sick-node.svg"] = _draw_hung_disk(runs, results.conditions["seconds"])
    if runs := [run for run in results.runs if run.case.startswith(OFFERED) and run.figures]:
        charts["overload.svg"] = _draw_overload(runs)
    steps = [step for step in select_steps(CASES, LIBRARIES, PLAN) if table.ratios(results, step)]
    if any((step.delay_ms, step.case) in PUT_PANELS.values() for step in steps):
        charts["puts.svg"] = _draw_puts(results, steps)
    return charts


def _heading(title: str, subtitle: str) -> list[str]:
    return [text(MARGIN, 28, title, "start", BOLD + " font-size='15'"), text(MARGIN, 47, subtitle, "start", GREY)]


def _legend() -> list[str]:
    parts = []
    for system, x in ((ETCD, WIDTH - 180), (DANUBE, WIDTH - 120)):
        parts += [rectangle(x, 19, 10, 10, COLOURS[system]), text(x + 15, 28, system, "start")]
    return parts


def _draw_hung_disk(runs: Sequence[Run], fault_s: float) -> str:
    left, right, top, bottom = 70, WIDTH - MARGIN, 92, 280
    timelines = [(run.system, run.timeline) for run in runs if run.timeline]
    # Only the time that all runs cover, so that each median has the same runs.
    first_s = max(timeline[0][0] for _, timeline in timelines)
    last_s = min(timeline[-1][0] for _, timeline in timelines)
    y_axis = Axis(1, TIMEOUT_MS, bottom, top)

    def to_x(seconds: float) -> float:
        return round(left + (seconds - first_s) / (last_s - first_s) * (right - left), 1)

    run_count = sum(run.system == DANUBE for run in runs)
    parts = _heading(
        "Client latency while the leader's disk hangs",
        f"etcd's Go client. Dots: the slowest request in each {TIMELINE_STEP_S} s of {run_count} runs. "
        "Lines: their median.",
    )
    parts += _legend()
    parts.append(rectangle(to_x(0), top - 30, round(to_x(fault_s) - to_x(0), 1), bottom - top + 30, "#f1f1f1"))
    parts.append(text(to_x(fault_s / 2), top - 14, "no fsync returns on the leader", "middle", GREY))
    for tick, label in LATENCY_TICKS.items():
        y = y_axis.to_pixel(tick)
        parts += [line(left, y, right, y, GRID), text(left - 8, y + 4, label, "end")]
    tick_step_s = max(2, round(fault_s / 5))
    for second in range(int(first_s / tick_step_s) * tick_step_s, int(last_s) + 1, tick_step_s):
        parts.append(text(to_x(second), bottom + 18, str(second), "middle"))
    parts.append(text((left + right) / 2, bottom + 38, "seconds since the disk stopped", "middle", GREY))
    for system in (ETCD, DANUBE):
        samples: dict[float, list[float]] = defaultdict(list)
        for offset, latency_ms in (point for each, timeline in timelines if each == system for point in timeline):
            if first_s <= offset < last_s:
                samples[to_x(offset + TIMELINE_STEP_S / 2)].append(y_axis.to_pixel(min(latency_ms, TIMEOUT_MS)))
        parts += [dot(x, y, COLOURS[system], 2, " opacity='0.35'") for x in sorted(samples) for y in samples[x]]
        parts.append(polyline([(x, statistics.median(samples[x])) for x in sorted(samples)], COLOURS[system]))
    return document(parts, bottom + 52)


def _draw_overload(runs: Sequence[Run]) -> str:
    """The y-axis is linear, because a store that collapses has no successes at all."""
    left, right, top, bottom = 50, WIDTH - MARGIN, 92, 280
    case, loads = get_case(runs[0]), sorted({get_case(run).utilization for run in runs})
    x_axis = Axis(loads[0], loads[-1], left + 20, right - 20)
    max_rate = max(case.capacity_per_s, *(run.figures["successes_per_s"] for run in runs))

    def to_y(rate: float) -> float:
        return round(bottom - rate / max_rate * (bottom - top), 1)

    parts = _heading(
        "Successful puts per second, by offered load",
        f"Values of {case.value_bytes // 1000} kB, uplinks of {case.link_mbit} Mbit/s, and a timeout of 5 s.",
    )
    for tick in range(0, int(max_rate) + 1, 2):
        parts += [line(left, to_y(tick), right, to_y(tick), GRID), text(left - 8, to_y(tick) + 4, str(tick), "end")]
    parts += [text(x_axis.to_pixel(load), bottom + 18, f"{load:g}×", "middle") for load in loads]
    x_title = f"offered load, relative to the {case.capacity_per_s:.0f} puts per second that the links carry"
    parts.append(text((left + right) / 2, bottom + 38, x_title, "middle", GREY))
    measured_series = {(run.system, run.client) for run in runs}
    for number, series in enumerate(each for each in OVERLOAD_LINES if each in measured_series):
        label, colour = OVERLOAD_LINES[series]
        samples: dict[float, list[float]] = defaultdict(list)
        for run in runs:
            if (run.system, run.client) == series:
                samples[x_axis.to_pixel(get_case(run).utilization)].append(to_y(run.figures["successes_per_s"]))
        legend_x = left + 180 * number
        parts += [rectangle(legend_x, 62, 10, 10, colour), text(legend_x + 15, 71, label, "start")]
        parts.append(polyline([(x, statistics.median(samples[x])) for x in sorted(samples)], colour))
        parts += [dot(x, y, colour, 3) for x in sorted(samples) for y in samples[x]]
    return document(parts, bottom + 52)


def _draw_puts(results: Results, steps: Sequence[Step]) -> str:
    left, longest_bar, bar_height = 80, 480, 13
    parts = (
        _heading("Puts per second", "By client library. Median and range. Each group has its own scale.") + _legend()
    )
    y = 56
    for title, panel in PUT_PANELS.items():
        rates = {
            (step.client, system): [*table.figures_by_round(results, step, system, "ops_per_s").values()]
            for step in steps
            if (step.delay_ms, step.case) == panel
            for system in (ETCD, DANUBE)
        }
        if not rates:
            continue
        scale = longest_bar / max(map(max, rates.values()))
        parts.append(text(MARGIN, y + 20, title, "start", BOLD))
        y += 30
        for (client, system), values in rates.items():
            if system == ETCD:
                parts.append(text(left - 8, y + bar_height + 4, LIBRARIES[client], "end"))
            median, middle = statistics.median(values), y + bar_height / 2
            low, high = (round(left + value * scale, 1) for value in (min(values), max(values)))
            parts.append(rectangle(left, y, round(median * scale, 1), bar_height, COLOURS[system]))
            parts.append(line(low, middle, high, middle, "#222"))
            parts.append(text(high + 6, middle + 4, table.format_number(median), "start"))
            y += bar_height + (1 if system == ETCD else 9)
    return document(parts, y + 8)


def format_comparison_table(results: Results) -> str:
    """One row for each step that both stores have run: their medians, the ratio and its range, and their p99."""
    libraries = LIBRARIES | {REQ: "REQ"}
    cells = [["network", "work", "library", ETCD, DANUBE, "ratio", "range", f"{ETCD} p99, ms", f"{DANUBE} p99, ms"]]
    for step in select_steps(CASES, libraries, PLAN):
        if ratios := table.ratios(results, step):
            case = CASES[step.case]
            row = [f"{step.delay_ms} ms" if step.delay_ms else "loopback", case.title, libraries[step.client]]
            row += _format_medians(results, step, case.figure)
            row.append(f"{statistics.median(ratios):.2f}")
            row.append(f"{min(ratios):.2f}–{max(ratios):.2f}" if len(ratios) > 1 else table.MISSING)
            row += _format_medians(results, step, "p99_ms")
            cells.append(row)
    return table.markdown_table(cells)


def _format_medians(results: Results, step: Step, figure: str) -> list[str]:
    samples = [table.figures_by_round(results, step, system, figure).values() for system in (ETCD, DANUBE)]
    return [table.format_number(statistics.median(each)) if each else table.MISSING for each in samples]


def format_sick_node_table(results: Results) -> str:
    """The medians of each scenario's runs, by store and client. The native clients share a row, with their worst."""
    scenarios: dict[str, dict[tuple[str, str], list[Figures]]] = defaultdict(lambda: defaultdict(list))
    runs = [run for run in results.runs if not is_combination(run.case) and not is_overload_case(run.case)]
    for row, figures in build_table(run for run in runs if run.client != REQ).items():
        scenarios[row.case][row.system, "Go" if row.client == GO else "native"].append(figures)
    cells = [["scenario", "store", "client", "p99, ms", "failed requests, %", "watch lag, s", "lost leases"]]
    for case, clients in scenarios.items():
        title = SCENARIO_TITLES.get(case, f"`{case}`")
        for number, series in enumerate(series for series in SICK_NODE_SERIES if series in clients):
            cells.append(["" if number else title, *series, *_format_worst_figures(clients[series])])
    columns = [column for column in zip(*cells, strict=True) if not _is_constant_label(column)]
    return table.markdown_table(list(zip(*columns, strict=True)))


def _is_constant_label(column: Sequence[str]) -> bool:
    return column[0] in ("store", "client") and len(set(column[1:])) == 1


def _format_worst_figures(clients: Sequence[Figures]) -> list[str]:
    if not all(clients):
        return ["FAILED"] * len(SICK_NODE_FIGURES)
    worst = {name: max(figures[name] for figures in clients) for name in SICK_NODE_FIGURES}
    cells = [format(worst[name], style) for name, style in SICK_NODE_FIGURES.items()]
    if worst["p99_ms"] >= TIMEOUT_MS:
        cells[0] = "failed"
    return cells
