"""Long polls for the leader return once: immediately if the client is outdated, on a change, or at the deadline."""

from dataclasses import replace

import pytest
from stepped_node import NODE_ID, SteppedNode

from danube_raft import errors
from danube_raft.config import Config
from danube_raft.node.handler import CONSENSUS, LOG
from danube_raft.wire.limits import REQUEST_MS
from danube_raft.wire.local import Role

TERM = 2
"""The term of a cluster's first leader."""


def role(node, name, term, leader_id):
    """Send the kv-server a role, as consensus does."""
    node.kv.receive(CONSENSUS, Role(name, term, leader_id, 0, node.now, 0), node.now)
    node.settle()


@pytest.mark.parametrize("known", [(), (0, 0), (TERM, 0), (TERM, NODE_ID + 1), (TERM + 1, NODE_ID)])
def test_what_is_not_known_is_told_at_once(known):
    node = SteppedNode()
    wait = (60_000,) if known else ()
    assert node.call("leadership_poll", *known, *wait)[2:] == (NODE_ID, TERM, "leader")


def test_a_poll_that_does_not_wait_is_answered_though_nothing_is_new():
    node = SteppedNode()
    assert node.call("leadership_poll", TERM, NODE_ID)[2:] == (NODE_ID, TERM, "leader")


def test_what_is_known_is_told_again_when_the_wait_is_over_and_not_before():
    node = SteppedNode()
    soon = node.send("leadership_poll", TERM, NODE_ID, 300)
    late = node.send("leadership_poll", TERM, NODE_ID, 500)
    endless = node.send("leadership_poll", TERM, NODE_ID, 2**53)
    node.settle()
    node.advance(299)
    assert node.pop_replies(soon) == []
    node.advance(1)
    assert node.pop_replies(soon)[0][7:] == (NODE_ID, TERM, "leader")
    assert node.pop_replies(late) == []
    node.advance(200)
    assert len(node.pop_replies(late)) == 1
    node.advance(REQUEST_MS - 501)
    assert node.pop_replies(endless) == []
    node.advance(1)
    assert len(node.pop_replies(endless)) == 1


def test_a_change_of_term_or_leader_is_pushed_to_all_who_wait_and_once():
    node = SteppedNode()
    for name, term, leader_id in (("follower", 3, 0), ("follower", 3, 7), ("follower", 4, 7)):
        known = node.call("leadership_poll")
        polls = [node.send("leadership_poll", known[3], known[2], 60_000) for _ in range(3)]
        node.settle()
        assert [node.pop_replies(poll) for poll in polls] == [[], [], []]
        role(node, name, term, leader_id)
        for poll in polls:
            ((*_, leader, number, own),) = node.pop_replies(poll)
            assert (leader, number, own) == (leader_id, term, name)
    node.advance(61_000)
    assert [node.pop_replies(poll) for poll in polls] == [[], [], []]


def test_another_role_under_the_same_leader_is_no_news():
    node = SteppedNode()
    role(node, "follower", 2, 0)
    poll = node.send("leadership_poll", 2, 0, 60_000)
    node.settle()
    role(node, "pre-candidate", 2, 0)
    assert node.pop_replies(poll) == []
    role(node, "candidate", 3, 0)
    assert node.pop_replies(poll)[0][7:] == (0, 3, "candidate")


def test_a_leader_that_steps_down_says_so_though_nobody_leads():
    node = SteppedNode()
    poll = node.send("leadership_poll", TERM, NODE_ID, 60_000)
    node.send("put", "/a", b"1", timeout_ms=60_000)
    node.paused = {LOG}
    node.settle()
    node.advance(node.config.election_max_ms + 2 * node.config.heartbeat_ms)
    ((*_, leader, _, own),) = node.pop_replies(poll)
    assert leader == 0
    assert own != "leader"


def test_no_more_polls_wait_than_commands_may():
    node = SteppedNode(replace(Config(), waiting_max_commands=2))
    for _ in range(2):
        node.send("leadership_poll", TERM, NODE_ID, 200)
    assert node.call("leadership_poll", TERM, NODE_ID, 200)[0] == errors.Overloaded.code
    assert node.call("leadership_poll")[2:] == (NODE_ID, TERM, "leader"), "news does not wait"
    node.advance(200)
    waiting = node.send("leadership_poll", TERM, NODE_ID, 200)
    node.settle()
    assert node.pop_replies(waiting) == []
