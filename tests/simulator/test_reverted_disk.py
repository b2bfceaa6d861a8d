"""Simulations with a reverted disk pass, and fail if the history check is disabled."""

from collections import Counter

import pytest

from tests.simulator.checks.facts import Violation
from tests.simulator.reverted_disk import EFFECTS, RevertedDiskSimulation

pytestmark = pytest.mark.timeout(600)  # CPU-bound, and therefore slow on a busy machine

SEEDS = range(10)


def simulate_all():
    effects = Counter()
    for seed in SEEDS:
        simulation = RevertedDiskSimulation(seed)
        simulation.run()
        effects += simulation.effects
    return effects


def test_reverted_disk_never_mixes_two_histories():
    effects = simulate_all()
    assert [name for name in EFFECTS if not effects[name]] == []


@pytest.mark.parametrize("seed", [9501, 9588])
def test_reverted_node_keeps_committed_writes_under_its_new_node_id(seed):
    """The reverted node takes a new ID, and then meets a leader of the other history."""
    RevertedDiskSimulation(seed).run()


def test_simulation_fails_if_logs_are_compared_by_terms_only(monkeypatch):
    monkeypatch.setattr("danube_raft.node.consensus.history_check.find_conflict", lambda *_: 0)
    with pytest.raises(Violation, match=r"two serving nodes differ|has discarded committed writes"):
        simulate_all()
