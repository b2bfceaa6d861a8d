"""A node sends heartbeats only while it is up to date, and confirms that once for all clients."""

import pytest

from danube_raft.node.handler import CLIENTS, ClientDisconnected
from danube_raft.wire import local
from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, HEARTBEAT_STREAM_MS
from tests.support.stepped.stepped_kv import ENVELOPE, SteppedKv, put


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.send_and_run("watch_heartbeat", 1)
    return node


def confirm_round(node, index=0):
    (request,) = node.pop_sent(local.ReadIndex)
    node.receive_from_consensus(local.ReadReady(request.id, index))


def elapsed_times(node, request_id):
    return [elapsed_ms for _, _, elapsed_ms in node.replies(request_id)]


def test_one_round_serves_all_earlier_requests(node):
    node.advance(100)
    node.send_and_run("watch_heartbeat", 2, envelope=(b"second",))
    node.advance(310)
    node.send_and_run("watch_heartbeat", 3, envelope=(b"third",))
    confirm_round(node)
    node.advance(HEARTBEAT_INTERVAL_MS)
    confirm_round(node)
    assert [elapsed_times(node, request_id) for request_id in (1, 2, 3)] == [[400, 800], [300, 700], [390]]


def test_heartbeat_waits_for_leader_and_apply(node):
    node.advance(HEARTBEAT_INTERVAL_MS)
    confirm_round(node, index=-1)
    node.advance(HEARTBEAT_INTERVAL_MS)
    confirm_round(node, index=1)
    node.advance(300)
    assert not node.replies(1)
    node.commit(put(1, "/k"))
    assert elapsed_times(node, 1) == [800]


def test_rounds_stop_when_stream_expires(node):
    node.advance(2 * HEARTBEAT_STREAM_MS)
    assert len(node.pop_sent(local.ReadIndex)) == HEARTBEAT_STREAM_MS // HEARTBEAT_INTERVAL_MS - 1


def test_rounds_stop_when_connection_closes(node):
    node.receive(CLIENTS, ClientDisconnected(ENVELOPE[0]))
    node.advance(2 * HEARTBEAT_INTERVAL_MS)
    assert not node.pop_sent(local.ReadIndex)
