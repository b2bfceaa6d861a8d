"""The reports of `scripts/bench --compare`: medians, ranges, ratios, targets and charts."""

import math
import statistics
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock
from xml.etree import ElementTree as ET

import pytest

from tests.benchmarks import clients, comparison, neighbors, performance_page, table
from tests.benchmarks.build import ROOT
from tests.benchmarks.comparison import Step
from tests.benchmarks.danube_cluster import DanubeCluster
from tests.benchmarks.features import report as features
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node.availability_report import ALL_SERVE
from tests.benchmarks.systems import ORDINARY_DELAY_MS, ORDINARY_FSYNC_MS
from tests.benchmarks.table import comparison_table

PUT = Step(0, "go", "put-1")
RECORDS = ROOT / "docs/reference/performance"


def make_results(danube_values, etcd_values, figure, path=None, step=PUT):
    """Return a record with one round for each value. None stands for a failed run."""
    results = Results(path, headline_seconds=comparison.HEADLINE_DURATIONS_S)
    for system, values in (("danube-raft", danube_values), ("etcd", etcd_values)):
        for number, value in enumerate(values, 1):
            figures = {} if value is None else {figure: value}
            results.add(Run(step.case, system, figures, step.delay_ms, step.client, number), "here")
    return results


def first_row_cells(text):
    """Return the cells of the first row below the table header."""
    return [cell.strip() for cell in text.splitlines()[2].strip("|").split("|")]


def test_ratios_to_etcd_are_computed_within_each_benchmark_round():
    results = make_results([100, 400, 900], [200, 100, 300], "ops_per_s")
    assert first_row_cells(comparison_table(results, [PUT]))[4] == "3.00 (0.50–4.00)"


def test_warm_comparison_alternates_on_the_same_clusters(monkeypatch):
    rates = {"baseline": 100, "danube-raft": 200, "etcd": 400}
    baseline, *stores = systems = [Mock(return_value=nullcontext(SimpleNamespace(name=name))) for name in rates]
    for system, name in zip(systems, rates, strict=True):
        system.name = name
    monkeypatch.setattr(comparison, "BaselineCluster", baseline)
    monkeypatch.setattr(comparison.clients, "run", lambda nodes, *_: {"ops_per_s": rates[nodes.name]})
    results = Results()
    comparison.compare_warm(results, [PUT], 2, stores, ROOT, ROOT / "other")
    assert [[call.args[2] for call in system.call_args_list] for system in systems] == [
        [ROOT / "other"],
        [ROOT],
        [ROOT],
    ]
    assert [run.system for run in results.runs] == [*rates, *reversed(rates)]
    assert [cell[:4] for cell in first_row_cells(table.baseline_table(results, [PUT]))[1:]] == ["0.25", "0.50", "2.00"]


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [([(10, 0), (90, 0), (900, 1)], [True, False]), ([(10, 0), (110, 0), (120, 0)], [False, True])],
)
def test_neighbor_targets_use_median_p99_and_every_lost_lease(rounds, expected):
    runs = {
        ("pages", "etcd", "go"): [{"p99_ms": 100, "lost_leases": 1}],
        ("pages", "danube-raft", "native"): [{"p99_ms": p99_ms, "lost_leases": lost} for p99_ms, lost in rounds],
    }
    assert [measurement.meets_target for measurement in neighbors.check_targets(runs)] == expected


@pytest.mark.process
@pytest.mark.needs_tools("go")
def test_req_puts_wait_for_the_emulated_network_and_disk(tmp_path):
    with DanubeCluster(tmp_path, ORDINARY_DELAY_MS) as nodes:
        figures = clients.run(nodes, clients.REQ, clients.Load("put", 2, warm_up_s=0), 2)
    assert figures["round_trip_ms"] >= ORDINARY_DELAY_MS
    assert figures["fsync_ms"] >= ORDINARY_FSYNC_MS
    assert figures["p50_ms"] >= ORDINARY_DELAY_MS + ORDINARY_FSYNC_MS
    results = Results()
    results.add(Run("put-1", nodes.name, figures, ORDINARY_DELAY_MS, clients.REQ, 1), "here")
    assert "On the 1 ms network, fsync takes" in table.format_tables(results)


def test_speedup_ratio_exceeds_one_if_benchmark_is_faster_than_etcd():
    step = Step(0, "go", "next-write")
    assert table.ratios(make_results([0.5], [1.5], "next_write_s", step=step), step) == [3]


def test_failed_benchmark_run_is_reported_and_has_no_ratio_to_etcd():
    results = make_results([None, 400], [200, 100], "ops_per_s")
    assert table.ratios(results, PUT) == [4]
    assert "FAILED: put-1 on danube-raft (go, 0 ms, round 1)." in table.format_tables(results)


def test_table_row_includes_only_runs_with_matching_client_and_network_delay():
    results = make_results([100], [], "ops_per_s")
    results.add(Run("put-1", "danube-raft", {"ops_per_s": 1}, 60, "go", 1), "here")
    results.add(Run("put-1", "etcd", {"ops_per_s": 2}, 0, "rust", 1), "here")
    assert first_row_cells(comparison_table(results, [PUT]))[2:5] == ["–", "100", "–"]


def test_load_generator_table_has_no_etcd_columns():
    step = Step(0, "generator", "capacity")
    text = table.format_tables(make_results([40_000], [], "ops_per_s", step=step)).partition("**Server capacity")[2]
    assert ("40,000" in text, "etcd" in text, "ratio" in text) == (True, False, False)


