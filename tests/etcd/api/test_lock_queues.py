"""Lock and Election with long queues: the port's procedures against a stepped cluster, without sockets."""

import itertools
import random
from collections import deque
from functools import partial
from types import SimpleNamespace

import pytest

from danube_raft.config import Config
from danube_raft.etcd.api import election, locks, messages, queue_scan
from danube_raft.etcd.api.client import Client
from danube_raft.etcd.api.procedure import NodeRequest
from danube_raft.etcd.api.records import EtcdError, translate_error
from danube_raft.etcd.grpc.call import Status
from danube_raft.kv import lock_index
from danube_raft.wire.byte_key import key_bytes
from danube_raft.wire.client import REPLY_REVISION, REPLY_STATUS
from danube_raft.wire.key_operations import CompactOp, DeleteOp, PutOp
from danube_raft.wire.records import KEY
from danube_raft.wire.transactions import PutStep, TxnOp
from tests.etcd.api.stepped_link import SteppedLink
from tests.support.stepped.authenticated_kv import AuthenticatedKv
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_kv import put
from tests.support.stepped.stepped_node import ENVELOPE, SteppedNode
from tests.support.suite.line_counter import count_executed_lines
from tests.support.suite.seeds import is_long_run, series

SETTLE_MS = 10
LONG_QUEUE = 1_000 if is_long_run() else 300
NAME = b"job"
PREFIX = NAME + b"/"
FIRST_LEASE = 0x1000
"""All lease IDs have four digits, so no key is a prefix of another key."""
JOIN_METHODS = {
    "Lock": (locks.lock, messages.METHODS["/v3lockpb.Lock/Lock"].request),
    "Campaign": (election.campaign, messages.METHODS["/v3electionpb.Election/Campaign"].request),
}
LeaderRequest = messages.METHODS["/v3electionpb.Election/Leader"].request


@pytest.fixture
def small_index(monkeypatch):
    monkeypatch.setattr(lock_index, "MAX_KEYS_PER_QUEUE", 2)


class Contenders:
    """Clients of one lock, each with a lease, spread over three nodes."""

    def __init__(self, method, lease_count):
        self.cluster = SteppedCluster([MemoryNode(node_id, Config(), 1_000) for node_id in (1, 2, 3)], 1_000)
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


@pytest.mark.slow
@pytest.mark.parametrize("method", JOIN_METHODS)
def test_handover_costs_the_same_in_long_queue_as_in_short_queue(method):
    """The lines of the port's procedures and of all three nodes count."""
    assert count_lines_of_handovers(method, LONG_QUEUE) < 1.01 * count_lines_of_handovers(method, 10)


