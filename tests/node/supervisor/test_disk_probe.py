"""The log-writer's timeout is extended only for a hung disk, on a node that keeps up with its leader."""

import os
import threading

import pytest

from danube_raft.node.handler import LOG
from danube_raft.node.supervisor.disk_probe import DiskProbe
from danube_raft.node.supervisor.view import ProcessView

FOLLOWING = {"role": "follower", "leader_id": 2}


@pytest.mark.parametrize(
    ("is_disk_hung", "status", "is_restarted"),
    [
        (True, FOLLOWING, False),
        (False, FOLLOWING, True),
        (True, FOLLOWING | {"blocked_by_disk": True}, True),
        (True, FOLLOWING | {"leader_id": 0}, True),
        (True, {"role": "leader", "leader_id": 1}, True),
    ],
)
def test_silent_log_writer_is_restarted_unless_node_serves(tmp_path, monkeypatch, is_disk_hung, status, is_restarted):
    is_released = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: is_disk_hung and is_released.wait(60))
    probe, view, was_stuck = DiskProbe(tmp_path), ProcessView(LOG, 1, 15_000, 0), False
    view.ready = True
    view.record_progress(0)
    for now in range(0, 60_000, 1_000):
        probe.extend_timeout(view, status, now)
        if probe.thread and not is_disk_hung:
            probe.thread.join()
        was_stuck |= view.is_stuck(now)
    is_released.set()
    if probe.thread:
        probe.thread.join()
    assert was_stuck == is_restarted
    assert not list(tmp_path.iterdir())
