"""Decides whether a figure of this checkout is worse than that of a release, although both vary from run to run.

A *round* measures a case once with each version. For a figure, a round is *bad* if the checkout's value exceeds the
release's worst by more than the tolerance, and otherwise *good*. A case is repeated until each of its figures has
either five bad rounds, which makes it worse, or enough good ones.

- Most figures pass with one good round. This is the strictest outcome of a rank test: if both versions are the same,
  the chance of a false alarm is at most 1 in 252, which is the number of ways to choose five of ten values. The price
  is that a loss smaller than a figure's spread goes unnoticed, so `costs.py` counts work instead of timing it.
- A figure that has always been 0 in the release counts mishaps, such as lost leases. A regression may cause those only
  in some rounds, so one good round proves little. The figure needs two, and more than twice as many as it has bad ones.
  That catches a mishap of 60 % of the rounds three times in four. A false alarm has a chance of under 1 in 100.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

ROUNDS = 5
"""A figure with this many bad rounds is worse."""
MIN_ROUNDS_WITHOUT_MISHAP = 2
MAX_FAILED_RUNS = 1
"""A busy machine may spoil one run of a version, for example with an early election. After such a run, the checkout
must finish `ROUNDS` rounds."""


class Task(NamedTuple):
    """What the next round of a measurement must include."""

    clients: frozenset[str] = frozenset()
    """Empty for all clients."""
    needs_release: bool = True
    """False if the checkout has had only good rounds, which another value of the release could not make bad."""


Plan = dict[str, Task]
"""By the name of the measurement."""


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
    release: Sequence[Figure] | None
    """None if the task did not need the release, and it did not run."""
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
    def bad_round_count(self) -> int:
        worst = max(self.release)
        return sum(self.tolerance.is_exceeded(value, worst) for value in self.checkout)

    @property
    def has_passed(self) -> bool:
        good_round_count = len(self.checkout) - self.bad_round_count
        if any(self.release):
            return good_round_count > 0
        return good_round_count >= MIN_ROUNDS_WITHOUT_MISHAP and good_round_count > 2 * self.bad_round_count

    @property
    def is_suspect(self) -> bool:
        return self.bad_round_count > 0 and not self.has_passed

    @property
    def is_worse(self) -> bool:
        return self.bad_round_count >= ROUNDS and not self.has_passed

    @property
    def is_undecided(self) -> bool:
        return not (self.has_passed or self.is_worse)

    def __str__(self) -> str:
        old, new = (_format_number(statistics.median(values)) for values in (self.release, self.checkout))
        text = f"{self.name} {old}" if old == new else f"{self.name} {old} → {new}"
        if self.bad_round_count and not any(self.release):
            # The median hides a mishap that occurs in fewer than half of the rounds.
            text += f" (up to {_format_number(max(self.checkout))}, in {self.bad_round_count} of {len(self.checkout)})"
        return text


class _History:
    """All rounds of one measurement."""

    def __init__(self, measurement: str) -> None:
        self._measurement = measurement
        self._series: dict[tuple[str, str], dict[str, _Series]] = {}
        """By case and client, and then by name."""
        self.round_count = 0
        """The rounds in which both versions had figures."""
        self._release_failure_count = 0
        self._checkout_failure_count = 0
        self._has_violation = False

    def add(self, new: Round) -> None:
        self._has_violation |= new.has_violation
        if new.release is not None and not new.release:
            self._release_failure_count += 1
        if not new.checkout:
            self._checkout_failure_count += 1

        if new.release is None:
            for figure in new.checkout:
                self._find_series(figure).checkout.append(figure.value)
        elif new.release and new.checkout:
            self.round_count += 1
            for old, figure in zip(new.release, new.checkout, strict=True):
                series = self._find_series(figure)
                series.release.append(old.value)
                series.checkout.append(figure.value)

    def _find_series(self, figure: Figure) -> _Series:
        by_name = self._series.setdefault((figure.case, figure.client), {})
        return by_name.setdefault(figure.name, _Series(figure.name, figure.tolerance))

    def plan_round(self) -> Task | None:
        """The next round, or None if the measurement has its verdict."""
        if self._has_violation or max(self._release_failure_count, self._checkout_failure_count) > MAX_FAILED_RUNS:
            return None

        undecided_clients = self._find_clients(lambda series: series.is_undecided)
        min_round_count = ROUNDS if self._checkout_failure_count else 1
        if self.round_count < min_round_count:
            return Task(undecided_clients)
        if undecided_clients:
            return Task(undecided_clients, needs_release=self._has_suspect_figure)
        return None

    @property
    def _has_suspect_figure(self) -> bool:
        return bool(self._find_clients(lambda series: series.is_suspect))

    def _find_clients(self, condition: Callable[[_Series], bool]) -> frozenset[str]:
        """The clients that have a figure which meets the condition."""
        rows = self._series.items()
        return frozenset(client for (_, client), by_name in rows if any(map(condition, by_name.values())))

    def judge(self, *, can_release_run: bool) -> Iterator[Row]:
        if self._has_violation:
            yield Row(self._measurement, "", "", "VIOLATED a guarantee", has_passed=False)
        elif self._checkout_failure_count > MAX_FAILED_RUNS:
            yield Row(self._measurement, "", "", "FAILED: the checkout did not finish", has_passed=False)
        elif self._release_failure_count > MAX_FAILED_RUNS:
            # To finish is better than not to, unless the release cannot be measured at all.
            has_passed = can_release_run and not self._checkout_failure_count and not self._has_suspect_figure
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
    while plan := {name: task for name, history in histories.items() if (task := history.plan_round()) is not None}:
        rounds = {each.measurement: each for each in measure(plan)}
        for name in plan:
            histories[name].add(rounds[name])
    can_release_run = any(history.round_count for history in histories.values())
    return [row for history in histories.values() for row in history.judge(can_release_run=can_release_run)]


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 2):.3g}"