@pytest.mark.slow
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

    assert 100 < count_lines_per_waiter(LONG_QUEUE) < 1.2 * count_lines_per_waiter(30)


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(1, long=10))
@pytest.mark.parametrize("max_indexed_keys", [20, 1_000])
def test_lock_passes_in_fifo_order_among_service_calls_and_plain_keys(seed, max_indexed_keys, monkeypatch):
    """Plain keys stand for the Go client's recipes and for locks with nested names. They leave like any waiter."""
    monkeypatch.setattr(lock_index, "MAX_KEYS_PER_QUEUE", max_indexed_keys)
    rng, contenders = random.Random(seed), Contenders("Lock", 60)
    queue, expected_holders = {}, []
    """By key, in queue order: the lease of a call that has not returned yet, or None."""
    for step in range(1_000):
        if step >= 250 and len(expected_holders) > 10:
            break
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("method", JOIN_METHODS)
@pytest.mark.parametrize("partitioned_node_id", [1, 2, 3])
def test_waiters_keep_their_order_across_long_partition(method, partitioned_node_id):
    """Each node has a waiter. A call that failed without a quorum would leave its key behind, and block the queue."""
    contenders = Contenders(method, 4)
    for lease in contenders.leases:
        contenders.join(lease)
        contenders.settle()
    for partitioned_node_ids, duration_ms in (({partitioned_node_id}, 3 * locks.LONG_POLL_TIMEOUT_MS), (set(), 3_000)):
        contenders.cluster.partitioned = partitioned_node_ids
        for _ in range(duration_ms // 1_000):
            contenders.cluster.advance(1_000)
            contenders.settle()
    contenders.leader = contenders.cluster.await_leader()
    for count, lease in enumerate(contenders.leases, 1):
        assert (contenders.acquired, contenders.errors) == (list(contenders.leases[:count]), {})
        contenders.leave(lease)


# ---------------------------------------------------------------- queues that are too long for the index


def send_directly(node):
    """Return a function that sends a procedure's request to a single node, and returns the reply."""

    def send(request):
        operation = request.operation
        node.send(operation.declaration.name, *operation, consistency=request.consistency)
        node.settle()
        node.advance(SETTLE_MS)
        (reply,) = node.replies.pop(ENVELOPE)
        return reply

    return send


def run_search(procedure, send):
    """Return the record, the predecessor's key and the revision that a search finds."""
    request = next(procedure)
    try:
        while True:
            reply = send(request)
            request = procedure.throw(translate_error(reply)) if reply[REPLY_STATUS] else procedure.send(reply)
    except StopIteration as stop:
        (record, predecessor_key), reply = stop.value
        return record, predecessor_key and key_bytes(predecessor_key), reply[REPLY_REVISION]


def start_node_with_queue(*keys, page_size=2):
    node = SteppedNode(Config(page_max_records=page_size))
    node.advance(1_000)
    for key in keys:
        write(node, PutOp(key=key, value=b""))
    return node


def write(node, operation):
    assert send_directly(node)(NodeRequest(operation))[REPLY_STATUS] == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_scan_equals_index_on_random_queue(seed, monkeypatch):
    """Keys that are created in one transaction tie on their create revision. Some keys are not UTF-8."""
    rng = random.Random(seed)
    node = start_node_with_queue(NAME, NAME + b"0", page_size=seed + 1)
    suffixes = (b"", b"1", b"10", b"2", b"a/b", b"z", "é".encode(), "\U0001f600".encode(), b"\x80", b"\xd0", b"\xff")
    keys = [PREFIX + suffix for suffix in suffixes]
    predecessors = set()
    for _ in range(25):
        for key in (None, *rng.sample(keys, 3)):
            monkeypatch.setattr(lock_index, "MAX_KEYS_PER_QUEUE", len(keys))
            indexed_result = run_search(locks.find_waiter(NAME, key), send_directly(node))
            monkeypatch.setattr(lock_index, "MAX_KEYS_PER_QUEUE", -1)
            assert run_search(locks.find_waiter(NAME, key), send_directly(node)) == indexed_result
            predecessors.add(indexed_result[1])
        steps = [
            PutStep(key=key, value=rng.randbytes(2)).to_step(locks.PUT_ARGUMENT_COUNT)
            if rng.random() < 0.65
            else DeleteOp(key=key).to_step(0)
            for key in rng.sample(keys, rng.randint(1, 5))
        ]
        write(node, TxnOp(compare=(), then=tuple(steps)))
    assert len(predecessors) > 5


@pytest.mark.parametrize("key", [None, PREFIX + b"a"])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_scan_reads_one_revision_and_restarts_after_compaction(key, is_compacted):
    """The holder, which is on the last page, leaves after the first page."""
    node = start_node_with_queue(*(PREFIX + suffix for suffix in (b"z", b"a", b"b", b"c")))
    send = send_directly(node)
    result_before = run_search(locks.find_waiter(NAME, key), send)

    def send_after_handover(request):
        if getattr(request.operation, "token", None) and node.machine.revision == result_before[-1]:
            write(node, DeleteOp(key=PREFIX + b"z"))
            if is_compacted:
                write(node, CompactOp(revision=node.machine.revision))
        return send(request)

    result = run_search(queue_scan.scan_queue(PREFIX, key), send_after_handover)
    result_after = run_search(locks.find_waiter(NAME, key), send)
    assert result_before[:2] != result_after[:2]
    assert result == (result_after if is_compacted else result_before)


def test_scan_fails_if_each_attempt_is_compacted():
    node = start_node_with_queue(PREFIX + b"a")
    first_revision = node.machine.revision

    def send_after_compaction(request):
        if request.operation.revision:
            write(node, PutOp(key="other", value=b""))
            write(node, CompactOp(revision=node.machine.revision))
        return send_directly(node)(request)

    with pytest.raises(EtcdError, match="compacted"):
        run_search(queue_scan.scan_queue(PREFIX, None), send_after_compaction)
    assert node.machine.revision == first_revision + 1 + queue_scan.MAX_SCAN_RESTARTS


@pytest.mark.usefixtures("small_index")
@pytest.mark.parametrize("key", [None, PREFIX + b"b"])
def test_scan_needs_only_read_permission_on_the_queue(tmp_path, key):
    node = AuthenticatedKv(tmp_path, page_max_records=2)
    for suffix in "abcd":
        node.commit(put(node.machine.applied_index + 1, PREFIX.decode() + suffix))
    request_ids = itertools.count(100)

    def send_as(access_key, request):
        operation, request_id = request.operation, next(request_ids)
        node.send_and_run(operation.declaration.name, request_id, *operation, key=access_key, consistency="stale")
        ((status, *revision_and_result),) = node.replies(request_id)
        return (1, request_id, status, 1, 1, 1, *revision_and_result)

    send_as_reader = partial(send_as, node.add_user("reader", read=("job/*",)))
    send_as_outsider = partial(send_as, node.add_user("outsider", read=("job/b",)))
    record, predecessor_key, _ = run_search(locks.find_waiter(NAME, key), send_as_reader)
    assert (record[KEY], predecessor_key) == (("job/b", b"job/a") if key else ("job/a", None))
    for search in (locks.find_waiter(NAME, key), queue_scan.scan_queue(PREFIX, key)):
        with pytest.raises(EtcdError, match="permission denied"):
            run_search(search, send_as_outsider)


@pytest.mark.usefixtures("small_index")
@pytest.mark.parametrize("method", JOIN_METHODS)
def test_leader_and_observe_follow_queue_that_exceeds_index(method):
    contenders = Contenders(method, 8)
    leases = contenders.leases[::-1]
    for lease in leases:
        contenders.join(lease)
        contenders.settle()
    responses = []
    call = SimpleNamespace(exchange=SimpleNamespace(is_finished=False), send=responses.append)
    election.Observer(call, Client(contenders.links[0], b""), NAME).poll()
    keys = [locks.waiter_key(NAME, lease) for lease in leases]
    for count, lease in enumerate(leases, 1):
        assert contenders.read_leader() == keys[count - 1]
        assert [messages.LeaderResponse.FromString(response).kv.key for response in responses] == keys[:count]
        assert contenders.acquired == list(leases[:count])
        contenders.leave(lease)
    assert contenders.read_leader().status == Status.NOT_FOUND


@pytest.mark.slow
@pytest.mark.usefixtures("small_index")
def test_waiter_rescans_only_after_it_or_its_predecessor_leaves():
    contenders = Contenders("Campaign", 6)
    for lease in contenders.leases:
        contenders.join(lease)
        contenders.settle()
    holder_key = locks.waiter_key(NAME, FIRST_LEASE)
    for link in contenders.links:
        link.op_names.clear()
    contenders.write("put", holder_key, b"proclaimed")
    contenders.write("put", holder_key + b"0", b"")
    contenders.write("delete", holder_key + b"0")
    contenders.cluster.advance(locks.LONG_POLL_TIMEOUT_MS)
    contenders.settle()
    assert set().union(*(link.op_names for link in contenders.links)) == {"get", "watch_poll"}
    contenders.write("lease_revoke", contenders.leases[-1])
    contenders.cluster.advance(locks.LONG_POLL_TIMEOUT_MS)
    contenders.settle()
    assert (contenders.acquired, contenders.errors) == ([FIRST_LEASE], {contenders.leases[-1]: Status.NOT_FOUND})
