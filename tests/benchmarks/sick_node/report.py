"""Judges runs against the targets, and formats the table.

Several rounds of a row are reduced to their medians, except that the worst round counts where the target is no harm.
"""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.figures import MAX_NORMAL_P99_MS
from tests.benchmarks.sick_node.scenarios import KINDS, Scenario, Target, parse_scenarios
from tests.benchmarks.systems import DANUBE, ETCD, Figures

GO, REQ, RELEASE, MIXED = "go", "req", "release", "mixed"
COLUMNS = {
    "p50_ms": ("p50 ms", ".0f"),
    "put_p50_ms": ("put p50 ms", ".0f"),
    "p99_ms": ("p99 ms", ".0f"),
    "failed_percent": ("failed %", ".1f"),
    "write_gap_s": ("gap s", ".1f"),
    "normal_after_s": ("normal s", ".1f"),
    "watch_lag_s": ("lag s", ".1f"),
    "lost_leases": ("lost", "g"),
    "new_terms": ("terms", "g"),
    "resent_percent": ("resent %", ".1f"),
    "new_connections": ("connects", ".0f"),
    "ops_per_s": ("ops/s", ".0f"),
    "load_average": ("load", ".1f"),
}
NO_HARM = {"failed_percent": 0, "lost_leases": 0}
LIMITS = {
    Target.INVISIBLE: NO_HARM | {"p99_ms": MAX_NORMAL_P99_MS, "watch_lag_s": 1},
    Target.RECOVERY: NO_HARM | {"normal_after_s": 3},
    Target.SURVIVAL: NO_HARM,
    Target.CONTROL: NO_HARM | {"new_terms": 0, "resent_percent": 1},
}
NOISE_FACTOR = 1.25
NOISE_MARGINS = {
    "put_p50_ms": 10,
    "p99_ms": 150,
    "failed_percent": 1,
    "write_gap_s": 1,
    "watch_lag_s": 1,
    "lost_leases": 0,
}
"""A figure is worse than etcd's if it exceeds that times `NOISE_FACTOR`, plus its margin."""
MIN_THROUGHPUT_RATIO = 0.9
"""Below this share of the release's throughput, a loss is not noise."""


class Row(NamedTuple):
    case: str
    node_count: int
    system: str
    client: str

    @property
    def scenario(self) -> Scenario:
        """The scenario that `case` names."""
        return parse_scenarios(self.case)[0]

    @property
    def is_compared_with_etcd(self) -> bool:
        """Whether the target is to be no worse than etcd."""
        target = self.scenario.kind.target
        return target is Target.ALL_DISKS or (self.client == GO and target is not Target.CONTROL)


Table = dict[Row, Figures]
"""A row has no figures if any of its runs failed."""


def build_table(runs: Iterable[Run]) -> Table:
    rounds: dict[Row, list[Figures]] = defaultdict(list)
    for run in runs:
        rounds[Row(run.case, run.x, run.system, run.client)].append(run.figures)
    kinds = list(KINDS.values())
    rows = sorted(rounds, key=lambda row: (row.node_count, kinds.index(row.scenario.kind), row.scenario.magnitude))
    return {row: _combine_rounds(row, rounds[row]) if all(rounds[row]) else {} for row in rows}


def _combine_rounds(row: Row, rounds: list[Figures]) -> Figures:
    # An older record lacks the new connections, which have no target.
    values = {name: [figures.get(name, math.nan) for figures in rounds] for name in COLUMNS}
    worst = {} if row.is_compared_with_etcd else {name: max(values[name]) for name in NO_HARM}
    return {name: statistics.median(values[name]) for name in COLUMNS} | worst


def find_misses(table: Table, row: Row) -> list[str] | None:
    """The columns in which a row misses its target. None for etcd, and if the target needs a missing row of etcd."""
    figures, target = table[row], row.scenario.kind.target
    if not figures:
        return ["the run failed"]
    etcd = table.get(row._replace(system=ETCD, client=GO))
    if row.system == ETCD or (row.is_compared_with_etcd and not etcd):
        return None
    if row.is_compared_with_etcd:
        limits = {name: etcd[name] * NOISE_FACTOR + margin for name, margin in NOISE_MARGINS.items()}
    else:
        # The REQ example does not hedge, so a sick node delays it.
        limits = NO_HARM if row.client == REQ and target is not Target.CONTROL else LIMITS[target]
    misses = [name for name, limit in limits.items() if figures[name] > limit]
    release = table.get(row._replace(system=RELEASE))
    if target is Target.CONTROL and release and figures["ops_per_s"] < MIN_THROUGHPUT_RATIO * release["ops_per_s"]:
        misses.append("ops_per_s")
    return [COLUMNS[name][0] for name in misses]


def is_success(table: Table) -> bool:
    """Whether all runs completed, and this checkout met its targets."""
    return all(table.values()) and not any(find_misses(table, row) for row in table if row.system in (DANUBE, MIXED))


def format_report(table: Table) -> str:
    """Two Markdown tables: all rows, and how many scenarios met each target."""
    lines = [["scenario", "nodes", "store", "client", *(title for title, _ in COLUMNS.values()), "target"]]
    outcomes: dict[tuple[str, ...], list[bool]] = defaultdict(list)
    for row, figures in table.items():
        misses, verdict = find_misses(table, row), ""
        if misses is not None:
            verdict = f"MISSED: {', '.join(misses)}" if misses else "met"
            target = "no worse than etcd" if row.is_compared_with_etcd else row.scenario.kind.target.value
            outcomes[row.system, row.client, target].append(not misses)
        cells = [format(figures[name], style) if figures else "" for name, (_, style) in COLUMNS.items()]
        lines.append([*map(str, row), *cells, verdict])
    totals = [[*group, f"{sum(met)} of {len(met)}"] for group, met in sorted(outcomes.items())]
    return format_markdown(lines) + "\n\n" + format_markdown([["store", "client", "target", "met"], *totals])


def format_markdown(lines: list[list[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    lines = [lines[0], ["-" * width for width in widths], *lines[1:]]
    return "\n".join(f"| {' | '.join(map(str.ljust, cells, widths))} |" for cells in lines)
