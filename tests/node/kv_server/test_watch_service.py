"""Watches of connections that are slow or closed."""

import pytest

from danube_raft import errors
from danube_raft.kv.watches import Watches
from danube_raft.node.handler import (
    CLIENTS,
    CONSENSUS,
    SUPERUSER,
    ClientDisconnected,
    ClientQueueFull,
    FromClient,
    pack_caller,
)
from danube_raft.node.kv_server.data.watches import OVERFLOW_ERROR_RETRY_MS
from danube_raft.wire.client import FRAME_EVENTS, FRAME_PROGRESS, pack_request
from tests.support.stepped.stepped_kv import ENVELOPE, FOLLOWER, SteppedKv, put


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.send_and_run("watch", 5, "/k", None, 100_000)
    node.receive(CLIENTS, ClientQueueFull(ENVELOPE[0]))
    return node


def test_closing_overflowed_watch_connection_cancels_error_retry_timer(node):
    """A timer that stayed in the past would keep the process busy permanently."""
    node.advance(OVERFLOW_ERROR_RETRY_MS // 2)
    node.receive(CLIENTS, ClientDisconnected(ENVELOPE[0]))
    node.advance(10 * OVERFLOW_ERROR_RETRY_MS)
    assert [status for status, *_ in node.replies(5)] == [0]


def test_slow_connection_gets_one_overloaded_error(node):
    node.advance(2 * OVERFLOW_ERROR_RETRY_MS)
    node.kv.receive(CLIENTS, ClientQueueFull(ENVELOPE[0]), node.now)
    node.advance(10 * OVERFLOW_ERROR_RETRY_MS)
    assert [status for status, *_ in node.replies(5)] == [0, errors.Overloaded.code]


def test_watch_at_the_current_revision_starts_without_a_round_of_delivery(tmp_path, monkeypatch):
    node = SteppedKv(tmp_path)
    node.serve()
    node.send_and_run("watch", 1, "/first")
    with monkeypatch.context() as patch:
        patch.setattr(Watches, "collect", lambda *_: pytest.fail("no watch has events"))
        node.send_and_run("watch", 2, "/second")

    node.commit(put(1, "/second"))
    assert [kind for _, _, kind, *_ in node.replies(2)] == [FRAME_PROGRESS, FRAME_EVENTS]


def test_pending_reads_of_one_client_are_bounded_in_bytes(tmp_path):
    node = SteppedKv(tmp_path, waiting_max_bytes=4 << 20)
    node.serve()
    key = "/" + "x" * 4_000
    for request_id in range(300):
        node.send("get", request_id, key, consistency="linearizable")
    node.tick()
    replies = [node.replies(request_id) for request_id in range(300)]
    assert replies[:250] == [[]] * 250
    assert replies[-1][0][0] == errors.Overloaded.code


def test_disconnect_closes_watches_of_connection(node):
    """No client would cancel these watches, so each disconnect would leak memory."""
    node.send_and_run("watch", 1, "/")
    assert node.kv.watches.count == 1
    node.receive(CLIENTS, ClientDisconnected(ENVELOPE[0]))
    assert node.kv.watches.count == 0


def test_watch_progress_notifications_are_not_sent_without_leader(tmp_path):
    """The node may be partitioned, and clients would mistake stale data for current. Silence makes them fail over."""
    node = SteppedKv(tmp_path)
    node.serve()
    node.receive(CONSENSUS, FOLLOWER._replace(leader_id=0))
    node.send_and_run("watch", 1, "/", None, 100_000)
    node.send_and_run("watch_progress", 2, 1)
    assert node.replies(1) == []
    node.receive(CONSENSUS, FOLLOWER)
    assert len(node.replies(1)) == 1
    node.send_and_run("watch_progress", 3, 1)
    assert len(node.replies(1)) == 2


def test_etcd_port_gets_watch_progress_and_positions_without_leader(tmp_path):
    node = SteppedKv(tmp_path)
    node.serve()
    node.receive(CONSENSUS, FOLLOWER._replace(leader_id=0))
    envelope = (ENVELOPE[0], pack_caller(SUPERUSER), b"")
    for request in (("watch", 1, "/"), ("watch", 2, "/", 1), ("watch_positions", 3, (1, 2, 9))):
        node.kv.receive(CLIENTS, FromClient(envelope, pack_request(*request)), node.now)
    node.tick()
    assert node.replies(1) == [(0, 1, 1, 1, 0)]
    assert node.replies(2) == [(0, 1, 1, 0, 0), (0, 1, 1, 1, 0)]
    assert node.replies(3) == [(0, 1, (1, 1, None))]
