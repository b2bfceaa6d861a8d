"""Copies of disks never displace the members, and members that really move rejoin."""

import pytest

from tests.simulator.copied_disks import CopiedDisksSimulation, CopyPlan
from tests.support.suite.seeds import series

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def simulate(plan):
    simulation = CopiedDisksSimulation(0, plan=plan)
    simulation.run()
    return simulation.effects


@pytest.mark.parametrize(
    ("extent", "has_own_addresses"), [("one", True), pytest.param("all", False, marks=pytest.mark.nightly)]
)
def test_copies_that_reach_the_members_are_ignored_and_exit(extent, has_own_addresses):
    assert simulate(CopyPlan(extent, has_own_addresses, has_partition=False, hides_originals=True))["copies_exited"]


def test_copies_with_their_own_leader_exit_when_the_partition_heals():
    effects = simulate(CopyPlan("majority", has_own_addresses=True, has_partition=True, hides_originals=True))
    assert effects["writes_acknowledged_by_copies"]
    assert effects["copies_exited"] > 1


@pytest.mark.nightly
@pytest.mark.parametrize("seed", series(1, long=100))
def test_members_survive_random_copies(seed):
    CopiedDisksSimulation(seed).run()
