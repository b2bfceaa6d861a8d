"""Long polls for the leader return once: immediately if the client is outdated, on a change, or at the deadline."""

from dataclasses import replace

import pytest

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.node.handler import CONSENSUS
from danube_raft.wire.limits import MAX_REQUEST_DURATION_MS
from danube_raft.wire.local import Role
from tests.support.stepped.stepped_node import NODE_ID, SteppedNode

TERM = 2
"""The term of a cluster's first leader."""


def send_role(node, name, term, leader_id):
    """Send the kv-server a role, as consensus does."""
    node.kv.receive(CONSENSUS, Role(name, term, leader_id, 0, node.now, 0), node.now)
    node.settle()


@pytest.mark.parametrize("known_leadership", [(), (0, 0), (TERM, 0), (TERM, NODE_ID + 1), (TERM + 1, NODE_ID)])
def test_leadership_poll_with_outdated_leader_returns_immediately(known_leadership):
    node = SteppedNode()
    wait_argument = (60_000,) if known_leadership else ()
    assert node.call("leadership_poll", *known_leadership, *wait_argument)[2:] == (NODE_ID, TERM, "leader")


def test_leadership_poll_without_wait_returns_unchanged_leader():
    node = SteppedNode()
    assert node.call("leadership_poll", TERM, NODE_ID)[2:] == (NODE_ID, TERM, "leader")


def test_leadership_poll_returns_unchanged_leader_at_deadline():
    node = SteppedNode()
    short_poll = node.send("leadership_poll", TERM, NODE_ID, 300)
    long_poll = node.send("leadership_poll", TERM, NODE_ID, 500)
    unbounded_poll = node.send("leadership_poll", TERM, NODE_ID, 2**53)
    node.settle()
    node.advance(299)
    assert node.pop_replies(short_poll) == []
    node.advance(1)
    assert node.pop_replies(short_poll)[0][7:] == (NODE_ID, TERM, "leader")
    assert node.pop_replies(long_poll) == []
    node.advance(200)
    assert len(node.pop_replies(long_poll)) == 1
    node.advance(MAX_REQUEST_DURATION_MS - 501)
    assert node.pop_replies(unbounded_poll) == []
    node.advance(1)
    assert len(node.pop_replies(unbounded_poll)) == 1


def test_term_or_leader_change_completes_each_leadership_poll_once():
    node = SteppedNode()
    for name, term, leader_id in (("follower", 3, 0), ("follower", 3, 7), ("follower", 4, 7)):
        known_leadership = node.call("leadership_poll")
        polls = [node.send("leadership_poll", known_leadership[3], known_leadership[2], 60_000) for _ in range(3)]
        node.settle()
        assert [node.pop_replies(poll) for poll in polls] == [[], [], []]
        send_role(node, name, term, leader_id)
        for poll in polls:
            ((*_, leader, reported_term, reported_role),) = node.pop_replies(poll)
            assert (leader, reported_term, reported_role) == (leader_id, term, name)
    node.advance(61_000)
    assert [node.pop_replies(poll) for poll in polls] == [[], [], []]


def test_leadership_poll_ignores_role_change_with_same_term_and_leader():
    node = SteppedNode()
    send_role(node, "follower", 2, 0)
    poll = node.send("leadership_poll", 2, 0, 60_000)
    node.settle()
    send_role(node, "pre-candidate", 2, 0)
    assert node.pop_replies(poll) == []
    send_role(node, "candidate", 3, 0)
    assert node.pop_replies(poll)[0][7:] == (0, 3, "candidate")


def test_leader_step_down_completes_leadership_poll_with_no_leader():
    node = SteppedNode()
    poll = node.send("leadership_poll", TERM, NODE_ID, 60_000)
    node.settle()
    send_role(node, "follower", TERM, 0)
    ((*_, leader, _, reported_role),) = node.pop_replies(poll)
    assert leader == 0
    assert reported_role != "leader"


def test_leadership_polls_beyond_quota_are_rejected():
    node = SteppedNode(replace(Config(), waiting_max_commands=2))
    for _ in range(2):
        node.send("leadership_poll", TERM, NODE_ID, 200)
    assert node.call("leadership_poll", TERM, NODE_ID, 200)[0] == errors.Overloaded.code
    assert node.call("leadership_poll")[2:] == (NODE_ID, TERM, "leader"), "a poll that need not wait is still served"
    node.advance(200)
    pending_poll = node.send("leadership_poll", TERM, NODE_ID, 200)
    node.settle()
    assert node.pop_replies(pending_poll) == []
