"""Polls are limited like watches, and a poll with `current` fails if, and only if, its node stays behind."""

import random
from itertools import pairwise

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader, Overloaded
from danube_raft.node.handler import CLIENTS, KV, ClientDisconnected, FromClient
from danube_raft.wire import local
from danube_raft.wire.client import LINEARIZABLE, REPLY_RESULT, REPLY_STATUS, STALE, pack_request
from danube_raft.wire.status import CLIENT_CONNECTIONS
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.stepped.stepped_node import SteppedNode
from tests.support.suite.seeds import series

CURRENT = False, False, True, True, False, True
"""The default options of a poll, and then `current`."""
POLL_MS = 30_000


def start_cluster():
    cluster = SteppedCluster([MemoryNode(node_id, Config(), 1_000) for node_id in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    cluster.advance(1_000)
    return cluster, leader, cluster.nodes[leader.node_id % 3 + 1]


def start_poll(node, wait_ms=POLL_MS, options=CURRENT, consistency=None):
    return node.send("watch_poll", "/a", node.machine.revision, wait_ms, *options, consistency=consistency)


def pop_statuses(node, request_id):
    return [reply[REPLY_STATUS] for reply in node.pop_replies(request_id)]


@pytest.mark.parametrize("seed", series(2, long=30))
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.slow
def test_partitioned_node_ends_only_current_polls(role, seed):
    cluster, leader, follower = start_cluster()
    node = leader if role == "leader" else follower
    poll_id = start_poll(node)
    other_ids = [start_poll(node, options=(), consistency=level) for level in (LINEARIZABLE, None, STALE)]
    cluster.advance(random.Random(seed).randrange(1, 5_000))
    cluster.partitioned.add(node.node_id)
    cluster.advance(2_500)
    assert pop_statuses(node, poll_id) == []
    cluster.advance(600)
    assert pop_statuses(node, poll_id) == [NoLeader.code]
    cluster.advance(POLL_MS)
    for other_id in other_ids:
        assert [reply[REPLY_RESULT:] for reply in node.pop_replies(other_id)] == [((), node.machine.revision, False)]


@pytest.mark.parametrize("partitioned_at", range(2_100, 4_100, 300))
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_short_polls_notice_a_partition_as_soon_as_a_long_poll(role, partitioned_at):
    cluster, leader, follower = start_cluster()
    node = leader if role == "leader" else follower
    poll_id = start_poll(node, wait_ms=2_000)
    for now in range(0, partitioned_at + 3_100, 100):
        if now == partitioned_at:
            cluster.partitioned.add(node.node_id)
        cluster.advance(100)
        statuses = pop_statuses(node, poll_id)
        if statuses == [NoLeader.code]:
            assert now >= partitioned_at
            return
        if statuses:
            poll_id = start_poll(node, wait_ms=2_000)
    pytest.fail("the node still holds the poll")


def test_node_that_has_a_leader_but_applies_nothing_ends_polls(monkeypatch):
    cluster, leader, follower = start_cluster()
    poll_id = start_poll(follower)
    cluster.advance(1_000)
    monkeypatch.setitem(follower.kv._message_handlers, local.Committed, [])
    cluster.call(leader, "put", "/a", b"")
    cluster.advance(3_100)
    assert follower.kv.replica.leader_id == leader.node_id
    assert pop_statuses(follower, poll_id) == [NoLeader.code]


@pytest.mark.parametrize("seed", series(4, long=100))
@pytest.mark.slow
def test_election_ends_no_poll(seed):
    cluster, leader, follower = start_cluster()
    poll_id = start_poll(follower)
    cluster.advance(random.Random(seed).randrange(1, 5_000))
    cluster.partitioned.add(leader.node_id)
    cluster.advance(POLL_MS)
    (reply,) = follower.pop_replies(poll_id)
    assert reply[REPLY_RESULT:] == ((), follower.machine.revision, False, 1)


def test_node_without_a_leader_holds_a_new_poll_and_confirms_none():
    cluster, _, follower = start_cluster()
    cluster.partitioned.add(follower.node_id)
    cluster.advance(10_000)
    long_id, short_id = start_poll(follower), start_poll(follower, wait_ms=1_000)
    cluster.advance(1_900)
    assert pop_statuses(follower, short_id) == [NoLeader.code]
    assert pop_statuses(follower, long_id) == []
    cluster.advance(600)
    assert pop_statuses(follower, long_id) == [NoLeader.code]


def test_rounds_run_only_for_current_polls():
    node = SteppedNode()
    for options, has_rounds in (((), False), (CURRENT, True), ((), False)):
        node.sent.clear()
        start_poll(node, 5_000, options)
        node.advance(6_000)
        assert (node.sent[local.ReadIndex] > 0) == has_rounds


def test_current_poll_ends_before_its_revision_is_compacted():
    cluster, leader, follower = start_cluster()

    def write(count):
        for _ in range(count):
            cluster.call(leader, "put", "/other", b"")
        cluster.advance(3_100)

    write(10)
    poll_id, other_id = start_poll(follower), start_poll(follower, options=())
    cluster.call(leader, "compact", 2)
    write(5)
    assert pop_statuses(follower, poll_id) == []
    write(10)
    (reply,) = follower.pop_replies(poll_id)
    assert reply[REPLY_RESULT:][:3] == ((), leader.machine.revision, False)
    assert pop_statuses(follower, other_id) == []


@pytest.mark.parametrize(("connection_count", "spread_ms"), [(0, 1), (2_000, 2_000), (10_000, 25_000)])
def test_result_spreads_the_reconnects_of_many_clients(connection_count, spread_ms):
    node = SteppedNode()
    node.kv.replica.counters[CLIENT_CONNECTIONS] = connection_count
    assert node.call("watch_poll", "/a", 0, 0, *CURRENT)[-1] == spread_ms


def send_polls(node, connection, count, prefix="/a"):
    body = pack_request("watch_poll", 1, prefix, node.machine.revision, POLL_MS) * count
    node._queues[KV].append((CLIENTS, FromClient((connection, b""), body)))


def count_statuses(node, status):
    return sum(reply[REPLY_STATUS] == status for replies in node.replies.values() for reply in replies)


def test_polls_of_many_connections_leave_the_queues_to_other_requests():
    node = SteppedNode(Config(waiting_max_commands=8, turn_work_max=100))
    node.kv.replica.counters[CLIENT_CONNECTIONS] = 100
    for _ in range(3):
        for number in range(100):
            send_polls(node, b"%d" % number, 2)
        for _ in range(200):
            node.step(KV)
        assert node.kv.report(node.now)["watchers"] == 200
        node.send("put", "/a", b"")
        for _ in range(2):
            node.send("range", "/")
        node.settle()
    assert (count_statuses(node, 0), count_statuses(node, Overloaded.code)) == (3 * 203, 0)


@pytest.mark.parametrize(("prefix", "parked_count"), [("/a", 5 + 2), (("/a", *[f"/{n}" * 500 for n in range(9)]), 2)])
def test_polls_beyond_the_limit_of_watches_count_as_pending_requests(prefix, parked_count):
    node = SteppedNode(Config(waiting_max_commands=8, watches_per_connection_max=5))
    for _ in range(2):
        node.replies.clear()
        send_polls(node, b"greedy", 20, prefix)
        node.settle()
        assert count_statuses(node, Overloaded.code) == 20 - parked_count
        node.advance(POLL_MS)
        assert count_statuses(node, 0) == parked_count


def test_connections_that_close_at_once_park_one_poll_each_beyond_the_limits():
    node = SteppedNode(Config(waiting_max_commands=8, watches_per_connection_max=5))
    node.kv.replica.counters[CLIENT_CONNECTIONS] = 1_000
    for number in range(100):
        send_polls(node, b"%d" % number, 5)
    node.settle()
    assert node.kv.report(node.now)["watchers"] <= 8 + 8 + 2 * 100


def test_polls_of_closed_connections_are_bounded_by_the_open_connections():
    node = SteppedNode(Config(waiting_max_commands=8))
    node.kv.replica.counters[CLIENT_CONNECTIONS] = 10
    for number in range(100):
        send_polls(node, b"%d" % number, 1)
    node.settle()
    assert sum(request.is_exempt for request in node.kv._polls.parked.waiters()) == 8 + 2 * 10


def test_queued_polls_of_a_closed_connection_are_dropped():
    node = SteppedNode(Config(turn_work_max=100))
    node.call("put", "/a", b"")
    node._queues[KV].append((CLIENTS, FromClient((b"gone", b""), pack_request("watch_poll", 1, "/a", 1) * 50)))
    node._queues[KV].append((CLIENTS, ClientDisconnected(b"gone")))
    node.settle()
    assert 0 < count_statuses(node, 0) < 10
    assert node.kv._polls._exempt_total == 0


def test_event_for_many_polls_leaves_iterations_to_writes():
    node = SteppedNode()
    for number in range(500):
        send_polls(node, b"%d" % number, 1)
    node.settle()
    node.send("put", "/a", b"")
    response_counts = [0]
    while response_counts[-1] < 500:
        for name in node.handlers:
            node.step(name)
        response_counts.append(count_statuses(node, 0))
    assert max(later - earlier for earlier, later in pairwise(response_counts)) <= 110
