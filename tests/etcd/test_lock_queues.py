"""Lock and Election with long queues: the port's procedures against a stepped cluster, without sockets."""

import random
from collections import deque

import pytest
from line_counter import count_executed_lines
from stepped_cluster import ClusterNode, SteppedCluster
from stepped_node import ENVELOPE

from danube_raft.config import Config
from danube_raft.grpc.call import Status
from danube_raft.node.etcd import election, locks, messages
from danube_raft.node.etcd.records import EtcdError
from danube_raft.node.etcd.service import Client
from danube_raft.node.transport.node_link import CONNECTION_LOST_REPLY
from danube_raft.wire.client import REPLY_REQUEST_ID

SETTLE_MS = 10
NAME = b"job"
FIRST_LEASE = 0x1000
"""All lease IDs have four digits, so no key is a prefix of another key."""
JOIN_METHODS = {
    "Lock": (locks.lock, messages.METHODS["/v3lockpb.Lock/Lock"].request),
    "Campaign": (election.campaign, messages.METHODS["/v3electionpb.Election/Campaign"].request),
}
LeaderRequest = messages.METHODS["/v3electionpb.Election/Leader"].request


class SteppedLink:
    """A `NodeLink` to a stepped node."""

    def __init__(self, node):
        self.node = node
        self._callbacks = {}

    def request(self, user, op, arguments, on_reply, consistency, timeout_ms):
        request_id = self.node.send(op, *arguments, consistency=consistency, timeout_ms=timeout_ms)
        self._callbacks[request_id] = on_reply
        return request_id

    def abandon(self, request_id):
        self._callbacks.pop(request_id)(CONNECTION_LOST_REPLY)

    def deliver_replies(self):
        replies = self.node.replies.pop(ENVELOPE, [])
        for reply in replies:
            if on_reply := self._callbacks.pop(reply[REPLY_REQUEST_ID], None):
                on_reply(reply)
        return bool(replies)


class Contenders:
    """Clients of one lock, each with a lease, spread over three nodes."""

    def __init__(self, method, lease_count):
        self.cluster = SteppedCluster([ClusterNode(node_id, Config(), 1_000) for node_id in (1, 2, 3)], 1_000)
        self.leader = self.cluster.await_leader()
        self.cluster.advance(1_000)
        self.links = [SteppedLink(node) for node in self.cluster.running_nodes()]
        self._service, self._request_type = JOIN_METHODS[method]
        self.acquired, self.errors, self.executions = [], {}, {}
        self.leases = range(FIRST_LEASE, FIRST_LEASE + lease_count)
        for lease in self.leases:
            self.leader.send("lease_grant", 3_600_000, lease)
        self.settle()

    def settle(self):
        """The clock must advance, because followers learn of commits after a delay and reads may be deferred."""
        self.cluster.advance(SETTLE_MS)
        while sum(link.deliver_replies() for link in self.links):
            self.cluster.advance(SETTLE_MS)

    def join(self, lease):
        self.executions[lease] = Client(self.links[lease % 3], b"").run(
            self._service(self._request_type(name=NAME, lease=lease)),
            lambda _: self.acquired.append(lease),
            lambda error: self.errors.update({lease: error.status}),
        )

    def write(self, *request):
        self.leader.send(*request)
        self.settle()

    def leave(self, lease):
        self.write("delete", locks.waiter_key(NAME, lease))

    def read_leader(self):
        """Return the leader's key according to Leader, or the error."""
        outcomes = []
        Client(self.links[0], b"").run(election.get_leader(LeaderRequest(name=NAME)), outcomes.append, outcomes.append)
        self.settle()
        (outcome,) = outcomes
        return outcome if isinstance(outcome, EtcdError) else outcome.kv.key


