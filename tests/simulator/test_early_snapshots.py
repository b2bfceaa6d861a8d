"""All invariants hold while nodes take early snapshots, which the simulator's short logs do not cause otherwise."""

import pytest

from danube_raft.node.kv_server.background import snapshot_replay_limit
from danube_raft.node.kv_server.background.snapshot_scheduler import SnapshotService
from tests.simulator.run import simulate
from tests.simulator.settings import Options
from tests.support.suite.seeds import series

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", series(2, long=40))
def test_invariants_hold_with_early_snapshots(seed, monkeypatch):
    early_flags = []
    start_snapshot = SnapshotService._start_snapshot

    def record_and_start(scheduler, now, *, is_early):
        early_flags.append(is_early)
        start_snapshot(scheduler, now, is_early=is_early)

    monkeypatch.setattr(SnapshotService, "_start_snapshot", record_and_start)
    monkeypatch.setattr(snapshot_replay_limit, "MIN_WORK", 1)
    monkeypatch.setattr(snapshot_replay_limit, "MIN_PAUSE_MS", 20)
    monkeypatch.setattr(snapshot_replay_limit, "PAUSE_FACTOR", 0)
    simulate(Options(seed))
    assert any(early_flags)
