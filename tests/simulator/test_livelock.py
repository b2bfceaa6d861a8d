"""A simulation that never terminates is reported promptly, like any other failure, and an aborted run leaves no process
behind.

Without these limits, a run that finds an infinite loop would hang without reporting its seed.
"""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulator.livelock import cpu_time_limit
from tests.simulator.run import Failure, run_seed
from tests.simulator.settings import Options
from tests.simulator.shrink import format_failure
from tests.simulator.simulation import Simulation
from tests.support.nodes.real_node import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ROOT = Path(__file__).parent.parent.parent


def reschedule_forever(scheduler, delay):
    scheduler.after(delay, reschedule_forever, scheduler, delay)


class LivelockedSimulation(Simulation):
    """A simulation whose events repeat forever at one instant, after the fault phase."""

    def _heal(self):
        super()._heal()
        reschedule_forever(self.schedule, 0)


class HungSimulation(Simulation):
    """A simulation in which one call never returns."""

    def _heal(self):
        while True:
            pass


@pytest.mark.parametrize(
    ("simulation_class", "signature", "limit_s"),
    # A livelock is detected by its event count, so its CPU time limit must not expire first.
    [(LivelockedSimulation, "Livelock: events", 30.0), (HungSimulation, "EventTimeout: one event", 0.2)],
)
def test_livelock_or_hang_is_reported_as_a_failure(simulation_class, signature, limit_s, monkeypatch):
    monkeypatch.setattr("tests.simulator.run.Simulation", simulation_class)
    monkeypatch.setattr("tests.simulator.run.CPU_LIMIT_S", limit_s)
    monkeypatch.setattr("tests.simulator.schedule.MAX_EVENTS_PER_SECOND", 30_000)
    monkeypatch.setattr("tests.simulator.shrink.SHRINK_TIME_LIMIT_S", 5.0)
    failure = run_seed(Options(1, 3, 0.5))
    assert isinstance(failure, Failure)
    assert failure.signature.startswith(signature)
    assert "replay with: scripts/simulate --seed 1" in format_failure(failure)


def test_slow_run_is_not_hung_while_virtual_time_advances():
    clock_reads = []

    def read_virtual_time():
        clock_reads.append(None)
        return len(clock_reads)

    with cpu_time_limit(0.01, read_virtual_time):
        while len(clock_reads) < 10:
            sum(range(1_000))
    assert len(clock_reads) >= 10


# ---------------------------------------------------------------- workers


def child_pids(pid):
    return [int(pid_text) for pid_text in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@pytest.mark.parametrize("signal_number", [signal.SIGTERM, signal.SIGKILL])
def test_simulator_workers_exit_when_their_parent_is_killed(signal_number):
    """Orphaned workers would keep using CPU until their simulations finish."""
    arguments = [sys.executable, "-m", "tests.simulator", "--seeds", "2", "--seconds", "20000"]
    with subprocess.Popen(arguments, cwd=ROOT, stdout=subprocess.DEVNULL) as parent:
        until(lambda: len(child_pids(parent.pid)) == 2, "the workers to start", 300.0)
        workers = child_pids(parent.pid)
        parent.send_signal(signal_number)
        parent.wait(300.0)
    until(lambda: not any(is_running(worker) for worker in workers), "the workers to exit", 300.0)


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