def count_lines_of_handovers(method, waiter_count):
    """In each round, the holder and a waiter in the middle leave and join again, and a client calls Leader."""
    contenders = Contenders(method, waiter_count + 1)
    for lease in contenders.leases:
        contenders.join(lease)
    contenders.settle()
    records = contenders.leader.machine.history.records
    queue = deque(sorted(contenders.leases, key=lambda lease: records[locks.waiter_key(NAME, lease).decode()][2]))
    holders = [queue[0]]

    def hand_over():
        for _ in range(5):
            holder, waiter = queue.popleft(), queue[len(queue) // 2]
            contenders.leave(holder)
            holders.append(queue[0])
            assert contenders.read_leader() == locks.waiter_key(NAME, queue[0])
            contenders.executions[waiter].cancel()
            contenders.settle()
            queue.remove(waiter)
            for lease in (holder, waiter):
                contenders.join(lease)
                contenders.settle()
                queue.append(lease)

    # The first write makes each node check the permissions of its polls once.
    contenders.write("put", "/warm", b"")
    line_count = count_executed_lines(hand_over)
    assert contenders.acquired == holders
    return line_count


@pytest.mark.parametrize("method", JOIN_METHODS)
def test_handover_costs_the_same_with_1000_waiters_as_with_10(method):
    """The lines of the port's procedures and of all three nodes count."""
    assert count_lines_of_handovers(method, 1_000) < 1.05 * count_lines_of_handovers(method, 10)


def test_idle_waiter_costs_the_same_in_long_queue_as_in_short_queue():
    def count_lines_per_waiter(waiter_count):
        contenders = Contenders("Lock", waiter_count + 1)
        for lease in contenders.leases:
            contenders.join(lease)
        contenders.settle()
        contenders.cluster.advance(locks.LONG_POLL_TIMEOUT_MS)
        line_count = count_executed_lines(contenders.settle)
        assert (len(contenders.acquired), contenders.errors) == (1, {})
        return line_count / waiter_count

    assert 100 < count_lines_per_waiter(300) < 1.2 * count_lines_per_waiter(30)


@pytest.mark.parametrize("seed", range(3))
def test_lock_passes_in_fifo_order_among_service_calls_and_plain_keys(seed):
    """Plain keys stand for the Go client's recipes and for locks with nested names. They leave like any waiter."""
    rng, contenders = random.Random(seed), Contenders("Lock", 60)
    queue, expected_holders = {}, []
    """By key, in queue order: the lease of a call that has not returned yet, or None."""
    for step in range(250):
        lease = rng.choice(contenders.leases)
        key = locks.waiter_key(NAME, lease)
        choice = rng.random() * (0.6 if step < 40 else 1)
        if choice < 0.45 and queue.get(key) is None:
            contenders.join(lease)
            contenders.settle()
            queue[key] = lease
        elif choice < 0.6:
            key = rng.choice((key, locks.waiter_key(NAME + b"/nested", lease)))
            contenders.write("put", key, b"")
            queue.setdefault(key, None)
        elif choice < 0.95 and queue:
            key = rng.choice([key for key, waiting_lease in queue.items() if waiting_lease is None])
            contenders.write("delete", key)
            del queue[key]
        else:
            contenders.write("compact", contenders.leader.machine.revision)
        head_key = next(iter(queue), None)
        if queue.get(head_key) is not None:
            expected_holders.append(queue[head_key])
            queue[head_key] = None
        assert (contenders.acquired, contenders.errors) == (expected_holders, {})
    assert len(expected_holders) > 10


def test_waiter_whose_lease_is_revoked_fails_and_is_skipped():
    contenders = Contenders("Lock", 30)
    for lease in contenders.leases:
        contenders.join(lease)
        contenders.settle()
    first, second, third, *_ = contenders.leases
    contenders.write("lease_revoke", second)
    assert contenders.acquired == [first]
    contenders.leave(first)
    assert (contenders.acquired, contenders.errors) == ([first, third], {second: Status.NOT_FOUND})


def test_waiters_keep_their_order_across_failover():
    contenders = Contenders("Lock", 90)
    old_leader = contenders.leader
    leases = [lease for lease in contenders.leases if contenders.links[lease % 3].node is not old_leader]
    for lease in leases:
        contenders.join(lease)
        contenders.settle()
    contenders.cluster.down.add(old_leader.node_id)
    contenders.leader = contenders.cluster.await_leader()
    for count, lease in enumerate(leases, 1):
        assert contenders.acquired == leases[:count]
        contenders.leave(lease)
    assert contenders.errors == {}


def test_name_with_too_many_keys_is_rejected_and_waiter_leaves(monkeypatch):
    monkeypatch.setattr("danube_raft.kv.lock_index.MAX_KEYS_PER_ETCD_LOCK", 2)
    contenders = Contenders("Lock", 3)
    for lease in contenders.leases:
        contenders.join(lease)
        contenders.settle()
    assert contenders.errors == {contenders.leases[2]: Status.RESOURCE_EXHAUSTED}
    assert contenders.read_leader() == locks.waiter_key(NAME, FIRST_LEASE)
    contenders.write("put", NAME + b"/other", b"")
    assert contenders.read_leader().status == Status.RESOURCE_EXHAUSTED
