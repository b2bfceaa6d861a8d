"""Judges the runs on narrow links against their targets, and formats the tables. Every round counts as a run."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.overload_cases import DISTURBED, NAMED_CASES, OverloadCase, parse_overload_cases
from tests.benchmarks.sick_node.report import format_markdown
from tests.benchmarks.systems import DANUBE

MIN_SUCCESS_SHARE, MAX_TRAFFIC_RATIO, MAX_CATCH_UP_RATIO = 0.8, 1.2, 1.3
TARGETS = SUCCESSES, RECOVERY, TRAFFIC, CATCH_UP = "puts/s", "recovery, s", "sent, MB", "catch-up, s"
REPLACEMENT, MAX_REPLACEMENT_S = "new leader, s", 10


class Verdict(NamedTuple):
    """A figure, and the bound that its target sets."""

    value: float
    bound: float
    is_minimum: bool = False

    @property
    def is_met(self) -> bool:
        """Whether the figure is within the bound."""
        return self.value >= self.bound if self.is_minimum else self.value <= self.bound

    def __str__(self) -> str:
        value = f"{self.value:.1f}" if self.value < math.inf else "never"
        return f"{value if self.is_met else f'**{value}**'} ({self.bound:.1f})"


def get_case(run: Run) -> OverloadCase:
    return parse_overload_cases(run.case)[0]


def judge_run(run: Run) -> dict[str, Verdict]:
    """The targets that apply to a run. A failed run has none."""
    case, figures = get_case(run), run.figures
    if not figures:
        return {}
    if case.needs_new_leader:
        names = {REPLACEMENT: "replacement_s", RECOVERY: "recovery_s"}
        return {target: Verdict(figures.get(name, math.inf), MAX_REPLACEMENT_S) for target, name in names.items()}
    if not case.has_recovery:
        best_rate = min(case.puts_per_s or math.inf, case.capacity_per_s)
        return {SUCCESSES: Verdict(figures["successes_per_s"], MIN_SUCCESS_SHARE * best_rate, is_minimum=True)}
    verdicts = {RECOVERY: Verdict(figures.get("recovery_s", math.inf), figures["max_recovery_s"])}
    if not (case.disturbance and case.disturbance.loses_packets):
        verdicts[TRAFFIC] = Verdict(figures["sent_mb"], MAX_TRAFFIC_RATIO * figures["expected_mb"])
    if case.lag_bytes:
        max_catch_up_s = MAX_CATCH_UP_RATIO * case.compute_catch_up_s()
        verdicts[CATCH_UP] = Verdict(figures.get("catch_up_s", math.inf), max_catch_up_s)
    return verdicts


def meets_targets(runs: Sequence[Run]) -> bool:
    """Whether all runs completed, and this checkout met its targets."""
    verdicts = [verdict for run in runs if run.system == DANUBE for verdict in judge_run(run).values()]
    return all(run.figures for run in runs) and all(verdict.is_met for verdict in verdicts)


def _rank_run(run: Run) -> tuple[int | str, ...]:
    group, _, number = run.case.rpartition(":")
    return group, int(number) if group else list(NAMED_CASES).index(run.case), run.system, run.client


def _format_runs(runs: Sequence[Run], has_descriptions: bool) -> str:
    targets = (*TARGETS, REPLACEMENT) if any(get_case(run).needs_new_leader for run in runs) else TARGETS
    lines = [["scenario", "store", "client", *targets, "failed puts", "case"]]
    for run in sorted(runs, key=_rank_run):
        verdicts = judge_run(run)
        failures = "{failed_puts:g} of {puts:g}".format(**run.figures) if run.figures else "the run FAILED"
        cells = [str(verdicts.get(target, "")) for target in targets]
        lines.append([run.case, run.system, run.client, *cells, failures, get_case(run).describe()])
    return format_markdown([cells if has_descriptions else cells[:-1] for cells in lines])


def _format_drawn_summary(runs: Sequence[Run]) -> str:
    series = defaultdict(list)
    for run in runs:
        series[run.system, run.client].append(judge_run(run))
    lines = [["store", "client", "random runs", "recovery in time", "bytes within bound", "catch-up in time"]]
    for key, verdicts in sorted(series.items()):
        columns = [[each[name].is_met for each in verdicts if name in each] for name in (RECOVERY, TRAFFIC, CATCH_UP)]
        lines.append([*key, str(len(verdicts)), *(f"{sum(column)} of {len(column)}" for column in columns)])
    return format_markdown(lines)


def format_tables(runs: Sequence[Run], is_brief: bool = False) -> str:
    """Markdown tables with a row for each run, if brief only of the named cases, and a summary of the random runs."""
    listed_runs = [run for run in runs if run.case in NAMED_CASES or not is_brief]
    drawn_runs = [run for run in runs if run.case.startswith(DISTURBED)]
    tables = [_format_runs(listed_runs, not is_brief)] if listed_runs else []
    return "\n\n".join(tables + ([_format_drawn_summary(drawn_runs)] if drawn_runs else []))
