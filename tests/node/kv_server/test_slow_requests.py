"""Slow requests: each is logged once, with the stage that took longest, and only a few per second."""

import logging
from dataclasses import replace

import pytest

from danube_raft.config import Config
from danube_raft.log_rate_limiter import MAX_LINES_PER_WINDOW, RATE_LIMIT_WINDOW_MS
from danube_raft.node.handler import CONSENSUS, KV, LOG
from danube_raft.node.kv_server.clients.requests import ClientRequest, SlowRequestLog
from danube_raft.node.kv_server.data.batch_queue import BatchQueue
from danube_raft.wire.local import ReadIndex, ReadReady, Role
from tests.support.kv.payloads import command
from tests.support.stepped.stepped_kv import SteppedKv, put
from tests.support.stepped.stepped_node import SteppedNode

CONFIG = replace(Config(), slow_request_ms=1_000)


@pytest.fixture
def log_lines(caplog, monkeypatch):
    # A node in this process may have stopped the package's log records from propagating.
    monkeypatch.setattr(logging.getLogger("danube_raft"), "propagate", True)
    messages = []

    class CollectingHandler(logging.Handler):
        def emit(self, record):
            messages.append(record.getMessage())

    handler = CollectingHandler()
    logger = logging.getLogger("danube_raft.slow_requests")
    monkeypatch.setattr(logger, "disabled", False)
    logger.addHandler(handler)
    yield messages
    logger.removeHandler(handler)


def serving_node(config=CONFIG):
    node = SteppedNode(config)
    assert node.call("put", "/first", b"v")[0] == 0
    return node


def pause_process(node, process, duration_ms):
    """Pause one process for a while."""
    node.paused.add(process)
    node.settle()
    node.advance(duration_ms)
    node.paused.discard(process)
    node.settle()


def test_slow_log_writer_is_logged_as_commit_stage(log_lines):
    node = serving_node()
    node.send("put", "/k", b"v")
    pause_process(node, LOG, 1_500)
    assert log_lines == ["slow request: put took 1500 ms, 1500 ms of it proposed, not committed"]


def test_write_below_threshold_is_not_logged(log_lines):
    node = serving_node()
    node.send("put", "/k", b"v")
    pause_process(node, LOG, 999)
    assert log_lines == []
    node.send("put", "/k", b"v")
    pause_process(node, LOG, 1_000)
    assert len(log_lines) == 1


def test_zero_threshold_disables_slow_request_log(log_lines):
    node = serving_node(replace(CONFIG, slow_request_ms=0))
    node.send("put", "/k", b"v")
    pause_process(node, LOG, 4_000)
    node.send("get", "/k", consistency="linearizable")
    pause_process(node, CONSENSUS, 4_000)
    assert log_lines == []


def test_slow_kv_server_is_logged_as_apply_stage(log_lines):
    node = serving_node()
    node.send("put", "/k", b"v")
    node.step(KV)
    pause_process(node, KV, 1_200)
    assert log_lines == ["slow request: put took 1200 ms, 1200 ms of it committed, not applied"]


def test_leaderless_write_is_logged_as_waiting_for_leader(log_lines):
    node = serving_node()
    node.paused.update((CONSENSUS, LOG))
    node.kv.receive(CONSENSUS, Role("follower", 3, 0, 0, node.now, 0), node.now)
    node.send("put", "/k", b"v", timeout_ms=2_000)
    node.settle()
    node.advance(2_000)
    assert log_lines == ["slow request: put took 2000 ms, 2000 ms of it waiting for a leader to accept the proposal"]


def test_timed_out_write_is_logged_as_slow_once_at_its_deadline(log_lines):
    node = serving_node()
    node.send("put", "/k", b"v", timeout_ms=2_000)
    pause_process(node, LOG, 3_000)
    assert log_lines == ["slow request: put took 2000 ms, 2000 ms of it proposed, not committed"]


def test_read_waiting_for_read_index_is_logged_as_read_index_stage(log_lines):
    node = serving_node()
    node.send("get", "/k", consistency="linearizable")
    pause_process(node, CONSENSUS, 1_100)
    assert log_lines == ["slow request: get took 1100 ms, 1100 ms of it waiting for ReadIndex"]


def test_slow_session_read_is_logged_as_waiting_for_revision(log_lines):
    node = serving_node()
    node.send("get", "/k", min_revision=(77, 3))
    node.settle()
    node.advance(1_300)
    node.call("put", "/k", b"v")
    assert log_lines == [
        "slow request: get took 1300 ms, 1300 ms of it waiting for the last revision seen by the client"
    ]


def test_slow_requests_over_log_rate_limit_are_summarized_in_one_line(log_lines):
    node = serving_node()
    for number in range(MAX_LINES_PER_WINDOW + 40):
        node.send("put", f"/k{number}", b"v")
    pause_process(node, LOG, 1_500)
    assert len(log_lines) == MAX_LINES_PER_WINDOW
    assert node.kv.report(node.now)["slow_requests"] == MAX_LINES_PER_WINDOW + 40
    node.advance(RATE_LIMIT_WINDOW_MS)
    assert log_lines[MAX_LINES_PER_WINDOW:] == ["slow request: 40 more were not logged"]
    node.advance(10 * RATE_LIMIT_WINDOW_MS)
    assert len(log_lines) == MAX_LINES_PER_WINDOW + 1


def test_write_with_rejected_proposal_is_logged_as_waiting_for_leader(log_lines):
    batches = BatchQueue(CONFIG, SlowRequestLog(CONFIG), lambda *_: None)
    batches.leader_changed(1, has_leader=True, now=0)
    batches.add(command("put", "/k", b"v"), 10, ClientRequest((1, "put", 1), (), 10, 2_000))
    batches.tick(0)
    batches.on_rejected(1, False, 1)
    batches.tick(2_000)
    assert log_lines == ["slow request: put took 2000 ms, 2000 ms of it waiting for a leader to accept the proposal"]


def node_with_confirmed_read(directory):
    """A node with a linearizable read that was confirmed after 100 ms, for an entry that the node does not have."""
    node = SteppedKv(directory, CONFIG)
    node.serve()
    node.send_and_run("get", 1, "/k", consistency="linearizable")
    (read_index,) = node.pop_sent(ReadIndex)
    node.advance(100)
    node.receive_from_consensus(ReadReady(read_index.id, 1))
    return node


def test_read_delayed_after_read_index_is_logged_as_waiting_for_apply(tmp_path, log_lines):
    node = node_with_confirmed_read(tmp_path)
    node.advance(1_400)
    node.commit(put(1, "/k"))
    assert log_lines == ["slow request: get took 1500 ms, 1400 ms of it committed, not applied"]


def test_read_timing_out_after_read_index_is_logged_as_waiting_for_apply(tmp_path, log_lines):
    node = node_with_confirmed_read(tmp_path)
    node.advance(4_900)
    assert log_lines == ["slow request: get took 5000 ms, 5000 ms of it committed, not applied"]
