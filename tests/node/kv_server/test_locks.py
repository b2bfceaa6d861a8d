"""A lock request waits on the node until it holds the lock, and never acquires it for a client that has given up."""

import pytest
from stepped_node import CLUSTER_ID, SteppedNode

from danube_raft.errors import LeaseNotFound, Overloaded, Timeout, Uncertain
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.service import Quota

LOCK_NAME = "/locks/a"


@pytest.fixture
def node():
    """A node with the leases 1, 2 and 3, of which 1 holds the lock."""
    node = SteppedNode()
    for _ in range(3):
        node.call("lease_grant", 60_000)
    assert node.call("lock", LOCK_NAME, 1)[2:] == (fencing_token(node, 1), 0)
    return node


def fencing_token(node, lease):
    """Return the fencing token of a queue entry."""
    return node.kv.replica.machine.history.records[f"{LOCK_NAME}/{lease}"][2]


def take_response(node, request):
    """Return the status and result of the only response, or None if there is none yet."""
    replies = node.pop_replies(request)
    assert len(replies) <= 1
    return (replies[0][2], *replies[0][7:9]) if replies else None


def test_released_lock_goes_to_oldest_waiter(node):
    """The client that requested the lock first gets it, regardless of key order."""
    second_request = node.send("lock", LOCK_NAME, 3, 10_000)
    node.settle()
    third_request = node.send("lock", LOCK_NAME, 2, 10_000)
    node.settle()
    assert take_response(node, second_request) is take_response(node, third_request) is None
    node.call("delete", f"{LOCK_NAME}/1")
    node.settle()
    assert take_response(node, second_request) == (0, fencing_token(node, 3), 0)
    assert take_response(node, third_request) is None
    node.call("lease_revoke", 3)
    node.settle()
    assert take_response(node, third_request) == (0, fencing_token(node, 2), 0)


def test_timed_out_waiter_gets_its_queue_position(node):
    node.call("lock", LOCK_NAME, 2)
    third_request = node.send("lock", LOCK_NAME, 3, 500)
    node.settle()
    node.advance(499)
    assert take_response(node, third_request) is None
    node.advance(1)
    assert take_response(node, third_request) == (0, fencing_token(node, 3), 2)


def test_waiter_with_deleted_key_never_gets_lock(node):
    """The client has closed its connection and deleted its key; the node still has its request."""
    second_request = node.send("lock", LOCK_NAME, 2, 10_000)
    node.settle()
    node.call("delete", f"{LOCK_NAME}/2")
    node.settle()
    assert take_response(node, second_request)[0] == LeaseNotFound.code
    node.call("delete", f"{LOCK_NAME}/1")
    node.settle()
    assert node.call("range", LOCK_NAME)[2] == ()


def test_waiter_keeps_waiting_if_predecessor_leaves_but_holder_remains(node):
    node.call("lock", LOCK_NAME, 2)
    third_request = node.send("lock", LOCK_NAME, 3, 10_000)
    node.settle()
    node.call("delete", f"{LOCK_NAME}/2")
    node.settle()
    assert take_response(node, third_request) is None
    node.call("delete", f"{LOCK_NAME}/1")
    node.settle()
    assert take_response(node, third_request) == (0, fencing_token(node, 3), 0)


def test_leader_loss_fails_waiters_as_uncertain(node):
    """The node may be partitioned, and the other nodes may grant the lock to this client."""
    second_request = node.send("lock", LOCK_NAME, 2, 10_000)
    node.settle()
    node.kv.receive(CONSENSUS, node.kv.replica.role._replace(leader_id=0), 0)
    node.settle()
    assert take_response(node, second_request)[0] == Uncertain.code


def test_delayed_duplicate_request_does_not_reacquire_released_lock(node):
    """The client got no response from that node, acquired the lock through another, and has since deleted its key."""
    min_revision = (CLUSTER_ID, node.kv.replica.machine.revision)
    assert node.call("lock", LOCK_NAME, 2, min_revision=min_revision)[0] == 0
    node.call("delete", f"{LOCK_NAME}/2")
    assert node.call("lock", LOCK_NAME, 2, min_revision=min_revision)[0] == Timeout.code
    assert f"{LOCK_NAME}/2" not in node.kv.replica.machine.history.records


def test_lock_request_over_quota_after_its_key_is_written_fails_as_uncertain(node, monkeypatch):
    """The key is already in the queue. A client that saw a rejection would hold the lock unknowingly."""
    monkeypatch.setattr(Quota, "check", lambda *_: (_ for _ in ()).throw(Overloaded("full")))
    assert node.call("lock", LOCK_NAME, 2, 10_000)[0] == Uncertain.code
    assert fencing_token(node, 2)
