"""A mixed-version simulation detects a feature level that rises too early."""

from dataclasses import replace

import pytest

from danube_raft.errors import NewerFormat
from danube_raft.kv.digests import Digests
from danube_raft.kv.limits import FEATURE_LEVEL
from tests.simulator.settings import Options, choose_settings
from tests.simulator.simulation import Simulation

pytestmark = pytest.mark.timeout(600)  # CPU-bound, and therefore slow on a busy machine


def upgrade_settings(options):
    """Return the seed's settings, with a rolling upgrade and a digest every 200 ms."""
    settings = choose_settings(options)
    return settings._replace(rolling_upgrade=True, config=replace(settings.config, digest_ms=200))


def test_old_version_node_exits_if_feature_level_rises_before_its_upgrade(monkeypatch):
    """If old nodes tolerated a premature rise, the simulations could not detect that bug."""
    monkeypatch.setattr(Digests, "supported_level", lambda *_: FEATURE_LEVEL)
    monkeypatch.setattr("tests.simulator.simulation.choose_settings", upgrade_settings)
    with pytest.raises(NewerFormat):
        Simulation(Options(1, 3, 6.0, faults=())).run()


@pytest.mark.nightly
def test_feature_level_rises_although_slow_digests_time_out():
    """With this seed, seven nodes each exceed `snapshot_max_ms` in about half of their digests."""
    options = Options(9222)
    assert choose_settings(options).config.snapshot_max_ms == 1_000
    simulation = Simulation(options)
    simulation.run()
    assert {node.machine.feature_level for node in simulation.members} == {FEATURE_LEVEL}


@pytest.mark.nightly
def test_feature_level_rises_although_digests_outlast_their_interval():
    """With this seed and a fixed interval, one of seven nodes skips each digest."""
    simulation = Simulation(Options(72))
    simulation.run()
    assert {node.machine.feature_level for node in simulation.members} == {FEATURE_LEVEL}
