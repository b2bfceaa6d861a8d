"""A mixed-version simulation detects a feature level that rises too early."""

from dataclasses import replace

import pytest

from danube_raft.errors import NewerFormat
from danube_raft.kv.digests import Digests
from danube_raft.kv.limits import FEATURE_LEVEL
from tests.simulator.settings import Options, choose
from tests.simulator.world import World


def updated(options):
    """The settings of this world, with an update and a digest every 200 ms, whichever version leads."""
    chosen = choose(options)
    return chosen._replace(update=True, old_level=1, config=replace(chosen.config, digest_ms=200))


def test_a_node_of_the_older_version_ends_where_the_level_rises(monkeypatch):
    """Otherwise the worlds would say nothing about when it may."""
    monkeypatch.setattr(Digests, "supported_level", lambda *_: 2)
    monkeypatch.setattr("tests.simulator.world.choose", updated)
    with pytest.raises(NewerFormat):
        World(Options(1, 3, 6.0, faults=())).run()


@pytest.mark.timeout(600)
def test_level_rises_although_slow_digests_time_out():
    """With this seed, seven nodes each exceed `snapshot_max_ms` in about half of their digests."""
    options = Options(9222)
    assert choose(options).config.snapshot_max_ms == 1_000
    world = World(options)
    world.run()
    assert {node.machine.feature_level for node in world.members} == {FEATURE_LEVEL}
