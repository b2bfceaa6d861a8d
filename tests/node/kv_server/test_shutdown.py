"""Graceful shutdown: no accepted request is lost, and another node is leader before the kv-server exits."""

import pytest

from danube_raft.errors import NoLeader
from danube_raft.node.kv_server.shutdown import SHUTDOWN_WAIT_MS
from danube_raft.wire import local
from tests.support.kv.payloads import payload
from tests.support.stepped.stepped_kv import FOLLOWER, SteppedKv, batch

NODE_ID = 1
LEADER = local.Role("leader", 2, NODE_ID, 0, 0, 0)
NO_LEADER = local.Role("follower", 3, 0, 0, 0, 0)


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, node_id=NODE_ID)
    node.serve()
    return node


def can_exit(node):
    """Call `can_exit`, as the event loop does after each iteration."""
    is_exit_allowed = node.kv.can_exit(node.now)
    node.tick()
    return is_exit_allowed


def test_shutdown_completes_accepted_writes_and_rejects_new(node):
    node.send_and_run("put", 1, "/k", b"v")
    (proposal,) = node.pop_sent(local.Propose)
    assert not can_exit(node)
    assert len(node.pop_sent(local.TransferLeadership)) == 1
    node.receive_from_consensus(local.TransferLeadershipReply(started=False))
    for request_id, op in enumerate(("get", "put"), 2):
        node.send_and_run(op, request_id, "/k", *([b"w"] if op == "put" else []))
        assert node.replies(request_id)[0][0] == NoLeader.code
    assert not can_exit(node)
    assert not node.pop_sent(local.Propose)
    assert not node.pop_sent(local.TransferLeadership)
    node.commit(batch(1, payload("put", "/k", b"v"), (NODE_ID, 1, proposal.seq)))
    assert node.replies(1)[0][0] == 0
    assert can_exit(node)


def test_stopping_leader_exits_only_after_new_leader_is_elected(node):
    node.receive_from_consensus(LEADER)
    assert not can_exit(node)
    node.receive_from_consensus(local.TransferLeadershipReply(started=True))
    assert not can_exit(node)
    node.receive_from_consensus(NO_LEADER)
    assert not can_exit(node), "the new leader may need its vote"
    node.receive_from_consensus(FOLLOWER._replace(term=3))
    assert can_exit(node)


def test_leader_without_successor_exits_immediately(node):
    node.receive_from_consensus(LEADER)
    assert not can_exit(node)
    node.receive_from_consensus(local.TransferLeadershipReply(started=False))
    assert can_exit(node)


def test_shutdown_wait_ends_at_deadline(node):
    node.receive_from_consensus(LEADER)
    assert not can_exit(node)
    node.receive_from_consensus(local.TransferLeadershipReply(started=True))
    node.advance(SHUTDOWN_WAIT_MS - 1)
    assert not can_exit(node)
    assert node.kv.next_timer() == node.now + 1
    node.advance(1)
    assert can_exit(node)


def test_node_not_yet_serving_exits_immediately(tmp_path):
    assert can_exit(SteppedKv(tmp_path))
