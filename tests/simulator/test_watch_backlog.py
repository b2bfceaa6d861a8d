"""The liveness check waits for a watch that a short send queue slows down, and for no other late watch."""

from types import SimpleNamespace

import pytest

from tests.simulator.checks.facts import Violation
from tests.simulator.schedule import SECOND
from tests.simulator.settings import Options
from tests.simulator.simulation import Simulation

TIMEOUT_MS = 1_000
LAST_REVISION = 30


def wait_for_watch(monkeypatch, revision_at, *, overflows, goal_revision=LAST_REVISION):
    """Wait for a watch that is at `revision_at(seconds)`, in an idle simulation. Returns the seconds that it took."""
    simulation = Simulation(Options(1, 1))
    (node,) = simulation.members
    node.is_up = True
    monkeypatch.setattr(type(node), "machine", SimpleNamespace(revision=LAST_REVISION))

    def read_revisions():
        simulation.connections.counts["watcher_queues_full"] += overflows
        return [revision_at(simulation.schedule.now / SECOND)]

    simulation._wait_for_watches("a watch", TIMEOUT_MS, lambda: read_revisions()[0] >= goal_revision, read_revisions)
    return simulation.schedule.now / SECOND


def test_wait_is_extended_while_an_overflowing_watch_advances(monkeypatch):
    assert wait_for_watch(monkeypatch, lambda seconds: int(10 * seconds), overflows=True) == pytest.approx(3, abs=0.1)


def test_slow_watch_without_overflows_times_out(monkeypatch):
    with pytest.raises(Violation, match="no progress"):
        wait_for_watch(monkeypatch, lambda seconds: int(10 * seconds), overflows=False)


def test_overflowing_watch_that_stops_advancing_times_out(monkeypatch):
    with pytest.raises(Violation, match="no progress"):
        wait_for_watch(monkeypatch, lambda seconds: min(int(10 * seconds), 15), overflows=True)


def test_revisions_written_during_the_wait_do_not_extend_it(monkeypatch):
    with pytest.raises(Violation, match="no progress"):
        wait_for_watch(monkeypatch, lambda seconds: int(10 * seconds), overflows=True, goal_revision=3 * LAST_REVISION)
