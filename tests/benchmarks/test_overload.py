"""The cases of `scripts/bench sick-node` on narrow links are drawn, judged and plotted correctly."""

import math
import xml.etree.ElementTree as ET

import pytest

from tests.benchmarks.performance_page import draw_charts
from tests.benchmarks.results import Results, Run
from tests.benchmarks.sick_node import command
from tests.benchmarks.sick_node.client_log import parse_log
from tests.benchmarks.sick_node.overload import compare_traffic, find_recovery_s
from tests.benchmarks.sick_node.overload_cases import DISTURBANCES, parse_overload_cases

RECOVERED = {"recovery_s": 6, "max_recovery_s": 6, "sent_mb": 12, "expected_mb": 10}


def test_drawn_cases_are_repeatable_and_below_capacity():
    cases = parse_overload_cases("disturbed:1-50")
    assert all(parse_overload_cases(case.name) == [case] and 0.19 < case.utilization <= 0.7 for case in cases)
    assert {case.disturbance for case in cases} == set(DISTURBANCES)
    assert {bool(case.lag_bytes) for case in cases} == {False, True}


def test_drain_time_matches_stepped_queue():
    step_s = 0.01
    for case in parse_overload_cases("disturbed:1-50"):
        arriving_bytes_per_s = 2 * case.puts_per_s * case.value_bytes
        queued_bytes, elapsed_s = case.lag_bytes + arriving_bytes_per_s * case.disturbance_s, 0
        while queued_bytes > 0:
            queued_bytes += (arriving_bytes_per_s - case.link_bytes_per_s) * step_s
            elapsed_s += step_s
        assert case.compute_drain_s() == pytest.approx(elapsed_s, abs=step_s)


@pytest.mark.parametrize(
    ("outcomes", "recovery_s"),
    [("L.....", 0), ("LLLL...", 2), ("L...F...", 3), ("L.....L..", math.inf), ("", math.inf)],
)
def test_recovery_ends_with_last_late_or_failed_put(outcomes, recovery_s):
    lines = [
        f"put {second} {second + (2 if mark == 'L' else 0.1)} {'rejected' if mark == 'F' else 'ok'} {second} 1"
        for second, mark in enumerate(outcomes)
    ]
    assert find_recovery_s(parse_log("\n".join(lines)).operations, 1, 0.5) == recovery_s


@pytest.mark.parametrize(
    ("sent_mb", "has_same_leader", "result"),
    [((20, 15, 3), True, (15, 10)), ((20, 10, 9), True, (9, 1)), ((5, 10, 17), False, (32, 31))],
)
def test_traffic_is_judged_on_worst_busy_uplink(sent_mb, has_same_leader, result):
    figures = compare_traffic([each * 1e6 for each in sent_mb], [20e6, 10e6, 1e6], has_same_leader)
    assert (figures["sent_mb"], figures["expected_mb"]) == result


@pytest.mark.parametrize(
    ("case", "figures", "exit_code"),
    [
        ("stall-20mbit", RECOVERED, 0),
        ("disturbed:1", RECOVERED | {"recovery_s": 6.1, "catch_up_s": 0}, 1),
        ("stall-20mbit", RECOVERED | {"sent_mb": 12.1}, 1),
        ("snapshot", RECOVERED | {"catch_up_s": 43}, 0),
        ("snapshot", RECOVERED | {"catch_up_s": 44}, 1),
        ("snapshot", RECOVERED, 1),
        ("offered:50", {"successes_per_s": 4.8}, 0),
        ("offered:1000", {"successes_per_s": 9.6}, 0),
        ("24-writers", {"successes_per_s": 9.5}, 1),
        ("leader-10mbit", {"replacement_s": 3, "recovery_s": 10}, 0),
        ("leader-10mbit", {"replacement_s": 3}, 1),
    ],
)
def test_missed_target_fails_command(case, figures, exit_code, tmp_path):
    path = tmp_path / "record.json"
    Results(path).add(Run(case, "danube-raft", figures | {"puts": 9, "failed_puts": 0}, 3, "go"), "")
    assert command.main(["--show", str(path)]) == exit_code


@pytest.mark.parametrize("arguments", ["offered:0", "disturbed:9-1", "snapshot --nodes 5", "snapshot --clients rust"])
def test_invalid_overload_arguments_are_usage_errors(arguments):
    with pytest.raises(SystemExit, match="2"):
        command.main(arguments.split())


def test_chart_shows_load_without_successes():
    results = Results()
    results.runs = [Run(f"offered:{n}", "etcd", {"successes_per_s": rate}, 3, "go") for n, rate in ((50, 6), (500, 0))]
    first, last = ET.fromstring(draw_charts(results)["overload.svg"]).findall("{*}circle")
    assert all(float(first.get(axis)) < float(last.get(axis)) for axis in ("cx", "cy"))
