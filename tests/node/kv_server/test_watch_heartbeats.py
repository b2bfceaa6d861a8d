"""A node sends heartbeats only while it is up to date, and confirms that once for all clients."""

import pytest

from danube_raft.node.handler import CLIENTS, ClientDisconnected
from danube_raft.wire import local
from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, HEARTBEAT_STREAM_MS
from tests.support.stepped.stepped_kv import ENVELOPE, SteppedKv, put
from tests.support.suite.line_counter import count_executed_lines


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


def open_streams(node, count):
    for request_id in range(2, count + 2):
        node.send("watch_heartbeat", request_id, envelope=(b"c%d" % request_id,), timeout_ms=10_000)


@pytest.mark.parametrize(("count", "interval_ms"), [(100, 400), (101, 800), (200, 1_200)])
def test_interval_grows_only_for_clients_that_accept_it(node, count, interval_ms):
    open_streams(node, count - 1)
    for _ in range(6):
        node.advance(HEARTBEAT_INTERVAL_MS)
        confirm_round(node)
    assert elapsed_times(node, 1) == list(range(400, 2_401, 400))
    if interval_ms == HEARTBEAT_INTERVAL_MS:
        assert elapsed_times(node, count) == list(range(400, 2_401, 400))
    else:
        expected_times = [None, *range(interval_ms - 400, 2_401, interval_ms)]
        assert [tuple(reply[2:]) for reply in node.replies(count)] == [(time, interval_ms) for time in expected_times]


def test_slow_round_still_serves_long_intervals(node):
    open_streams(node, 199)
    node.advance(HEARTBEAT_INTERVAL_MS)
    (slow_round,) = node.pop_sent(local.ReadIndex)
    node.advance(900)
    node.receive_from_consensus(local.ReadReady(slow_round.id, 0))
    assert [tuple(reply[2:]) for reply in node.replies(2)] == [(400, 1_200)]
    assert not node.replies(1)


@pytest.mark.parametrize("read_index", [-1, 99], ids=["no leader", "stalled apply"])
def test_check_does_not_visit_the_checks_that_wait(node, read_index):
    request_ids = iter(range(2, 200))

    def check():
        node.send_and_run("get", next(request_ids), "/k", consistency="linearizable")
        node.receive_from_consensus(local.ReadReady(node.pop_sent(local.ReadIndex)[-1].id, read_index))

    costs = [count_executed_lines(check) for _ in range(100)]
    assert costs[-1] <= 1.1 * costs[5]
    node.send_and_run("get", 200, "/k", consistency="linearizable")
    node.receive_from_consensus(local.ReadReady(node.pop_sent(local.ReadIndex)[-1].id, 0))
    assert node.replies(2)
    assert node.replies(49)
