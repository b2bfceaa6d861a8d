"""`scripts/bench bursts` draws, calibrates and judges its cases correctly."""

import math

import pytest

from tests.benchmarks.sick_node import bursts
from tests.benchmarks.sick_node.etcd_load import Load, Summary

CASES = [bursts.draw_burst(seed) for seed in range(200)]


def model_store(calls_per_s, outage_s=0, max_count=math.inf):
    """A store that serves calls at a constant rate after an outage, and rejects those beyond a limit."""
    outages_s = iter([outage_s])

    def run(load):
        count = min(load.worker_count, max_count)
        duration_s = next(outages_s, 0) + 0.02 + count / calls_per_s
        errors = {"too many requests": load.worker_count - count} if count < load.worker_count else {}
        return Summary(0, duration_s, load.worker_count, count, 0, duration_s, errors)

    return run


def test_drawn_cases_are_repeatable_and_varied():
    assert all(bursts.draw_burst(case.seed) == case and 50 <= case.capacity_percent <= 95 for case in CASES)
    combinations = {(case.condition, case.is_loop, bool(case.millicores), case.client_count == 1) for case in CASES}
    assert len(combinations) == len(bursts.CONDITIONS) * 8
    assert all(bool(case.fsync_ms) == (case.condition == bursts.SLOW_DISKS) for case in CASES)


@pytest.mark.parametrize("calls_per_s", [50, 1_000, 30_000])
def test_capacity_is_what_completes_within_the_deadline(calls_per_s):
    for case in CASES:
        outage_s = 1.5 if case.condition == bursts.ELECTION else 0
        expected = min((case.timeout_s - outage_s) * calls_per_s, bursts.MAX_LOAD_BYTES / case.value_bytes)
        assert 0.93 * expected <= bursts.find_capacity(model_store(calls_per_s, outage_s), case) <= expected, case


def test_capacity_excludes_calls_that_the_release_rejects():
    assert {bursts.find_capacity(model_store(30_000, max_count=1_000), case) for case in CASES} == {1_000}


@pytest.mark.parametrize(
    ("count", "expected_count", "is_served"), [(900, 900, True), (2_000, 700, True), (50_000, 4_500, False)]
)
def test_load_is_reduced_only_while_the_release_fails(count, expected_count, is_served):
    load, summary = bursts.reduce_until_served(model_store(30_000, max_count=1_000), Load(worker_count=count))
    assert load.worker_count == summary.call_count == expected_count
    assert (not summary.errors) == is_served


def test_verdict_blames_the_checkout_only_if_the_release_served_all():
    served, late, rejected = ({"failed": failed, "rejected": count} for failed, count in ((0, 0), (1, 0), (1, 1)))
    assert bursts.judge(served, served) == bursts.judge(late, served) == bursts.OK
    assert bursts.judge(served, late) == bursts.FAILED
    assert bursts.judge(served, rejected) == bursts.REJECTED
    assert bursts.judge(late, rejected) == bursts.TOO_LARGE
