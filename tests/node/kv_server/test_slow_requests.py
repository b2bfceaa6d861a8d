"""Slow requests: each is logged once, with the stage that took longest, and only a few per second."""

import logging
from dataclasses import replace

import pytest
from payloads import command
from stepped_kv import SteppedKv, put
from stepped_node import SteppedNode

from danube_raft.config import Config
from danube_raft.node.handler import CONSENSUS, KV, LOG
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.writes import BatchQueue
from danube_raft.node.system.logs import LINES_MAX, WINDOW_MS
from danube_raft.wire.local import ReadIndex, ReadReady, Role

CONFIG = replace(Config(), slow_request_ms=1_000)


@pytest.fixture
def lines(caplog, monkeypatch):
    # A node in this process may have stopped the package's log records from propagating.
    monkeypatch.setattr(logging.getLogger("danube_raft"), "propagate", True)
    found = []

    class Taken(logging.Handler):
        def emit(self, record):
            found.append(record.getMessage())

    handler = Taken()
    logger = logging.getLogger("danube_raft.slow_requests")
    monkeypatch.setattr(logger, "disabled", False)
    logger.addHandler(handler)
    yield found
    logger.removeHandler(handler)


def served(config=CONFIG):
    node = SteppedNode(config)
    assert node.call("put", "/first", b"v")[0] == 0
    return node


def held_up(node, process, ms):
    """Pause one process for a while."""
    node.paused.add(process)
    node.settle()
    node.advance(ms)
    node.paused.discard(process)
    node.settle()


def test_a_write_whose_log_is_slow_waits_for_its_commit(lines):
    node = served()
    node.send("put", "/k", b"v")
    held_up(node, LOG, 1_500)
    assert lines == ["slow request: put took 1500 ms, 1500 ms of it proposed, not committed"]


def test_a_write_that_is_quick_enough_is_not_mentioned(lines):
    node = served()
    node.send("put", "/k", b"v")
    held_up(node, LOG, 999)
    assert lines == []
    node.send("put", "/k", b"v")
    held_up(node, LOG, 1_000)
    assert len(lines) == 1


def test_nothing_is_said_when_it_is_off(lines):
    node = served(replace(CONFIG, slow_request_ms=0))
    node.send("put", "/k", b"v")
    held_up(node, LOG, 4_000)
    node.send("get", "/k", consistency="linearizable")
    held_up(node, CONSENSUS, 4_000)
    assert lines == []


def test_a_write_whose_commit_the_kv_server_takes_late_waits_for_its_apply(lines):
    node = served()
    node.send("put", "/k", b"v")
    node.step(KV)
    held_up(node, KV, 1_200)
    assert lines == ["slow request: put took 1200 ms, 1200 ms of it committed, not applied"]


def test_a_write_without_a_leader_says_so_at_its_deadline(lines):
    node = served()
    node.paused.update((CONSENSUS, LOG))
    node.kv.receive(CONSENSUS, Role("follower", 3, 0, 0, node.now, 0), node.now)
    node.send("put", "/k", b"v", timeout_ms=2_000)
    node.settle()
    node.advance(2_000)
    assert lines == ["slow request: put took 2000 ms, 2000 ms of it waiting for a leader to accept the proposal"]


def test_an_uncertain_write_is_said_once_at_its_deadline(lines):
    node = served()
    node.send("put", "/k", b"v", timeout_ms=2_000)
    held_up(node, LOG, 3_000)
    assert lines == ["slow request: put took 2000 ms, 2000 ms of it proposed, not committed"]


def test_a_linearizable_read_that_nobody_confirms_waits_for_read_index(lines):
    node = served()
    node.send("get", "/k", consistency="linearizable")
    held_up(node, CONSENSUS, 1_100)
    assert lines == ["slow request: get took 1100 ms, 1100 ms of it waiting for ReadIndex"]


def test_a_session_read_waits_for_the_revision(lines):
    node = served()
    node.send("get", "/k", min_revision=(77, 3))
    node.settle()
    node.advance(1_300)
    node.call("put", "/k", b"v")
    assert lines == ["slow request: get took 1300 ms, 1300 ms of it waiting for the last revision seen by the client"]


def test_many_are_a_few_lines_and_a_number(lines):
    node = served()
    for number in range(LINES_MAX + 40):
        node.send("put", f"/k{number}", b"v")
    held_up(node, LOG, 1_500)
    assert len(lines) == LINES_MAX
    assert node.kv.report(node.now)["slow_requests"] == LINES_MAX + 40
    node.advance(WINDOW_MS)
    assert lines[LINES_MAX:] == ["slow request: 40 more were not logged"]
    node.advance(10 * WINDOW_MS)
    assert len(lines) == LINES_MAX + 1


def test_a_write_that_is_refused_again_and_again_waits_for_a_leader_that_takes_it(lines):
    batches = BatchQueue(CONFIG)
    list(batches.leader_changed(has_leader=True, now=0))
    batches.add(command("put", "/k", b"v"), 10, ClientRequest((1, "put", 1), (), 10, 2_000))
    list(batches.flush(0))
    batches.schedule_retry(1, "overloaded", False, 1)
    batches.tick(2_000)
    assert lines == ["slow request: put took 2000 ms, 2000 ms of it waiting for a leader to accept the proposal"]


def reader(directory):
    """A node with a linearizable read that was confirmed after 100 ms, for an entry that the node does not have."""
    node = SteppedKv(directory, CONFIG)
    node.serve()
    node.send_and_run("get", 1, "/k", consistency="linearizable")
    (question,) = node.pop_sent(ReadIndex)
    node.advance(100)
    node.receive_from_consensus(ReadReady(question.id, 1))
    return node


def test_a_read_that_was_confirmed_early_waits_for_the_apply(tmp_path, lines):
    node = reader(tmp_path)
    node.advance(1_400)
    node.commit(put(1, "/k"))
    assert lines == ["slow request: get took 1500 ms, 1400 ms of it committed, not applied"]


def test_a_read_that_was_confirmed_and_never_could_be_answered_waited_for_the_apply(tmp_path, lines):
    node = reader(tmp_path)
    node.advance(4_900)
    assert lines == ["slow request: get took 5000 ms, 5000 ms of it committed, not applied"]
