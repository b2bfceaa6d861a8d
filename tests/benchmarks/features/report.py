"""The Markdown tables of `scripts/bench features`.

A ratio is a store's rate divided by etcd's in the same round, so above 1 is faster than etcd. A row shows the median
over its rounds, with the range in parentheses.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from tests.benchmarks.features.cases import FEATURES, Case
from tests.benchmarks.results import Run
from tests.benchmarks.systems import BASELINE, DANUBE, ETCD, Figures

MISSING, FAILED = "–", "failed"
INTERFACE_TITLES = {"go": "Go", "asyncio": "asyncio", "python": "Python", "rust": "Rust", "req": "REQ", "cli": "CLI"}
COSTS_LEGEND = (
    "Each cell has the large size, and then ten times that. CPU time is per timed operation. It includes the job's "
    "preparation and warm-up, which weigh more where a run has few operations."
)
COST_TITLES = {
    "ops_per_s": "ops/s",
    "operations": "operations",
    "nodes_cpu_ms_per_op": "nodes' CPU, ms",
    "driver_cpu_ms_per_op": "driver's CPU, ms",
    "nodes_peak_mib": "nodes' peak, MiB",
    "nodes_rise_mib": "its rise in the job, MiB",
    "driver_peak_mib": "driver's peak, MiB",
}


@dataclass
class Row:
    """A feature at one size, through one interface."""

    feature: str
    size: int
    rounds: dict[str, dict[int, Figures]] = field(default_factory=dict)
    """The figures by store and round."""

    def has_failed(self, store: str) -> bool:
        """Whether any run on the store failed."""
        return not all(self.rounds.get(store, {}).values())

    def values(self, store: str, figure: str) -> list[float]:
        """A figure in each round that succeeded."""
        return [figures[figure] for figures in self.rounds.get(store, {}).values() if figures]

    def ratios(self, store: str) -> list[float]:
        """The ratio to etcd in each round in which both succeeded."""
        etcd = self.rounds.get(ETCD, {})
        return [
            figures["ops_per_s"] / etcd[number]["ops_per_s"]
            for number, figures in self.rounds.get(store, {}).items()
            if figures and etcd.get(number)
        ]


def group_rows(runs: Iterable[Run]) -> dict[str, list[Row]]:
    """The rows of each interface, in the order of `FEATURES`."""
    feature_order = list(FEATURES)
    rows: dict[str, dict[tuple[str, int], Row]] = {}
    for run in sorted(runs, key=lambda run: (feature_order.index(run.case), run.x)):
        row = rows.setdefault(run.client, {}).setdefault((run.case, run.x), Row(run.case, run.x))
        row.rounds.setdefault(run.system, {})[run.round] = run.figures
    return {interface: list(by_case.values()) for interface, by_case in rows.items()}


def format_rates(runs: Sequence[Run]) -> str:
    """A table for each interface, and their summary."""
    stores = _list_stores(runs)
    compared = [store for store in stores if store != ETCD] if ETCD in stores else []
    header = ["feature", "size", *(f"{store}, ops/s" for store in stores), *(f"{store} / etcd" for store in compared)]
    interfaces = group_rows(runs)
    parts = []
    for interface, rows in interfaces.items():
        lines = [_format_rate_cells(row, stores, compared) for row in rows]
        parts += [f"### {interface}", _format_table(header, lines)]
    if compared:
        lines = [[name, store, *_summarize(rows, store)] for name, rows in interfaces.items() for store in compared]
        parts += ["### Summary", _format_table(["interface", "store", "rows", "geometric mean", "worst row"], lines)]
    return "\n\n".join(parts)


def format_overview(runs: Sequence[Run]) -> str:
    """The table of the performance page: the median ratios of each feature, by interface, with their geometric mean."""
    interfaces = group_rows(runs)
    columns = [interfaces[name] for name in INTERFACE_TITLES]
    lines = []
    for feature in dict.fromkeys(run.case for run in runs):
        sizes = sorted({run.x for run in runs if run.case == feature})
        cells = [[row for row in rows if row.feature == feature] for rows in columns]
        name = f"`{feature}`, {'/'.join(f'{size:,}' for size in sizes)} {FEATURES[feature].unit}"
        lines.append([name, *("/".join(map(_format_median_ratio, rows)) or MISSING for rows in cells)])
    lines.append(["**Geometric mean**", *(_format_ratio(mean_ratio(rows, DANUBE)) for rows in columns)])
    return _format_table(["Feature and sizes", *INTERFACE_TITLES.values()], lines)


def mean_ratio(rows: Sequence[Row], store: str) -> float:
    """The geometric mean of the rows' median ratios to etcd."""
    return statistics.geometric_mean(statistics.median(ratios) for row in rows if (ratios := row.ratios(store)))


