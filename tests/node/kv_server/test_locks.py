"""A lock request waits on the node until it holds the lock, and never acquires it for a client that has given up."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import LeaseNotFound, Overloaded, Timeout, Uncertain
from danube_raft.node.handler import CONSENSUS
from danube_raft.node.kv_server.clients.queues import QueueLimit
from danube_raft.node.kv_server.data.locks import INDEX_SWEEP_INTERVAL_MS, LockService
from danube_raft.wire.transactions import RangeStep
from tests.support.stepped.stepped_node import CLUSTER_ID, SteppedNode
from tests.support.suite.line_counter import count_executed_lines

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
    monkeypatch.setattr(QueueLimit, "check", lambda *_: (_ for _ in ()).throw(Overloaded("full")))
    assert node.call("lock", LOCK_NAME, 2, 10_000)[0] == Uncertain.code
    assert fencing_token(node, 2)


@pytest.mark.slow
@pytest.mark.parametrize("waiting_max_commands", [10_000, 2_000])
def test_handover_costs_the_same_with_1000_clients_as_with_10(waiting_max_commands):
    """With the lower limit, the waiters exceed one client's share, so the quota counts them by owner."""

    def count_lines_of_handovers(client_count):
        node = SteppedNode(Config(waiting_max_commands=waiting_max_commands))
        envelopes = {lease: (b"client %d" % lease, b"") for lease in range(1_000, 1_000 + client_count)}
        for _ in range(max(envelopes)):
            node.call("lease_grant", 60_000)
        requests = {
            lease: node.send("lock", LOCK_NAME, lease, 10_000, envelope=envelopes[lease]) for lease in envelopes
        }
        node.settle()

        def hand_over():
            for lease in range(1_000, 1_005):
                assert node.pop_replies(requests[lease + 1], envelopes[lease + 1]) == []
                (reply,) = node.pop_replies(requests[lease], envelopes[lease])
                assert reply[7:] == (fencing_token(node, lease), 0)
                node.call("delete", f"{LOCK_NAME}/{lease}")
                node.send("lock", LOCK_NAME, lease, 10_000, envelope=envelopes[lease])
                node.settle()

        return count_executed_lines(hand_over)

    assert count_lines_of_handovers(1_000) < 1.2 * count_lines_of_handovers(10)


def test_request_that_stops_waiting_frees_its_share_of_quota():
    node = SteppedNode(Config(waiting_max_commands=8))
    for _ in range(5):
        node.call("lease_grant", 60_000)

    def lock(lease):
        request = node.send("lock", LOCK_NAME, lease, 10_000)
        node.settle()
        response = take_response(node, request)
        return "waiting" if response is None else response[0]

    assert [lock(lease) for lease in (1, 2, 3, 4)] == [0, "waiting", "waiting", Uncertain.code]
    node.call("delete", f"{LOCK_NAME}/1")
    assert [lock(lease) for lease in (4, 5)] == ["waiting", Uncertain.code]


def test_lock_waiter_reveals_no_key_outside_its_prefix(node):
    """The request needs permission only on the prefix."""
    node.call("put", "/secret", b"")
    assert node.call("lock_waiter", LOCK_NAME + "/", "/secret")[2:] == (None, None)


def test_read_only_transaction_finds_a_predecessor_in_the_index(node):
    node.call("txn", (), tuple(("put", f"/q/{number}", b"") for number in range(30)))
    for key in ("/q/b", "/q/a"):
        node.call("put", key, b"")
    step = RangeStep("/q/", 1, order="create_revision", descending=True, max_create_revision=node.machine.revision - 1)
    assert node.call("read_txn", (), (step.to_step(),))[3] == (((node.machine.history.records["/q/b"],), True),)
    assert len(node.machine.lock_index) == 1


@pytest.mark.slow
def test_index_survives_compaction_and_drops_unused_queue():
    node = SteppedNode()
    (index,) = [service._index for service in node.kv.replica.timers if isinstance(service, LockService)]
    for number in range(30):
        node.call("put", f"/q/{number}", b"")
    assert node.call("lock_waiter", "/q/", "/q/10")[3] == "/q/9"
    node.call("delete", "/q/9")
    node.call("compact", node.machine.revision)
    assert node.call("lock_waiter", "/q/", "/q/10")[3] == "/q/8"
    assert (len(index), index.sorted_key_count) == (1, 30)
    node.advance(2 * INDEX_SWEEP_INTERVAL_MS)
    assert len(index) == 0
