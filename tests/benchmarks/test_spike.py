"""`scripts/bench spike` evaluates, judges and prints its runs correctly."""

import math

import pytest

from tests.benchmarks.results import Run
from tests.benchmarks.sick_node.etcd_load import ProbePut, Summary
from tests.benchmarks.sick_node.etcd_spike import find_recovery_s, summarize_light_puts
from tests.benchmarks.sick_node.spike import format_table, meets_targets
from tests.benchmarks.sick_node.spike_cases import Spike, draw_spike

NATIVE_FIGURES = {"success_percent": 60, "lost_leases": 0, "recovery_s": 3, "multiple": 9.5}
ETCD_FIGURES = NATIVE_FIGURES | {"own_recovery_s": 3, "light_failures": 0}


def test_seeds_draw_the_cases_of_the_performance_page():
    assert [draw_spike(seed)[:2] for seed in (4, 7)] == [(21, 84), (29, 144)]


def test_recovery_ends_at_the_last_late_failed_or_stuck_put():
    normal_puts = [ProbePut(second, second + 0.1) for second in range(100, 107)]
    assert find_recovery_s([ProbePut(99, 104), *normal_puts], 100, 107) == 0
    for late_put in (ProbePut(102, 104), ProbePut(102, 102.1, has_failed=True), ProbePut(102)):
        assert find_recovery_s([late_put, *normal_puts], 100, 107) == 2
    assert find_recovery_s([ProbePut(104), *normal_puts], 100, 107) == math.inf


def test_missing_event_counts_only_for_an_applied_put():
    delivered = ProbePut(10, 10.5, event_count=3, last_event_at=11)
    rejected = ProbePut(1, 3, has_failed=True)
    expected = {"light_failures": 1, "light_slowest_s": 2, "watch_delay_s": 1}
    assert summarize_light_puts([delivered, rejected], 20) == expected
    assert summarize_light_puts([delivered._replace(event_count=2)], 20)["watch_delay_s"] == 10
    assert summarize_light_puts([rejected._replace(event_count=1)], 20)["watch_delay_s"] == 19


def test_summary_separates_rejections_from_other_errors():
    summary = Summary(0, 1, 10, 5, 2, 1, {"etcdserver: too many requests": 3, "deadline exceeded": 2})
    assert (summary.rejected_count, summary.failed_count) == (3, 2)


@pytest.mark.parametrize(
    "miss",
    [
        {"success_percent": 49},
        {"lost_leases": 1},
        {"recovery_s": 3.1},
        {"own_recovery_s": math.inf},
        {"light_failures": 1},
        {"multiple": 8},
    ],
)
def test_each_target_decides_a_run_at_ten_times(miss):
    assert meets_targets(Spike(factor=10), ETCD_FIGURES)
    assert not meets_targets(Spike(factor=10), ETCD_FIGURES | miss)


def test_targets_depend_on_the_multiple_and_the_port():
    assert not meets_targets(Spike(factor=5), ETCD_FIGURES)
    assert meets_targets(Spike(factor=5), NATIVE_FIGURES | {"success_percent": 80, "recovery_s": 10, "multiple": 1})


def test_table_shows_ranges_and_failed_rounds():
    rounds = [{"recovery_s": math.inf, "lost_leases": 2}, {}, {"recovery_s": 1, "lost_leases": 2}]
    header, _, row = format_table([Run("case", "etcd", figures, client="go") for figures in rounds]).splitlines()
    cells = {title.strip(): cell.strip() for title, cell in zip(header.split("|"), row.split("|"), strict=True)}
    assert (cells["runs"], cells["lost"], cells["recovery, s"]) == ("3, 1 FAILED", "2", "1.0 to inf")
    assert "watch, s" not in cells
