"""A light user is served beside the heaviest form of every operation, and the admin can remove the heavy user.

Timeouts and leases last a minute here, so that a busy machine fails nothing. `scripts/bench heavy-user` checks the
latencies.
"""

import asyncio

import pytest

from tests.benchmarks.heavy_user.cases import CASES
from tests.benchmarks.heavy_user.cluster import start_danube
from tests.benchmarks.heavy_user.runner import OVERLOAD_ERRORS, REMOVAL, Plan, run_cases
from tests.support.compatibility.release import CHECKOUT
from tests.support.suite.seeds import sample

TIMEOUT_S = 60
ERRORS_AFTER_REMOVAL = {"Unauthenticated", "UNAUTHENTICATED", "PERMISSION_DENIED"}


def check_cases(directory, cases, plan):
    async def collect(nodes):
        return {result.name: result async for result in run_cases(nodes, cases, plan)}

    with start_danube(directory, CHECKOUT, has_authentication=plan.has_authentication) as nodes:
        results = asyncio.run(collect(nodes))

    assert {name: result.light.failures for name, result in results.items() if result.light.failures} == {}
    assert [name for name, result in results.items() if result.light.lost_lease_count] == []
    if plan.has_authentication:
        assert results.pop(REMOVAL).heavy_errors.keys() <= OVERLOAD_ERRORS | ERRORS_AFTER_REMOVAL
    assert len(results) == len(cases)
    for name, result in results.items():
        # A case whose requests are invalid would show nothing.
        assert result.heavy_errors.keys() <= OVERLOAD_ERRORS, name
        # At full size, all callers of a slow read can time out together.
        assert result.compute_rate(result.heavy) > 0 or plan.share == 1, name


@pytest.mark.timeout(900)
def test_light_user_is_served_beside_reduced_cases(tmp_path):
    check_cases(tmp_path, list(CASES.values()), Plan(0.1, TIMEOUT_S, share=0.02))


@pytest.mark.timeout(900)
def test_light_user_is_served_beside_full_range_transactions(tmp_path):
    """If all of them entered the log at once, the etcd port would give up on the light user's writes."""
    check_cases(tmp_path, [CASES["txn-range"]], Plan(1, TIMEOUT_S))


@pytest.mark.nightly
@pytest.mark.parametrize("has_authentication", [True, False])
def test_light_user_is_served_beside_full_cases(tmp_path, has_authentication):
    cases = [case for case in CASES.values() if has_authentication or not case.needs_authentication]
    check_cases(tmp_path, sample(cases, 10), Plan(3, TIMEOUT_S, has_authentication=has_authentication))
