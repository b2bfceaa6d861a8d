"""Decides whether a figure of this checkout is worse than that of a release, although both vary from run to run.

A *round* measures a case once with each version. A figure is worse only if, over `ROUNDS` rounds, the checkout's best
value exceeds the release's worst by more than the tolerance. So a case is repeated only while that is still possible,
and most cases need one round.

This is the strictest outcome of a rank test. If both versions are the same, then whatever the distribution of a figure,
its chance is at most 1 in 252, which is the number of ways to choose five of ten values. The price is that a loss
smaller than a figure's spread goes unnoticed. Counts have almost no spread, and therefore cover the small losses.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

ROUNDS = 5
MAX_FAILED_RUNS = 1
"""A busy machine may spoil one run of a version, for example with an early election. After such a run, the checkout
must finish all rounds."""

Plan = dict[str, set[str]]
"""The names of measurements, each with the clients that it must include. None are named for a first round."""


class Tolerance(NamedTuple):
    """How far a value may exceed another without being worse."""

    factor: float = 1.0
    margin: float = 0.0

    def is_exceeded(self, value: float, other: float) -> bool:
        """Whether `value` is worse than `other`."""
        return value > self.factor * other + self.margin


class Figure(NamedTuple):
    """A measured value, of which less is better. `name` includes the unit."""

    case: str
    client: str
    name: str
    value: float
    tolerance: Tolerance


class Round(NamedTuple):
    """The figures of both versions in one measurement. A version whose run failed has none."""

    measurement: str
    release: Sequence[Figure]
    checkout: Sequence[Figure]
    has_violation: bool = False
    """Whether the checkout violated a guarantee, which no repetition can excuse."""


class Row(NamedTuple):
    """A line of the release check's table."""

    case: str
    client: str
    figures: str
    verdict: str
    has_passed: bool


@dataclass
class _Series:
    """The values of one figure, by round."""

    name: str
    tolerance: Tolerance
    release: list[float] = field(default_factory=list)
    checkout: list[float] = field(default_factory=list)

    @property
    def is_worse(self) -> bool:
        return self.tolerance.is_exceeded(min(self.checkout), max(self.release))

    def __str__(self) -> str:
        old, new = (_format_number(statistics.median(values)) for values in (self.release, self.checkout))
        return f"{self.name} {old}" if old == new else f"{self.name} {old} → {new}"


class _History:
    """All rounds of one measurement."""

    def __init__(self, measurement: str) -> None:
        self._measurement = measurement
        self._series: dict[tuple[str, str], dict[str, _Series]] = {}
        """By case and client, and then by name."""
        self.round_count = 0
        """The rounds in which both versions had figures."""
        self._release_failure_count = self._checkout_failure_count = 0
        self._has_violation = False

    def add(self, new: Round) -> None:
        self._has_violation |= new.has_violation
        self._release_failure_count += not new.release
        self._checkout_failure_count += not new.checkout
        if not (new.release and new.checkout):
            return
        self.round_count += 1
        for old, figure in zip(new.release, new.checkout, strict=True):
            by_name = self._series.setdefault((figure.case, figure.client), {})
            series = by_name.setdefault(figure.name, _Series(figure.name, figure.tolerance))
            series.release.append(old.value)
            series.checkout.append(figure.value)

    @property
    def needs_round(self) -> bool:
        if self._has_violation or max(self._release_failure_count, self._checkout_failure_count) > MAX_FAILED_RUNS:
            return False
        is_suspect = self.suspect_clients or self._checkout_failure_count
        return self.round_count < (ROUNDS if is_suspect else 1)

    @property
    def suspect_clients(self) -> set[str]:
        return {key[1] for key, by_name in self._series.items() if any(each.is_worse for each in by_name.values())}

    def judge(self, *, can_release_run: bool) -> Iterator[Row]:
        if self._has_violation:
            yield Row(self._measurement, "", "", "VIOLATED a guarantee", has_passed=False)
        elif self._checkout_failure_count > MAX_FAILED_RUNS:
            yield Row(self._measurement, "", "", "FAILED: the checkout did not finish", has_passed=False)
        elif self._release_failure_count > MAX_FAILED_RUNS:
            # To finish is better than not to, unless the release cannot be measured at all.
            has_passed = can_release_run and not self._checkout_failure_count and not self.suspect_clients
            verdict = f"{'ok' if has_passed else 'FAILED'}: the release did not finish"
            yield Row(self._measurement, "", "", verdict, has_passed)
        else:
            for (case, client), by_name in self._series.items():
                worse_names = [name for name, series in by_name.items() if series.is_worse]
                verdict = f"WORSE: {'; '.join(worse_names)}" if worse_names else "ok"
                verdict += ", after a failed run" * self._checkout_failure_count
                yield Row(case, client, "; ".join(map(str, by_name.values())), verdict, has_passed=not worse_names)


def compare(measurements: Sequence[str], measure: Callable[[Plan], Iterable[Round]]) -> list[Row]:
    """Repeat the measurements until each has a verdict. `measure` runs one round of each in its plan."""
    histories = {name: _History(name) for name in measurements}
    while pending := {name: history.suspect_clients for name, history in histories.items() if history.needs_round}:
        rounds = {each.measurement: each for each in measure(pending)}
        for name in pending:
            histories[name].add(rounds[name])
    can_release_run = any(history.round_count for history in histories.values())
    return [row for history in histories.values() for row in history.judge(can_release_run=can_release_run)]


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 2):.3g}"
