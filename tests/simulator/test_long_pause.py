"""A write is applied once, although an attempt waits for longer than its session lives."""

import pytest

from danube_raft.kv import limits
from danube_raft.wire import features
from tests.simulator.checks.facts import Violation
from tests.simulator.long_pause import PLACES, LongPauseSimulation
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", series(1, long=20))
@pytest.mark.parametrize("place", PLACES)
def test_write_is_applied_once_after_a_long_pause(seed, place, monkeypatch):
    """Some of the sessions are only expired, and the others are forgotten."""
    monkeypatch.setattr(limits, "MAX_EXPIRED_SESSIONS", 2)
    LongPauseSimulation(seed, place).run()


def test_simulation_detects_duplicate_without_expired_sessions(monkeypatch):
    monkeypatch.setattr(features, "EXPIRED_SESSIONS", limits.FEATURE_LEVEL + 1)
    with pytest.raises(Violation, match="applied twice"):
        LongPauseSimulation(0, "client socket").run()
