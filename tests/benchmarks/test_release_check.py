"""The release check finds what is worse, passes what only varies, and never passes what it has not measured."""

import random
import re
import subprocess

import pytest

from tests.benchmarks.release_check import __main__ as release_check
from tests.benchmarks.release_check.verdict import ROUNDS, Figure, Round, Tolerance, compare

TOLERANCE = Tolerance(1.1, 0.5)


def make_round(old, new, **fields):
    """None stands for a failed run."""
    figures = ([] if value is None else [Figure("case", "req", "recovery s", value, TOLERANCE)] for value in (old, new))
    return Round("case", *figures, **fields)


def judge(rounds):
    """The only row. Fails unless the comparison takes exactly these rounds."""
    rounds = list(rounds)
    (row,) = compare(["case"], lambda _: [rounds.pop(0)])
    assert not rounds
    return row


@pytest.mark.parametrize(
    ("values", "verdict"),
    [
        ([(1, 1.5)], "ok"),
        ([(9, 0)], "ok"),
        ([(1, 30), (1, 1)], "ok"),
        ([(1, 30), (1, 30), (29, 40)], "ok"),
        ([(1, 1.7)] * ROUNDS, "WORSE: recovery s"),
        ([(None, 1), (1, 1)], "ok"),
        ([(1, None), *[(1, 1)] * ROUNDS], "ok, after a failed run"),
        ([(1, None), *[(1, 30)] * ROUNDS], "WORSE: recovery s, after a failed run"),
        ([(1, None), (1, 1), (1, None)], "FAILED: the checkout did not finish"),
        ([(None, 1), (None, 1)], "FAILED: the release did not finish"),
    ],
)
def test_measurement_is_repeated_only_while_suspect(values, verdict):
    row = judge(make_round(*pair) for pair in values)
    assert (row.verdict, row.has_passed) == (verdict, verdict.startswith("ok"))


def test_repetition_names_only_suspect_clients():
    plans = []

    def measure(plan):
        plans.append(plan)
        old = [Figure("case", client, "lost", 0, Tolerance()) for client in sorted(plan["case"] or ("go", "req"))]
        return [Round("case", old, [figure._replace(value=figure.client == "req") for figure in old])]

    assert [(row.client, row.has_passed) for row in compare(["case"], measure)] == [("go", True), ("req", False)]
    assert plans == [{"case": set()}] + [{"case": {"req"}}] * (ROUNDS - 1)


def test_case_that_only_the_checkout_finishes_passes():
    rows = compare(["case", "other"], lambda _: [make_round(None, 1), make_round(1, 1)._replace(measurement="other")])
    assert [row.has_passed for row in rows] == [True, True]


def test_violation_fails_without_repetition():
    assert not judge([make_round(1, None, has_violation=True)]).has_passed


@pytest.mark.parametrize(
    "draw",
    [lambda rng: rng.choice((0, 10)), lambda rng: rng.expovariate(0.1), lambda rng: rng.gauss(3, 0.5)],
    ids=["two-modes", "long-tail", "normal"],
)
def test_noise_passes_and_shift_beyond_its_spread_fails(draw):
    rng, names = random.Random(0), list(map(str, range(1_000)))

    def count_failures(shift):
        def measure(pending):
            return [make_round(draw(rng), draw(rng) + shift)._replace(measurement=name) for name in pending]

        return sum(not row.has_passed for row in compare(names, measure))

    assert count_failures(0) <= 8
    assert count_failures(100) >= 990


@pytest.fixture
def use_costs(monkeypatch):
    """Replace the measurement of costs by one figure per version."""

    def use(release_value, checkout_value):
        def measure(versions, directory):
            return [[Figure("put", "sync", "calls", value, Tolerance())] for value in (release_value, checkout_value)]

        monkeypatch.setattr(release_check, "extract_release", lambda *_: release_check.CHECKOUT)
        monkeypatch.setitem(release_check.ALTERNATING, "costs", measure)

    return use


@pytest.mark.parametrize(("calls", "exit_code", "row"), [(100, 0, "calls 100 | ok"), (110, 1, "100 → 110 | WORSE")])
def test_exit_code_and_table_carry_verdict(calls, exit_code, row, use_costs, capsys):
    use_costs(100, calls)
    assert release_check.main(["costs"]) == exit_code
    assert row in re.sub(" +", " ", capsys.readouterr().out)


@pytest.mark.parametrize("job_exit_code", [0, 1])
def test_exit_code_carries_verdict_of_nightly_job(job_exit_code, use_costs, monkeypatch):
    use_costs(1, 1)
    monkeypatch.setattr(subprocess, "call", lambda *_, **__: job_exit_code)
    assert release_check.main(["costs", "mutants"]) == job_exit_code


@pytest.mark.parametrize("arguments", [["cost"], ["costs", "--release", "0.0.1"], ["sample", "--seed", "0"]])
def test_usage_error_runs_nothing(arguments):
    with pytest.raises(SystemExit, match="2"):
        release_check.main(arguments)
