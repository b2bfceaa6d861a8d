"""Each kind of lasting slowness, on three and on five nodes. The long series draws the magnitudes."""

import pytest

from danube_raft.storage.mark_keeper import MarkKeeper
from tests.simulator.checks.facts import Violation
from tests.simulator.slowness import FAULTS, SlownessSimulation
from tests.support.suite.seeds import series

THREE_NODES, FIVE_NODES = 0, 8
"""Seeds."""
DISK_FAULTS = ("cold_start", "slow_disks", "slow_disks_and_crash", "one_slow_disk")

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [THREE_NODES, FIVE_NODES])
@pytest.mark.parametrize("fault", DISK_FAULTS)
def test_writes_progress_while_an_fsync_takes_400_ms(fault, seed):
    SlownessSimulation(seed, fault=fault, magnitude_ms=400).run()


@pytest.mark.parametrize("seed", series(1, long=20))
@pytest.mark.parametrize("fault", [fault for fault in FAULTS if fault not in DISK_FAULTS])
def test_writes_progress_during_slowness_of_drawn_magnitude(fault, seed):
    SlownessSimulation(seed, fault=fault).run()


def test_check_detects_a_mark_on_the_path_of_writes(monkeypatch):
    monkeypatch.setattr(MarkKeeper, "before_write", lambda keeper, _writes: keeper._mark_file.finish_write())
    with pytest.raises(Violation, match="too little progress during slow_disks"):
        SlownessSimulation(THREE_NODES, fault="slow_disks", magnitude_ms=400).run()
