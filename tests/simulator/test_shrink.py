"""A failure report is a usable starting point: few faults, readable events, and one command to reproduce it."""

import pytest

from tests.simulator.faults import Fault, Told
from tests.simulator.run import Failure, Report, attempt
from tests.simulator.schedule import SECOND
from tests.simulator.settings import Options
from tests.simulator.shrink import shrink, tell
from tests.simulator.world import World

PASS = Report(1, 3, 1.0, 1, 1, 1, 1, {}, "")


def failing(numbers, signature="Violation in x.take"):
    told = tuple(Told(Fault(number, number * SECOND, "crash"), "node 1") for number in numbers)
    return Failure(Options(1, faults=numbers), AssertionError("planted"), signature, told, "")


def needs(*wanted):
    """A world that fails whenever it has all these faults."""
    runs = []

    def run(options):
        runs.append(options.faults)
        return failing(options.faults) if set(wanted) <= set(options.faults) else PASS

    return run, runs


@pytest.mark.parametrize("wanted", [(), (0,), (13,), (3, 4), (0, 7, 13), tuple(range(14))])
def test_only_the_faults_that_it_takes_are_left(wanted):
    run, runs = needs(*wanted)
    found = shrink(failing(tuple(range(14))), run)
    assert tuple(told.fault.number for told in found.faults) == wanted
    assert len(runs) < 100


class Broken(World):
    """A world that fails once a node has crashed."""

    def _check_history(self):
        if self.nemesis.done["crash"]:
            raise AssertionError("planted")


def test_a_real_world_is_shrunk_and_its_command_fails_in_the_same_way(monkeypatch):
    monkeypatch.setattr("tests.simulator.run.World", Broken)
    monkeypatch.setattr("tests.simulator.shrink.BUDGET_S", 1_000)
    monkeypatch.setattr("tests.simulator.faults.kinds_for", lambda nodes: 3 * ("crash", "disturb"))
    failure = attempt(Options(1, 1, 5.0))
    assert isinstance(failure, Failure)
    assert len(failure.faults) > 2
    shrunk = shrink(failure)
    (told,) = shrunk.faults
    assert told.fault.kind == "crash"
    assert isinstance(attempt(shrunk.options), Failure)
    text = tell(failure)
    assert "seed 1 FAILED: AssertionError in test_shrink._check_history" in text
    assert f"shrunk from {len(failure.faults)} to 1 faults" in text
    assert f"crash: node {told.what.split()[1]}" in text
    assert f"repeat with: scripts/simulate --seed 1 --nodes 1 --seconds 5 --faults {told.fault.number} --trace" in text
