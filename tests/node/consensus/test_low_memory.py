"""A store that fills the memory of a voter: the cluster rejects growth, and a delete makes room."""

import random
from itertools import count

import pytest

from danube_raft.config import MIB, Config
from danube_raft.errors import LeaseExists, NoSpace, Overloaded
from danube_raft.kv.record import MEMORY_BYTES_PER_LEASE
from danube_raft.node.condition import fault_reasons
from danube_raft.node.consensus.faults.memory_capacity import REPORT_LIFETIME_MS
from danube_raft.node.kv_server.cleanup import retention
from danube_raft.node.system.memory import MemoryLimit
from danube_raft.wire.client import REPLY_STATUS
from danube_raft.wire.lease_operations import LeaseGrantOp
from danube_raft.wire.limits import BACKUP_LEASE_ID
from danube_raft.wire.records import VALUE
from danube_raft.wire.transactions import DeleteRangeStep
from danube_raft.wire.watch_operations import WatchOp
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.suite.seeds import series

CAPACITY_BYTES = 2 * MIB
SMALL_LIMIT = MemoryLimit(16 * CAPACITY_BYTES, "cgroup")
LARGE_LIMIT = MemoryLimit(1 << 34, "RAM", 1 << 33)
VALUE_BYTES = 64 << 10
MAX_STORE_BYTES = CAPACITY_BYTES + 3 * (VALUE_BYTES + 1_024)
"""The capacity, and one write per node."""


class LimitedNode(MemoryNode):
    """A node whose host has the memory limit `limit`."""

    limit = LARGE_LIMIT

    def read_memory_limit(self):
        return self.limit

    def kv_status(self):
        return self.kv.report(self.now)


