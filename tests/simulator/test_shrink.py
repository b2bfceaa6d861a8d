"""A failure report is a usable starting point: few faults, readable events, and one command to reproduce it."""

import pytest

from tests.simulator.faults import Fault, InjectedFault
from tests.simulator.run import Failure, Report, run_seed
from tests.simulator.schedule import SECOND
from tests.simulator.settings import Options
from tests.simulator.shrink import format_failure, shrink
from tests.simulator.simulation import Simulation

pytestmark = pytest.mark.timeout(600)  # CPU-bound, and therefore slow on a busy machine

PASSING_REPORT = Report(1, 3, 1.0, 1, 1, 1, 1, {}, "")


def make_failure(fault_numbers, signature="Violation in x.take"):
    injected_faults = tuple(
        InjectedFault(Fault(number, number * SECOND, "crash"), "node 1") for number in fault_numbers
    )
    return Failure(Options(1, faults=fault_numbers), AssertionError("planted"), signature, injected_faults, "")


def runner_failing_with(*required_fault_numbers):
    """Return a fake runner that fails whenever all required faults are selected, and the list of its calls."""
    attempted_fault_lists = []

    def run(options):
        attempted_fault_lists.append(options.faults)
        return make_failure(options.faults) if set(required_fault_numbers) <= set(options.faults) else PASSING_REPORT

    return run, attempted_fault_lists


@pytest.mark.parametrize("required", [(), (0,), (13,), (3, 4), (0, 7, 13), tuple(range(14))])
def test_shrinking_keeps_only_the_required_faults(required):
    run, runs = runner_failing_with(*required)
    shrunk_failure = shrink(make_failure(tuple(range(14))), run)
    assert tuple(injected.fault.number for injected in shrunk_failure.faults) == required
    assert len(runs) < 100


class FailsAfterCrash(Simulation):
    """A simulation that fails if a node has crashed."""

    def _check_liveness(self):
        """Wait only for a leader, because the other checks take most of the time."""
        self._wait_for("a leader", 60_000, lambda: all(node.is_up for node in self.members) and self._has_leader())
        self._wait_for("the replicas", 60_000, self._are_replicas_caught_up)

    def _check_history(self):
        if self.nemesis.counts["crash"]:
            raise AssertionError("planted")


@pytest.mark.slow
def test_shrunk_simulation_reproduces_the_failure(monkeypatch):
    monkeypatch.setattr("tests.simulator.run.Simulation", FailsAfterCrash)
    monkeypatch.setattr("tests.simulator.shrink.SHRINK_TIME_LIMIT_S", 1_000)
    monkeypatch.setattr("tests.simulator.faults.fault_kinds_for", lambda nodes: 3 * ("crash", "degrade_network"))
    failure = run_seed(Options(11, 1, 5.0))
    assert isinstance(failure, Failure)
    assert len(failure.faults) > 2
    shrunk = shrink(failure)
    (injected,) = shrunk.faults
    assert injected.fault.kind == "crash"
    assert isinstance(run_seed(shrunk.options), Failure)
    monkeypatch.setattr("tests.simulator.shrink.shrink", lambda _: shrunk)
    text = format_failure(failure)
    assert "seed 11 FAILED: AssertionError in test_shrink._check_history" in text
    assert f"shrunk from {len(failure.faults)} to 1 faults" in text
    assert f"crash: node {injected.description.split()[1]}" in text
    arguments = f"--seed 11 --nodes 1 --seconds 5 --faults {injected.fault.number} --trace"
    assert f"replay with: scripts/simulate {arguments}" in text
