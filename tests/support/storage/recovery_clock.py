"""A fixed wall clock for recoveries that run in the test's process."""

import time

import pytest

from danube_raft.kv.recovery_jump import FLOOR_ORIGIN_MS, RecoveryJump

DAY_MS = 86_400_000
WALL_MS = FLOOR_ORIGIN_MS + 3_000 * DAY_MS
JUMP = RecoveryJump.at(WALL_MS)


@pytest.fixture
def recovery_clock(monkeypatch):
    """Stops the clock at `WALL_MS`. Returns a function that sets it."""

    def set_wall_ms(wall_ms):
        monkeypatch.setattr(time, "time_ns", lambda: wall_ms * 1_000_000)

    set_wall_ms(WALL_MS)
    return set_wall_ms