@pytest.mark.parametrize(
    ("step", "seconds"),
    [
        (PUT, "5"),
        (Step(0, "go", "put-1000"), "30"),
        (Step(60, "rust", "put-1000"), "45"),
        (Step(2, "go", "put-1"), "3"),
    ],
)
def test_table_shows_run_length_and_snapshot_count(step, seconds):
    results = make_results([3, 0, 6], [], "snapshots", step=step)
    assert first_row_cells(comparison_table(results, [step]))[-2:] == [seconds, "3"]


def test_table_cell_shows_median_and_range():
    results = make_results([9_000, 7_000, 30_000], [1.234], "ops_per_s")
    assert first_row_cells(comparison_table(results, [PUT]))[2:4] == ["1.23", "9,000 (7,000–30,000)"]


def test_results_round_trip_through_json_file(tmp_path):
    original = make_results([1, 2], [3], "cpu", tmp_path / "record.json")
    reloaded = Results.read(tmp_path / "record.json")
    assert (reloaded.runs, reloaded.conditions) == (original.runs, original.conditions)


def test_table_rows_match_benchmark_cases():
    """Otherwise a figure would be measured but never shown, or a row would stay empty."""
    steps = comparison.select_steps(comparison.CASES, table.TITLES, comparison.PLAN)
    assert {step.case for step in steps} == set(comparison.CASES)
    assert len(steps) == sum(len(cases) for network in comparison.PLAN.values() for cases in network.values())
    for plan in (comparison.DEFAULT_PLAN, comparison.WARM_PLAN):
        count = sum(len(cases) for network in plan.values() for cases in network.values())
        assert sum(step.is_in(plan) for step in steps) == count


@pytest.mark.slow
def test_performance_docs_match_recorded_benchmark_results():
    page = (ROOT / "docs/reference/performance.md").read_text()
    (commit,) = {Results.read(path).conditions["commit"] for path in RECORDS.glob("*.json")}
    assert f"commit {commit}" in page
    for name in ("throughput.json", "comparison.json"):
        results = Results.read(RECORDS / name)
        assert all(run.figures for run in results.runs)
        assert performance_page.format_comparison_table(results) in page
    assert features.format_overview(Results.read(RECORDS / "features.json").runs) in page
    sick_node = Results.read(RECORDS / "sick-node.json")
    sick_node.extend(Results.read(RECORDS / "sick-node-native.json").runs)
    assert performance_page.format_sick_node_table(sick_node) in page
    narrow = {(run.case, run.system): run.figures for run in Results.read(RECORDS / "narrow-links.json").runs}
    for case, figure in (("stall-1gbit", "recovery_s"), ("catch-up", "catch_up_s")):
        assert f"| {narrow[case, 'etcd'][figure]:.1f} s | {narrow[case, 'danube-raft'][figure]:.1f} s |" in page
    combined = Results.read(RECORDS / "combined-faults.json").runs
    ours, etcd = (
        statistics.median(run.figures.get(ALL_SERVE, math.inf) for run in combined if run.system == system)
        for system in ("danube-raft", "etcd")
    )
    assert f"| Median time until both serve | {etcd:.1f} s | {ours:.1f} s |" in page


@pytest.mark.slow
def test_committed_charts_match_recorded_benchmark_results():
    """To update them, run `scripts/bench --draw RECORD docs/reference/performance`."""
    charts = {}
    for record in RECORDS.glob("*.json"):
        charts |= performance_page.draw_charts(Results.read(record))
    assert charts == {path.name: path.read_text() for path in RECORDS.glob("*.svg")}
    assert [ET.fromstring(svg).tag for svg in charts.values()] == ["{http://www.w3.org/2000/svg}svg"] * len(charts)


def read_readme_row(title):
    (row,) = (line for line in (ROOT / "README.md").read_text().splitlines() if line.startswith(f"| {title} |"))
    return [float(cell.strip(" *")) for cell in row.split("|")[2:-1]]


@pytest.mark.parametrize(
    ("title", "delay_ms", "case"),
    [
        ("Puts of 1,000 clients", 0, "put-1000"),
        ("Puts of one client, 60 ms between the nodes", 60, "put-1"),
        ("Puts of 30 clients, 1 ms between the nodes", 1, "put-30"),
        ("Puts of one client on loopback", 0, "put-1"),
    ],
)
def test_readme_quotes_recorded_ratios_of_puts(title, delay_ms, case):
    results = Results.read(RECORDS / "throughput.json")
    ratios = [table.ratios(results, Step(delay_ms, client, case)) for client in ("go", "python", "rust")]
    assert read_readme_row(title) == [round(statistics.median(each), 2) for each in ratios]


def test_readme_quotes_recorded_ratios_of_features():
    interfaces = features.group_rows(Results.read(RECORDS / "features.json").runs)
    columns = [interfaces[name] for name in ("go", "asyncio", "rust")]
    means = [features.mean_ratio(rows, "danube-raft") for rows in columns]
    lowest = [min(statistics.median(row.ratios("danube-raft")) for row in rows) for rows in columns]
    assert read_readme_row("All features, geometric mean") == pytest.approx(means, abs=0.005)
    assert read_readme_row("The slowest feature") == pytest.approx(lowest, rel=0.03)


def test_readme_quotes_recorded_failures_of_a_hung_disk():
    runs = Results.read(RECORDS / "sick-node.json").runs
    failed = {run.system: run.figures["failed_percent"] for run in runs if run.case == "leader-hang"}
    sentence = f"{failed['danube-raft']:.0f} % of its requests fail, and {failed['etcd']:.0f} % of etcd's"
    assert sentence in (ROOT / "README.md").read_text()
