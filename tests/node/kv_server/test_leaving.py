"""Graceful shutdown: no accepted request is lost, and another node is leader before the kv-server exits."""

import pytest
from payloads import payload
from stepped_kv import FOLLOWER, SteppedKv, batch

from danube_raft.errors import NoLeader
from danube_raft.node.kv_server.admission import SHUTDOWN_WAIT_MS
from danube_raft.wire import local

ME = 1
LEADER = local.Role("leader", 2, ME, 0, 0, 0)
NO_LEADER = local.Role("follower", 3, 0, 0, 0, 0)


@pytest.fixture
def node(tmp_path):
    node = SteppedKv(tmp_path, node_id=ME)
    node.serve()
    return node


def leaves(node):
    """Call `can_exit`, as the event loop does after each iteration."""
    left = node.kv.can_exit(node.now)
    node.tick()
    return left


def test_it_answers_what_it_has_accepted_and_refuses_the_rest(node):
    node.send_and_run("put", 1, "/k", b"v")
    (proposed,) = node.pop_sent(local.Propose)
    assert not leaves(node)
    assert len(node.pop_sent(local.TransferLeadership)) == 1
    node.receive_from_consensus(local.TransferLeadershipReply(started=False))
    for number, op in enumerate(("get", "put"), 2):
        node.send_and_run(op, number, "/k", *([b"w"] if op == "put" else []))
        assert node.replies(number)[0][0] == NoLeader.code
    assert not leaves(node)
    assert not node.pop_sent(local.Propose)
    assert not node.pop_sent(local.TransferLeadership)
    node.commit(batch(1, payload("put", "/k", b"v"), (ME, 1, proposed.seq)))
    assert node.replies(1)[0][0] == 0
    assert leaves(node)


def test_a_leader_leaves_when_another_node_leads(node):
    node.receive_from_consensus(LEADER)
    assert not leaves(node)
    node.receive_from_consensus(local.TransferLeadershipReply(started=True))
    assert not leaves(node)
    node.receive_from_consensus(NO_LEADER)
    assert not leaves(node), "the new leader may need its vote"
    node.receive_from_consensus(FOLLOWER._replace(term=3))
    assert leaves(node)


def test_a_leader_without_a_successor_leaves_at_once(node):
    node.receive_from_consensus(LEADER)
    assert not leaves(node)
    node.receive_from_consensus(local.TransferLeadershipReply(started=False))
    assert leaves(node)


def test_it_does_not_wait_for_ever(node):
    node.receive_from_consensus(LEADER)
    assert not leaves(node)
    node.receive_from_consensus(local.TransferLeadershipReply(started=True))
    node.advance(SHUTDOWN_WAIT_MS - 1)
    assert not leaves(node)
    assert node.kv.next_timer() == node.now + 1
    node.advance(1)
    assert leaves(node)


def test_a_node_that_serves_nobody_yet_leaves_at_once(tmp_path):
    assert leaves(SteppedKv(tmp_path))
