"""A simulation that never terminates is reported promptly, like any other failure, and an aborted run leaves no process
behind.

Without these limits, a run that finds an infinite loop would hang without reporting its seed.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.simulator.run import Failure, attempt
from tests.simulator.settings import Options
from tests.simulator.shrink import tell
from tests.simulator.world import World

ROOT = Path(__file__).parent.parent.parent


def circle(schedule, delay):
    schedule.after(delay, circle, schedule, delay)


class Circling(World):
    """A world whose events go round in circles after its last fault."""

    def _heal(self):
        super()._heal()
        circle(self.schedule, 0)


class Looping(World):
    """A world in which one call does not come back."""

    def _heal(self):
        while True:
            pass


@pytest.mark.parametrize(
    ("world", "signature", "limit_s"),
    # The circle is told by its events, however long a busy machine takes for them.
    [(Circling, "Endless: events", 30.0), (Looping, "Hung: one event", 0.5)],
)
def test_a_world_that_does_not_end_is_a_failure_that_can_be_told(world, signature, limit_s, monkeypatch):
    monkeypatch.setattr("tests.simulator.run.World", world)
    monkeypatch.setattr("tests.simulator.run.WORLD_S", limit_s)
    monkeypatch.setattr("tests.simulator.shrink.BUDGET_S", 5.0)
    failure = attempt(Options(1, 3, 0.5))
    assert isinstance(failure, Failure)
    assert failure.signature.startswith(signature)
    assert "repeat with: scripts/simulate --seed 1" in tell(failure)


# ---------------------------------------------------------------- workers


def children(pid):
    return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def eventually(is_met):
    end = time.monotonic() + 30.0
    while not is_met():
        assert time.monotonic() < end
        os.sched_yield()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_workers_end_with_the_command(number):
    """Else they would keep the cores busy with worlds that nobody hears of, as long as such a world takes."""
    arguments = [sys.executable, "-m", "tests.simulator", "--seeds", "2", "--seconds", "20000"]
    with subprocess.Popen(arguments, cwd=ROOT, stdout=subprocess.DEVNULL) as leader:
        eventually(lambda: len(children(leader.pid)) == 2)
        workers = children(leader.pid)
        leader.send_signal(number)
        leader.wait(30.0)
    eventually(lambda: not any(runs(worker) for worker in workers))


def runs(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False
