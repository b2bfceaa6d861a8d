"""`scripts/bench features` draws its sizes from the seed, pairs its runs by round, and survives a failed row."""

import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from tests.benchmarks.features import cases, command, report
from tests.benchmarks.features.cases import FEATURES, Case, draw_cases
from tests.benchmarks.features.drivers import Driver, Job
from tests.benchmarks.features.interfaces import Interface
from tests.benchmarks.features.rounds import Plan, time_case
from tests.benchmarks.results import Results, Run
from tests.benchmarks.systems import BASELINE, DANUBE, ETCD

SCRIPTED_DRIVER = """
import json, sys
print(json.dumps(["get", "put"]), flush=True)
for line in sys.stdin:
    if json.loads(line)["feature"] == "put":
        sys.exit(1)
    print(json.dumps({"operations": 6, "seconds": 2}), flush=True)
"""
INTERFACE = Interface(lambda _store, _tree: [])


class ScriptedStore:
    """A store without nodes. All interfaces share its driver, which times gets and fails puts."""

    def __init__(self, name, directory, jobs):
        self.system = SimpleNamespace(name=name)
        self._driver = Driver([sys.executable, "-IS", "-c", SCRIPTED_DRIVER], directory)
        self._jobs = jobs

    def close(self):
        self._driver.stop()

    def driver(self, _interface):
        return self._driver

    def prepare(self, _case):
        pass

    def build_job(self, feature, size, seconds):
        return Job(feature, size, 200, 1, seconds, "/data/", 10, 1, "/scratch/", "/sample/", 1, [0])

    def clean_up(self, job):
        self._jobs.append((self.system.name, job.feature))


def build_runs(feature, size, rates_by_store):
    return [
        Run(feature, store, {"ops_per_s": rate} if rate else {}, size, "go", number)
        for store, rates in rates_by_store.items()
        for number, rate in enumerate(rates)
    ]


@pytest.mark.parametrize("seed", range(5))
def test_each_feature_has_a_small_and_a_large_size_within_its_bounds(seed):
    drawn = draw_cases(seed, FEATURES)
    for name, feature in FEATURES.items():
        small, large = (case for case in drawn if case.feature == name)
        assert feature.small[0] <= small.size <= feature.small[1]
        assert feature.large[0] <= large.size <= feature.large[1]
        assert not large.exceeds_limit
        assert draw_cases(seed, [name]) == [small, large]


def test_another_seed_draws_other_sizes():
    assert draw_cases(1, ["list"]) != draw_cases(2, ["list"])


@pytest.mark.parametrize("seed", range(5))
def test_pauses_cover_each_quarter_of_the_period_and_differ_between_jobs(seed):
    pauses = cases.draw_pauses(seed, 0)
    assert [pause // 0.025 for pause in pauses] == [0, 1, 2, 3]
    assert pauses == cases.draw_pauses(seed, 0)
    assert pauses != cases.draw_pauses(seed, 1)


@pytest.mark.parametrize("is_tenfold", [False, True])
def test_store_only_grows_and_has_the_keys_that_are_read(is_tenfold):
    drawn = draw_cases(1, FEATURES, is_tenfold)
    assert [case.data_keys for case in drawn] == sorted(case.data_keys for case in drawn)
    assert all(case.size <= case.data_keys for case in drawn if case.feature in ("list", "pages"))
    assert all(case.size == case.data_keys for case in drawn if case.feature in ("snapshot", "start"))


def test_tenfold_starts_from_the_large_size_and_skips_what_exceeds_a_limit():
    _, large = draw_cases(1, ["txn-puts"])
    first, second = draw_cases(1, ["txn-puts"], is_tenfold=True)
    assert (first, second.size) == (large, 10 * large.size)
    assert second.exceeds_limit
    assert f"Skipped txn-puts with {second.size:,} steps: the limit is 128." in report.format_costs([], [second])


def test_ratios_are_taken_within_a_round():
    runs = build_runs("get", 1, {ETCD: [100, 200, 400], BASELINE: [50, 50, 50], DANUBE: [300, 100, 400]})
    assert "| get | 1 | 200 | 50 | 300 | 0.25 (0.12–0.50) | 1.00 (0.50–3.00) |" in report.format_rates(runs)


def test_summary_has_the_geometric_mean_and_the_worst_row_and_omits_failed_rows():
    runs = [
        *build_runs("get", 1, {ETCD: [100], DANUBE: [800]}),
        *build_runs("list", 9_000, {ETCD: [100], DANUBE: [50]}),
        *build_runs("put", 1, {ETCD: [100], DANUBE: [None]}),
    ]
    tables = report.format_rates(runs)
    assert "| put | 1 | 100 | failed | – |" in tables
    assert "| go | danube-raft | 2 | 2.00 | 0.50: list, 9,000 |" in tables


def test_costs_stand_beside_those_at_the_large_size():
    runs = [
        Run("list", DANUBE, dict.fromkeys(report.COST_TITLES, cost), size, "go")
        for size, cost in ((90_000, 30), (9_000, 2.5))
    ]
    assert "| list | danube-raft | 9,000 → 90,000 | 2.5 → 30 | 2.5 → 30 |" in report.format_costs(runs, [])


def test_stores_take_turns_and_a_failed_row_does_not_lose_the_next(tmp_path):
    jobs = []
    plan = Plan({"python": INTERFACE, "req": INTERFACE}, rounds=2, seconds=0)
    with closing(ScriptedStore(DANUBE, tmp_path, jobs)) as ours, closing(ScriptedStore(ETCD, tmp_path, jobs)) as etcd:
        puts, gets, locks = (list(time_case(Case(name, 1, 10), [ours, etcd], plan)) for name in ("put", "get", "lock"))

    assert [run.figures for run in puts] == [{}] * 4
    assert [run.figures["ops_per_s"] for run in gets] == [3] * 8
    assert not locks
    assert jobs == [(DANUBE, "put"), (ETCD, "put"), (DANUBE, "get"), (ETCD, "get"), (ETCD, "get"), (DANUBE, "get")]


@pytest.mark.parametrize("arguments", ["lists", "--rounds 0", "--interfaces java", "--baseline /nowhere"])
def test_invalid_option_is_a_usage_error(arguments):
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments.split())


@pytest.mark.process
@pytest.mark.needs_tools("go")
def test_real_stores_are_timed_and_the_record_shows_the_same_tables(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(cases, "LARGE_STORE_KEYS", (1_000, 1_000))
    record = str(tmp_path / "record.json")
    options = ["--interfaces", "go", "cli", "--rounds=1", "--seconds=0", "--record", record]
    assert command.main(["get", "txn-puts", *options]) == 0
    tables = capfd.readouterr().out

    runs = Results.read(tmp_path / "record.json").runs
    rows = report.group_rows(runs)
    assert [row.feature for row in rows["go"]] == ["get", "get", "txn-puts", "txn-puts"]
    assert [row.feature for row in rows["cli"]] == ["get", "txn-puts", "txn-puts"]
    assert all(row.ratios(DANUBE) for row in (*rows["go"], *rows["cli"]))
    assert command.main(["--show", record]) == 0
    assert capfd.readouterr().out == tables