def start_cluster(**settings):
    """Return a cluster, its leader, a follower with little memory, and the other follower."""
    cluster = SteppedCluster([LimitedNode(node_id, Config(**settings), 1_000) for node_id in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    small_node, other_node = (node for node in cluster.running_nodes() if node is not leader)
    small_node.limit = SMALL_LIMIT
    cluster.advance(2_000)
    return cluster, leader, small_node, other_node


def put(cluster, node, key):
    return cluster.call(node, "put", key, bytes(VALUE_BYTES))[0]


def fill(cluster, node):
    statuses = [put(cluster, node, f"/fill/{number}") for number in range(40)]
    assert statuses == [0] * 32 + [NoSpace.code] * 8
    cluster.advance(500)


def test_smallest_follower_limits_the_writes_of_every_node():
    cluster, leader, small_node, _ = start_cluster()
    fill(cluster, leader)
    for node in cluster.running_nodes():
        status, _, message, *_ = cluster.call(node, "put", "/small", b"v")
        assert status == NoSpace.code
        assert message.startswith(
            f"not enough memory: node {small_node.node_id} cannot hold a store of more than 2 MiB"
        )
        assert fault_reasons(node.kv_status()) == [message]
        assert cluster.call(node, "get", "/fill/0")[0] == 0


@pytest.mark.slow
def test_small_keys_fill_the_memory_at_the_reported_capacity():
    cluster, leader, _, _ = start_cluster()
    for number in range(70):
        puts = [("put", f"/{number}/{index}", b"") for index in range(100)]
        status = cluster.call(leader, "txn", (), puts, ())[0]
    report = leader.kv_status()
    assert status == NoSpace.code
    assert report["state_memory_bytes"] == leader.machine.memory_bytes
    assert CAPACITY_BYTES <= report["state_memory_bytes"] < MAX_STORE_BYTES
    assert report["memory_capacity_bytes"] <= report["state_bytes"] < CAPACITY_BYTES / 4


@pytest.mark.slow
def test_leases_that_fill_the_memory_are_named():
    cluster, leader, _, _ = start_cluster()
    for _ in range(CAPACITY_BYTES // MEMORY_BYTES_PER_LEASE):
        for node in cluster.running_nodes():
            node.kv.replica.machine.leases.grant(1 << 30, 0, "")
    cluster.advance(2_000)
    status, _, message, *_ = cluster.call(leader, "put", "/small", b"v")
    assert status == NoSpace.code
    assert "most of the store is leases" in message
    assert "delete keys" not in message
    assert fault_reasons(leader.kv_status()) == [message]


def test_burst_of_transactions_with_small_keys_stays_within_capacity():
    cluster, leader, _, _ = start_cluster()
    for number in range(80):
        leader.send("txn", (), [("put", f"/{number}/{index}", b"") for index in range(100)], ())
    cluster.advance(100)
    assert 0 < leader.kv_status()["state_memory_bytes"] < MAX_STORE_BYTES


def test_backup_lease_is_granted_near_and_at_the_capacity():
    cluster, leader, _, other_node = start_cluster()

    def send_grant(node, lease_id):
        return node.send("lease_grant", *LeaseGrantOp(ttl_ms=60_000, id=lease_id).to_wire())

    requests = [leader.send("put", "/large", bytes(MIB)), send_grant(leader, 5), send_grant(leader, BACKUP_LEASE_ID)]
    cluster.advance(100)
    assert [leader.pop_replies(request)[0][REPLY_STATUS] for request in requests] == [0, Overloaded.code, 0]
    assert cluster.call(leader, "put", "/last", bytes(MIB))[0] == 0
    cluster.advance(500)
    requests = [send_grant(other_node, 5), send_grant(other_node, BACKUP_LEASE_ID)]
    cluster.advance(100)
    statuses = [other_node.pop_replies(request)[0][REPLY_STATUS] for request in requests]
    assert statuses == [NoSpace.code, LeaseExists.code]


@pytest.mark.slow
def test_delete_makes_room_without_a_manual_compaction(caplog):
    cluster, leader, _, other_node = start_cluster()
    fill(cluster, leader)
    cluster.advance(5_000)
    assert leader.machine.history.compaction_revision == 0, "a compaction would free nothing"
    assert cluster.call(other_node, "delete_prefix", "/fill/1")[0] == 0
    cluster.advance(3_000)
    assert [put(cluster, node, "/new") for node in cluster.running_nodes()] == [0, 0, 0]
    assert not any(node.kv_status()["low_memory"] for node in cluster.running_nodes())
    assert caplog.text.count("compacting the history regardless of its retention") == 1


@pytest.mark.slow
def test_refill_after_many_deletes_is_not_rejected():
    cluster, leader, _, _ = start_cluster()
    fill(cluster, leader)
    assert {cluster.call(leader, "delete", f"/fill/{number}")[0] for number in range(32)} == {0}
    cluster.advance(3_000)
    for number in range(22):
        assert put(cluster, leader, f"/new/{number}") == 0
        cluster.advance(500)


@pytest.mark.parametrize("history_max_events", [2, 100_000])
def test_slow_watch_of_a_follower_receives_the_delete_of_a_full_store(monkeypatch, history_max_events):
    """Without a grace, the limit on events compacts the delete at once, and the lack of memory within a second."""
    monkeypatch.setattr(retention, "LARGE_REVISION_BYTES", MIB)
    monkeypatch.setattr(retention, "DELETED_BYTES_PER_GRACE_MS", 1)
    monkeypatch.setattr(retention, "LARGE_REVISION_GRACE_MS", 3_000)
    cluster, leader, small_node, _ = start_cluster(history_max_events=history_max_events)
    fill(cluster, leader)
    watch_id = small_node.send("watch", *WatchOp(prefixes=("/fill/",), credit_bytes=1, prev=True).to_wire())
    cluster.advance(100)
    assert cluster.call(leader, "txn", (), (DeleteRangeStep(start="/f", end="/g").to_step(),))[0] == 0
    cluster.advance(2_500)
    small_node.send("watch_credit", watch_id, 2 * CAPACITY_BYTES)
    cluster.advance(100)
    assert len(list(small_node.events(watch_id))) == 32
    cluster.advance(1_000)
    assert put(cluster, leader, "/new") == 0


def test_history_is_retained_if_compaction_would_not_make_room():
    cluster, leader, small_node, _ = start_cluster()
    assert put(cluster, leader, "/fill/0") == 0
    assert {put(cluster, leader, f"/fill/{number}") for number in range(30)} == {0}
    small_node.limit = SMALL_LIMIT._replace(limit_bytes=16 * MIB)
    cluster.advance(5_000)
    assert leader.kv_status()["low_memory"]
    assert leader.machine.history.compaction_revision == 0


@pytest.mark.slow
def test_raised_limit_lets_writes_resume():
    cluster, leader, small_node, _ = start_cluster()
    fill(cluster, leader)
    small_node.limit = LARGE_LIMIT
    cluster.advance(2_000)
    assert [put(cluster, node, "/new") for node in cluster.running_nodes()] == [0, 0, 0]


def test_exhausted_host_stops_growth_until_memory_is_free_again():
    cluster, leader, _, other_node = start_cluster()
    assert put(cluster, leader, "/old") == 0
    other_node.limit = LARGE_LIMIT._replace(free_bytes=10 * MIB)
    cluster.advance(2_000)
    assert put(cluster, leader, "/new") == NoSpace.code
    other_node.limit = LARGE_LIMIT
    cluster.advance(2_000)
    assert put(cluster, leader, "/new") == 0


@pytest.mark.slow
def test_stopped_node_blocks_writes_only_until_its_report_expires():
    cluster, leader, small_node, _ = start_cluster()
    fill(cluster, leader)
    cluster.down.add(small_node.node_id)
    cluster.advance(REPORT_LIFETIME_MS // 2)
    assert put(cluster, leader, "/new") == NoSpace.code
    cluster.advance(REPORT_LIFETIME_MS)
    assert put(cluster, leader, "/new") == 0


def test_new_leader_keeps_the_capacity_of_a_silent_node():
    cluster, leader, small_node, other_node = start_cluster()
    small_node.limit, leader.limit = LARGE_LIMIT, SMALL_LIMIT
    cluster.advance(2_000)
    fill(cluster, other_node)
    cluster.down.add(leader.node_id)
    new_leader = cluster.await_leader(other_than=leader.node_id)
    cluster.advance(500)
    assert put(cluster, new_leader, "/new") == NoSpace.code


def test_oversized_quota_is_logged_once(caplog):
    cluster, *_ = start_cluster()
    cluster.advance(5_000)
    assert caplog.text.count("the quota of 2048 MiB does not fit in the memory limit of 32 MiB (cgroup)") == 1


def test_default_quota_is_not_logged_if_a_quota_is_configured(caplog, monkeypatch):
    with monkeypatch.context() as patch:
        # Real nodes run for a while before the feature level lets them store the setting.
        patch.setattr("danube_raft.node.kv_server.cluster.quota.should_init_quota", lambda *_: False)
        cluster, *_ = start_cluster(quota_bytes=1 << 30)
    cluster.advance(3_000)
    assert "the quota of 1024 MiB does not fit" in caplog.text
    assert "the quota of 2048 MiB" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("seed", series(4, long=20))
def test_random_bursts_stay_within_capacity_and_match_model(seed):
    """Bursts reach all nodes in the same instant, so no heartbeat can intervene."""
    randomness, model, statuses = random.Random(seed), {}, set()
    cluster, *_ = start_cluster()
    nodes = cluster.running_nodes()
    for burst in count():
        if burst >= 25 and NoSpace.code in statuses:
            break
        assert burst < 200, "the store never became full"
        requests = []
        for number in range(randomness.choice((1, 10, 100))):
            node, key = randomness.choice(nodes), f"/{randomness.randrange(4)}/{burst}-{number}"
            value = randomness.randbytes(randomness.randrange(VALUE_BYTES))
            requests.append((node, node.send("put", key, value), key, value))
        cluster.settle()
        cluster.advance(randomness.choice((10, 10, 1_500)))
        for node, request_id, key, value in requests:
            (reply,) = node.pop_replies(request_id)
            statuses.add(reply[REPLY_STATUS])
            if reply[REPLY_STATUS] == 0:
                model[key] = value
        assert sum(map(len, model.values())) <= MAX_STORE_BYTES
        if burst < 25 and randomness.random() < 0.1:
            prefix = f"/{randomness.randrange(4)}/"
            assert cluster.call(randomness.choice(nodes), "delete_prefix", prefix)[0] == 0
            model = {key: value for key, value in model.items() if not key.startswith(prefix)}
    cluster.advance(100)
    assert statuses == {0, NoSpace.code, Overloaded.code}
    for node in nodes:
        assert {key: record[VALUE] for key, record in node.machine.history.records.items()} == model