def _format_median_ratio(row: Row) -> str:
    ratios = row.ratios(DANUBE)
    return _format_ratio(statistics.median(ratios)) if ratios else MISSING


def format_costs(runs: Sequence[Run], skipped: Sequence[Case]) -> str:
    """A table for each interface, with the costs at the large size and at ten times that."""
    header = ["feature", "store", "size", *COST_TITLES.values()]
    stores = _list_stores(runs)
    parts = [COSTS_LEGEND]
    for interface, rows in group_rows(runs).items():
        lines = []
        for feature in dict.fromkeys(row.feature for row in rows):
            sizes = [row for row in rows if row.feature == feature]
            lines += [[feature, store, *_format_cost_cells(sizes, store)] for store in stores]
        parts += [f"### {interface}", _format_table(header, lines)]
    for case in skipped:
        feature = FEATURES[case.feature]
        parts.append(f"Skipped {case.feature} with {case.size:,} {feature.unit}: the limit is {feature.limit:,}.")
    return "\n\n".join(parts)


def _list_stores(runs: Sequence[Run]) -> list[str]:
    measured = {run.system for run in runs}
    return [store for store in (ETCD, BASELINE, DANUBE) if store in measured]


def _format_rate_cells(row: Row, stores: Sequence[str], compared: Sequence[str]) -> list[str]:
    rates = [_format_median(row, store, "ops_per_s") for store in stores]
    ratios = [_format_ratios(row.ratios(store)) for store in compared]
    return [row.feature, f"{row.size:,}", *rates, *ratios]


def _format_cost_cells(rows: Sequence[Row], store: str) -> list[str]:
    sizes = " → ".join(f"{row.size:,}" for row in rows)
    figures = [" → ".join(_format_median(row, store, name) for row in rows) for name in COST_TITLES]
    return [sizes, *figures]


def _summarize(rows: Sequence[Row], store: str) -> list[str]:
    medians = [(statistics.median(ratios), row) for row in rows if (ratios := row.ratios(store))]
    if not medians:
        return ["0", MISSING, MISSING]
    mean = mean_ratio(rows, store)
    worst_ratio, worst = min(medians, key=lambda pair: pair[0])
    return [str(len(medians)), _format_ratio(mean), f"{_format_ratio(worst_ratio)}: {worst.feature}, {worst.size:,}"]


def _format_median(row: Row, store: str, figure: str) -> str:
    if row.has_failed(store):
        return FAILED
    values = row.values(store, figure)
    if not values:
        return MISSING
    median = statistics.median(values)
    return f"{median:,.0f}" if median >= 100 else f"{median:.3g}"


def _format_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio >= 0.1 else f"{ratio:.3f}"


def _format_ratios(ratios: Sequence[float]) -> str:
    if not ratios:
        return MISSING
    return f"{_format_ratio(statistics.median(ratios))} ({_format_ratio(min(ratios))}–{_format_ratio(max(ratios))})"


def _format_table(header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    separator = ["---"] * len(header)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, separator, *lines))
