"""A lock request waits on the node until it holds the lock, and never acquires it for a client that has given up."""

import pytest
from stepped_node import CLUSTER_ID, SteppedNode

from danube_raft.errors import LeaseNotFound, Overloaded, Timeout, Uncertain
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.service import Quota

NAME = "/locks/a"


@pytest.fixture
def node():
    """A node with the leases 1, 2 and 3, of which 1 holds the lock."""
    node = SteppedNode()
    for _ in range(3):
        node.call("lease_grant", 60_000)
    assert node.call("lock", NAME, 1)[2:] == (token_of(node, 1), 0)
    return node


def token_of(node, lease):
    """Return the fencing token of a queue entry."""
    return node.kv.replica.machine.history.records[f"{NAME}/{lease}"][2]


def answer(node, request):
    """Return the status and result of the only response, or None if there is none yet."""
    found = node.pop_replies(request)
    assert len(found) <= 1
    return (found[0][2], *found[0][7:9]) if found else None


def test_the_next_one_gets_the_lock_when_it_is_free(node):
    """The client that requested the lock first gets it, regardless of key order."""
    second = node.send("lock", NAME, 3, 10_000)
    node.settle()
    third = node.send("lock", NAME, 2, 10_000)
    node.settle()
    assert answer(node, second) is answer(node, third) is None
    node.call("delete", f"{NAME}/1")
    node.settle()
    assert answer(node, second) == (0, token_of(node, 3), 0)
    assert answer(node, third) is None
    node.call("lease_revoke", 3)
    node.settle()
    assert answer(node, third) == (0, token_of(node, 2), 0)


def test_after_its_wait_a_request_learns_its_place(node):
    node.call("lock", NAME, 2)
    third = node.send("lock", NAME, 3, 500)
    node.settle()
    node.advance(499)
    assert answer(node, third) is None
    node.advance(1)
    assert answer(node, third) == (0, token_of(node, 3), 2)


def test_who_leaves_the_queue_never_gets_the_lock(node):
    """The client has closed its connection and deleted its key; the node still has its request."""
    second = node.send("lock", NAME, 2, 10_000)
    node.settle()
    node.call("delete", f"{NAME}/2")
    node.settle()
    assert answer(node, second)[0] == LeaseNotFound.code
    node.call("delete", f"{NAME}/1")
    node.settle()
    assert node.call("range", NAME)[2] == ()


def test_a_gap_in_front_is_no_turn(node):
    node.call("lock", NAME, 2)
    third = node.send("lock", NAME, 3, 10_000)
    node.settle()
    node.call("delete", f"{NAME}/2")
    node.settle()
    assert answer(node, third) is None
    node.call("delete", f"{NAME}/1")
    node.settle()
    assert answer(node, third) == (0, token_of(node, 3), 0)


def test_a_node_without_a_leader_keeps_nobody_who_waits(node):
    """The node may be partitioned, and the other nodes may grant the lock to this client."""
    second = node.send("lock", NAME, 2, 10_000)
    node.settle()
    node.kv.receive(CONSENSUS, node.kv.replica.role._replace(leader_id=0), 0)
    node.settle()
    assert answer(node, second)[0] == Uncertain.code


def test_a_copy_that_another_node_has_kept_takes_no_lock_for_a_client_that_has_released_it(node):
    """The client got no response from that node, acquired the lock through another, and has since deleted its key."""
    seen = (CLUSTER_ID, node.kv.replica.machine.revision)
    assert node.call("lock", NAME, 2, min_revision=seen)[0] == 0
    node.call("delete", f"{NAME}/2")
    assert node.call("lock", NAME, 2, min_revision=seen)[0] == Timeout.code
    assert f"{NAME}/2" not in node.kv.replica.machine.history.records


def test_a_request_that_may_not_wait_does_not_count_as_refused(node, monkeypatch):
    """The key is already in the queue. A client that saw a rejection would hold the lock unknowingly."""
    monkeypatch.setattr(Quota, "check", lambda *_: (_ for _ in ()).throw(Overloaded("full")))
    assert node.call("lock", NAME, 2, 10_000)[0] == Uncertain.code
    assert token_of(node, 2)
