"""Judges the runs of combined faults against their targets, and formats the tables. Every round counts as a run."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Sequence

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.availability import ALL_SERVE, FIRST_SERVES
from tests.benchmarks.sick_node.combinations import GROUPS, NAMED_COMBINATIONS, Combination, parse_combinations
from tests.benchmarks.sick_node.report import format_markdown
from tests.benchmarks.systems import DANUBE, ETCD

MAX_SERVING_TIME_S, MAX_MEDIAN_S = 10, 3
TITLES = {FIRST_SERVES: "one serves", ALL_SERVE: "all serve"}


def _get_combination(run: Run) -> Combination:
    return parse_combinations(run.case, run.x)[0]


def _list_times(runs: Iterable[Run], figure: str) -> list[float]:
    return [run.figures.get(figure, math.inf) for run in runs]


def _format_time(time_s: float) -> str:
    return f"{time_s:.1f} s" if time_s < math.inf else "never"


def find_run_misses(run: Run) -> list[str]:
    """The columns in which a run misses its target."""
    if not run.figures:
        return ["the run failed"]
    figure = ALL_SERVE if run.x == 3 else FIRST_SERVES
    misses = [TITLES[figure]] if run.figures.get(figure, math.inf) > MAX_SERVING_TIME_S else []
    return misses + (["terms"] if run.figures["new_terms"] > _get_combination(run).max_new_terms else [])


def _find_series_misses(runs: Sequence[Run]) -> list[str]:
    miss_count = sum(bool(find_run_misses(run)) for run in runs)
    is_slow = runs[0].x == 3 and statistics.median(_list_times(runs, ALL_SERVE)) > MAX_MEDIAN_S
    return ([f"{miss_count} of {len(runs)} runs"] if miss_count else []) + (["median"] if is_slow else [])


def _sort_runs(runs: Iterable[Run]) -> list[Run]:
    def rank(run: Run) -> tuple[int | str, ...]:
        seed = run.case.partition(":")[2]
        number = int(seed) if seed else list(NAMED_COMBINATIONS).index(run.case)
        return run.x, GROUPS.index(_get_combination(run).group), number, run.system, run.client

    return sorted(runs, key=rank)


def _group_series(runs: Iterable[Run]) -> dict[tuple[str, int, str, str], list[Run]]:
    series = defaultdict(list)
    for run in _sort_runs(runs):
        series[_get_combination(run).group, run.x, run.system, run.client].append(run)
    return series


def is_available(runs: Sequence[Run]) -> bool:
    """Whether all runs completed, and this checkout met its targets."""
    own_series = _group_series(run for run in runs if run.system == DANUBE)
    return all(run.figures for run in runs) and not any(map(_find_series_misses, own_series.values()))


def _format_verdict(system: str, misses: Sequence[str]) -> str:
    return "" if system == ETCD else f"MISSED: {', '.join(misses)}" if misses else "met"


def format_runs(runs: Iterable[Run]) -> str:
    """A Markdown table with a row for each run."""
    lines = [["scenario", "nodes", "store", "client", *TITLES.values(), "terms", "baseline", "target", "faults"]]
    for run in _sort_runs(runs):
        cells = ["FAILED"] * 4
        if run.figures:
            cells = [_format_time(run.figures.get(figure, math.inf)) for figure in TITLES]
            cells += [f"{run.figures['new_terms']:g}", f"{run.figures['baseline_ms']:.0f} ms"]
        verdict = _format_verdict(run.system, find_run_misses(run))
        lines.append([run.case, str(run.x), run.system, run.client, *cells, verdict, _get_combination(run).describe()])
    return format_markdown(lines)


def format_summary(runs: Iterable[Run]) -> str:
    """A Markdown table with a row for each group and store. A failed run counts as one in which no node serves."""
    counts = [f"{title} in {MAX_SERVING_TIME_S} s" for title in TITLES.values()]
    lines = [["group", "nodes", "store", "client", "runs", *counts, "median", "worst", "most terms", "target"]]
    for key, series in _group_series(runs).items():
        times = _list_times(series, ALL_SERVE)
        cells = [
            *key,
            len(series),
            *(sum(each <= MAX_SERVING_TIME_S for each in _list_times(series, figure)) for figure in TITLES),
            _format_time(statistics.median(times)),
            _format_time(max(times)),
            max(run.figures.get("new_terms", 0) for run in series),
            _format_verdict(series[0].system, _find_series_misses(series)),
        ]
        lines.append(list(map(str, cells)))
    return format_markdown(lines)
