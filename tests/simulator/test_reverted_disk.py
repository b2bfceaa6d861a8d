"""Simulations with a reverted disk pass, and fail if the history check is disabled."""

from collections import Counter

import pytest

from tests.simulator.checks.facts import Violation
from tests.simulator.reverted_disk import EFFECTS, RevertedDiskSimulation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SEEDS = range(10)
DIVERGING_SEED = 5
"""A seed that needs the history check. It runs first, and the other seeds run only if it no longer does."""


def simulate_seeds(seeds):
    coverage_counts = Counter()
    for seed in seeds:
        simulation = RevertedDiskSimulation(seed)
        simulation.run()
        coverage_counts += simulation.effects
    return coverage_counts


@pytest.mark.nightly
def test_disk_rollback_never_merges_diverged_raft_logs():
    """`test_simulation.py` runs a short series, because every third seed also reverts a disk."""
    effects = simulate_seeds(SEEDS)
    assert [name for name in EFFECTS if not effects[name]] == []


@pytest.mark.parametrize("seed", [9501, 9588])
def test_reverted_node_keeps_committed_writes_under_its_new_node_id(seed):
    """The reverted node takes a new ID, and then meets a leader of the other history."""
    RevertedDiskSimulation(seed).run()


def test_simulation_detects_divergence_if_log_conflict_check_is_disabled(monkeypatch):
    monkeypatch.setattr("danube_raft.node.consensus.history_check.find_conflict", lambda *_: 0)
    with pytest.raises(Violation, match=r"two serving nodes differ|has discarded committed writes"):
        simulate_seeds([DIVERGING_SEED, *SEEDS])


@pytest.mark.slow
def test_quorum_loss_during_a_replacement_ends_the_scenario():
    """Two of five nodes exit while the reverted node's new ID replaces its old one, so the old voters lack a quorum."""
    simulation = RevertedDiskSimulation(680202)
    simulation.run()
    assert simulation.effects["history_conflicts"] == 2
