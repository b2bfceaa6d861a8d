"""A mixed-version simulation detects a feature level that rises too early."""

from dataclasses import replace

import pytest

from danube_raft.errors import NewerFormat
from danube_raft.kv.digests import Digests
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
