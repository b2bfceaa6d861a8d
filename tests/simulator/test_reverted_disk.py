"""Simulations with a reverted disk pass, and fail if the history check is disabled."""

from collections import Counter

import pytest

from tests.simulator.checks.facts import Violation
from tests.simulator.reverted_disk import EFFECTS, HISTORY_CONFLICT_REASON, RevertedDiskSimulation
from tests.simulator.schedule import SECOND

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
    # A conflict after a purge is rare, and any change of timing moves it to other seeds.
    for seed in range(SEEDS.stop, 200):
        if not all(effects[name] for name in EFFECTS):
            effects += simulate_seeds([seed])
    assert [name for name in EFFECTS if not effects[name]] == []


@pytest.mark.parametrize("seed", [9501, 9588])
def test_reverted_node_keeps_committed_writes_under_its_new_node_id(seed):
    """The reverted node takes a new ID, and then meets a leader of the other history."""
    RevertedDiskSimulation(seed).run()


def test_simulation_detects_divergence_if_log_conflict_check_is_disabled(monkeypatch):
    monkeypatch.setattr("danube_raft.node.consensus.history.history_check.find_conflict", lambda *_: 0)
    with pytest.raises(Violation, match=r"two serving nodes differ|has discarded committed writes"):
        simulate_seeds([DIVERGING_SEED, *SEEDS])


@pytest.mark.slow
def test_quorum_loss_during_a_replacement_ends_the_scenario():
    """Two of five nodes exit while the reverted node's new ID replaces its old one, so the old voters lack a quorum."""
    simulation = RevertedDiskSimulation(680202)
    fleet = simulation._fleet
    nodes = list(fleet.started_nodes)
    assert len(nodes) == 5
    simulation._start_nodes(nodes)
    simulation._wait_for("the cluster to start", simulation._is_converged)
    reverted_node, *conflicting_nodes = [node for node in nodes if node.role.role != "leader"][:3]
    reverted_node.stop_permanently("Raft state lost")
    new_node = fleet.assign_new_id(reverted_node)
    new_node.boot()
    while not any(node.configuration.outgoing for node in nodes):
        assert simulation.schedule.now < 60 * SECOND
        simulation.schedule.run_until(simulation.schedule.now + 50)
    for node in conflicting_nodes:
        node.stop_permanently(HISTORY_CONFLICT_REASON)
    simulation._run_for(3 * SECOND)
    assert new_node.is_ready
    assert new_node.role.is_member
    assert not any(node.role.role == "leader" for node in fleet.active_nodes)
    simulation._replace_stopped_nodes()
    assert len(fleet.active_nodes) == 3
