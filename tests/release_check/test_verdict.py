"""The release check finds what is worse, passes what only varies, and never passes what it has not measured."""

import random
import re
import subprocess

import pytest

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.client_log import parse_log
from tests.benchmarks.sick_node.figures import compute_figures
from tests.release_check import __main__ as release_check
from tests.release_check import heavy_clients
from tests.release_check.faults import build_round
from tests.release_check.verdict import ROUNDS, Figure, Round, Task, Tolerance, compare
from tests.support.compatibility.release import CHECKOUT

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
        ([(0, 0), (0, 0)], "ok"),
        ([(0, 0), (0, 3), (0, 0), (0, 0)], "ok"),
        ([(0, 3), (0, 0), (3, 0)], "ok"),
        ([(0, 0), (0, 3), (0, 3), (0, 0), (0, 3), (0, 0), (0, 3), (0, 3)], "WORSE: recovery s"),
        ([(0, 3)] * ROUNDS, "WORSE: recovery s"),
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
        clients = sorted(plan["case"].clients or ("go", "req"))
        old = [Figure("case", client, "lost", 0, Tolerance()) for client in clients]
        return [Round("case", old, [figure._replace(value=figure.client == "req") for figure in old])]

    assert [(row.client, row.has_passed) for row in compare(["case"], measure)] == [("go", True), ("req", False)]
    assert [plan["case"] for plan in plans] == [Task(), Task({"go", "req"}), *[Task({"req"})] * (ROUNDS - 2)]


def test_second_round_without_mishap_needs_no_release():
    tasks = []

    def measure(plan):
        tasks.append(plan["case"])
        both = make_round(0, 0)
        return [both if plan["case"].needs_release else both._replace(release=None)]

    assert [row.has_passed for row in compare(["case"], measure)] == [True]
    assert [task.needs_release for task in tasks] == [True, False]


def test_table_shows_a_mishap_that_the_median_hides():
    row = judge(make_round(0, value) for value in (0, 3, 0, 0))
    assert row.figures == "recovery s 0 (up to 3, in 1 of 4)"


def count_failed_cases(draw_release, draw_checkout, case_count):
    def measure(plan):
        for name, task in plan.items():
            both = make_round(draw_release(), draw_checkout())._replace(measurement=name)
            yield both if task.needs_release else both._replace(release=None)

    return sum(not row.has_passed for row in compare(list(map(str, range(case_count))), measure))


def draw_mishaps(rng, probability):
    return lambda: 3 if rng.random() < probability else 0


@pytest.mark.parametrize(("probability", "min_caught_count"), [(0.6, 700), (0.8, 920), (1, 1_000)])
@pytest.mark.slow
def test_mishap_in_some_rounds_of_only_the_checkout_fails(probability, min_caught_count):
    assert count_failed_cases(lambda: 0, draw_mishaps(random.Random(0), probability), 1_000) >= min_caught_count


@pytest.mark.parametrize("probability", [0.05, 0.2, 0.35, 0.5])
def test_mishap_that_both_versions_have_passes(probability):
    draw = draw_mishaps(random.Random(0), probability)
    assert count_failed_cases(draw, draw, 1_000) <= 15


def make_run(case, system, client, put_s=0.005, event_s=0.01, outage_s=0, last_event_at=99):
    """A client that puts and gets five times per second, during a fault from second 1 to 11."""
    lines = []
    for number in range(60):
        started_at = number / 5
        served_at = max(started_at, 1 + outage_s) if started_at >= 1 else started_at
        lines.append(f"put {started_at} {served_at + put_s} ok {number} {number}")
        lines.append(f"get {started_at} {served_at + 0.002} ok {number} {number}")
        if started_at <= last_event_at:
            lines.append(f"event {served_at + event_s} {number} {number}")
    return Run(case, system, compute_figures(parse_log("\n".join(lines)), 1, 11, 120), 3, client)


@pytest.mark.parametrize(
    ("case", "client", "old", "new", "verdict"),
    [
        ("healthy", "sync", {}, {}, "ok"),
        ("healthy", "sync", {}, {"put_s": 0.19}, "WORSE: median put ms"),
        ("leader-killed", "rust", {"outage_s": 0.3}, {"outage_s": 0.7}, "WORSE: next write s"),
        ("leader-frozen", "req", {"event_s": 8.4}, {"last_event_at": 1}, "VIOLATED a guarantee"),
        ("healthy", "go", {}, {"last_event_at": 11.7}, "VIOLATED a guarantee"),
        ("forgotten", "rust", {"last_event_at": 1}, {"last_event_at": 1}, "VIOLATED a guarantee"),
        ("forgotten", "rust", {"last_event_at": 1}, {}, "ok"),
        ("forgotten", "go", {"last_event_at": 1}, {"last_event_at": 1}, "ok"),
        ("leader-frozen", "req", {"event_s": 1.4}, {"event_s": 8.4}, "WORSE: put to event s"),
        ("leader-off", "sync", {"put_s": 3, "event_s": 3}, {"put_s": 1, "event_s": 3}, "ok"),
    ],
)
def test_verdict_on_logs_of_clients(case, client, old, new, verdict):
    runs = [make_run(case, "release", client, **old), make_run(case, "danube-raft", client, **new)]
    rows = compare([case], lambda _: [build_round(case, CHECKOUT._replace(version="0.9.0"), runs)])
    assert [row.verdict for row in rows] == [verdict]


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


@pytest.mark.parametrize(("lost_lease_count", "exit_code"), [(0, 0), (1, 1)])
def test_collapse_of_the_release_excuses_no_lost_lease(lost_lease_count, exit_code, use_costs, monkeypatch):
    counts = iter([7, lost_lease_count])

    def measure(version):
        return [Figure("heavy-user", "light", heavy_clients.LOST_LEASES, next(counts), Tolerance())]

    use_costs(1, 1)
    monkeypatch.setitem(heavy_clients.CASES, "heavy-user", measure)
    assert release_check.main(["heavy-user"]) == exit_code


@pytest.mark.parametrize("job_exit_code", [0, 1])
def test_exit_code_carries_verdict_of_nightly_job(job_exit_code, use_costs, monkeypatch):
    use_costs(1, 1)
    monkeypatch.setattr(subprocess, "call", lambda *_, **__: job_exit_code)
    assert release_check.main(["costs", "mutants"]) == job_exit_code


@pytest.mark.parametrize("arguments", [["cost"], ["costs", "--release", "0.0.1"], ["sample", "--seed", "0"]])
def test_usage_error_runs_nothing(arguments):
    with pytest.raises(SystemExit, match="2"):
        release_check.main(arguments)
