"""The marker of `auth enable` does not make responses wait for the disk."""

import threading
from contextlib import closing

from danube_raft.node.kv_server.auth_guard import AuthGuard
from danube_raft.storage.auth_marker import AuthMarker
from tests.support.stepped.stepped_node import SteppedNode


def test_node_responds_while_the_marker_is_being_written(tmp_path):
    is_released = threading.Event()

    class StalledMarker(AuthMarker):
        def write(self, is_enabled):
            is_released.wait(10)
            super().write(is_enabled)

    AuthMarker(tmp_path).write(True)
    kv, marker = SteppedNode().kv, StalledMarker(tmp_path)
    with closing(AuthGuard(kv.replica, marker)) as guard:
        assert guard.can_respond()
        assert marker.read()
        is_released.set()
    assert not marker.read()
