"""Loading a large state: the node reports its progress, and no garbage collection runs in the meantime."""

import gc
from collections import Counter

from danube_raft.config import MIB
from danube_raft.node.kv_server.background.snapshot_files import SnapshotFiles
from danube_raft.storage.snapshot_store import SnapshotDir
from danube_raft.wire import local
from tests.support.stepped.stepped_kv import (
    CLUSTER_ID,
    SteppedKv,
    kv_with_snapshots,
    machine_after,
    plant_snapshot,
    put,
)


def test_snapshot_load_reports_progress(tmp_path):
    """Each report also signals to the watchdog that the process is not stuck."""
    machine = machine_after(*(put(index, f"/k{index}", bytes(MIB)) for index in range(1, 4)))
    plant_snapshot(tmp_path, machine)
    reports = []
    files = SnapshotFiles(SnapshotDir(tmp_path, CLUSTER_ID), Counter(), reports.append)
    files.open()
    assert files.load(3, 1) is not None
    percents = [int(report.removeprefix("reading the snapshot: ").removesuffix(" %")) for report in reports]
    assert (percents[0], percents[-1], len(percents) >= 5, sorted(percents)) == (0, 100, True, percents)


def test_garbage_collector_is_paused_during_snapshot_load(tmp_path, monkeypatch):
    """`on_state_loaded` freezes the state. An earlier garbage collection would take seconds with millions of keys."""
    kv_with_snapshots(tmp_path, 10)
    node = SteppedKv(tmp_path, boot_epoch=2)
    gc_states = []
    monkeypatch.setattr(node.kv.snapshots.files, "on_state_loaded", lambda: gc_states.append(gc.isenabled()))
    node.receive_from_consensus(local.LoadSnapshot(10, 1))
    assert gc_states == [False]
    assert gc.isenabled()
