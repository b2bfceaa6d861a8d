"""A node of a stepped cluster serves its clients while its log-writer does not run."""

import random

import pytest

from danube_raft.config import Config
from danube_raft.errors import NoLeader
from danube_raft.node.condition import BLOCKED_BY_DISK, DISK_STALLED, WRITES_STALLED, fault_reasons
from danube_raft.node.consensus.snapshots import snapshot_coordinator
from danube_raft.node.handler import LOG
from danube_raft.raft import follower
from danube_raft.wire import local
from danube_raft.wire.client import LINEARIZABLE, REPLY_STATUS, STALE
from danube_raft.wire.term_starts import pack_term_starts
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster
from tests.support.suite.seeds import series

LARGE_VALUE = bytes(1_000)


def start_cluster(**settings):
    """Return the cluster, its leader, and a follower whose disk has stalled."""
    cluster = SteppedCluster([MemoryNode(n, Config(**settings), 1_000) for n in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    cluster.advance(1_000)
    stalled = cluster.nodes[leader.node_id % 3 + 1]
    stalled.paused.add(LOG)
    return cluster, leader, stalled


def put_keys(cluster, node, count, value=b"v"):
    for number in range(count):
        assert cluster.call(node, "put", f"/{number}", value)[0] == 0
        cluster.advance(50)


def test_follower_serves_beyond_the_window_of_messages():
    cluster, leader, stalled = start_cluster(inflight_max_messages=4)
    durable_index = stalled.status()["durable_index"]
    put_keys(cluster, stalled, 40)
    assert cluster.call(stalled, "get", "/0", consistency=LINEARIZABLE)[:2] == (0, leader.machine.revision)
    assert stalled.status()["durable_index"] == durable_index
    cluster.advance(3_000)
    assert fault_reasons(stalled.status()) == [DISK_STALLED.describe().text]


def test_former_leader_serves_under_the_next_leader():
    cluster, stalled, other = start_cluster(append_max_bytes=1_024)
    other.paused.clear()
    stalled.paused.add(LOG)
    put_keys(cluster, stalled, 3)
    cluster.await_leader(other_than=stalled.node_id)
    put_keys(cluster, stalled, 10, LARGE_VALUE)
    assert resume_disk_and_compare_outlines(stalled, 5)


def test_receipts_do_not_complete_a_quorum():
    cluster, leader, stalled = start_cluster()
    cluster.down = cluster.nodes.keys() - {leader.node_id, stalled.node_id}
    request_id = stalled.send("put", "/a", b"v")
    cluster.advance(3_000)
    assert not stalled.pop_replies(request_id)
    assert fault_reasons(stalled.status()) == [WRITES_STALLED.describe().text]


def test_snapshot_waits_until_its_last_entry_is_durable():
    cluster, _, stalled = start_cluster()
    put_keys(cluster, stalled, 1)
    index = cluster.call(stalled, "snapshot_take", 0)[2]
    cluster.advance(1_000)
    assert stalled.status()["snapshot_index"] == 0
    stalled.paused.clear()
    cluster.advance(1_000)
    assert stalled.status()["snapshot_index"] == index


@pytest.mark.parametrize("limit", ["bytes", "writes"])
def test_follower_at_its_limit_sends_clients_away_until_it_catches_up(limit, monkeypatch):
    if limit == "writes":
        monkeypatch.setattr(follower, "MAX_PENDING_WRITES", 4)
    settings = {"inflight_max_messages": 4} if limit == "writes" else {"inflight_max_bytes": 8_000}
    cluster, leader, stalled = start_cluster(append_max_bytes=1_024, **settings)
    watch_id, stale_watch_id = stalled.send("watch", "/idle"), stalled.send("watch", "/idle", consistency=STALE)
    poll_id = stalled.send("watch_poll", "/idle", stalled.machine.revision, 30_000)
    put_keys(cluster, leader, 40, LARGE_VALUE)

    status = stalled.status()
    assert 4 <= status["last_index"] - status["durable_index"] <= 13
    assert fault_reasons(status) == [BLOCKED_BY_DISK.describe().text]
    assert stalled.kv.replica.leader_id == 0
    assert stalled.kv.replica.role.leader_id == leader.node_id
    last_replies = [stalled.pop_replies(request_id)[-1] for request_id in (watch_id, poll_id, stale_watch_id)]
    assert [reply[REPLY_STATUS] for reply in last_replies] == [NoLeader.code, NoLeader.code, 0]
    for request in (("put", "/a", b"v"), ("get", "/0"), ("watch", "/")):
        code, _, message, *_ = cluster.call(stalled, *request)
        assert (code, message) == (NoLeader.code, BLOCKED_BY_DISK.describe().text)
    assert cluster.call(stalled, "get", "/0", consistency=STALE)[0] == 0

    stalled.paused.clear()
    cluster.advance(500)
    put_keys(cluster, stalled, 1)
    assert not fault_reasons(stalled.status())


@pytest.mark.parametrize("limit", ["bytes", "writes"])
def test_follower_reports_its_limit_while_writes_still_complete(limit, monkeypatch):
    if limit == "writes":
        monkeypatch.setattr(follower, "MAX_PENDING_WRITES", 24)
    settings = {"inflight_max_messages": 4} if limit == "writes" else {"inflight_max_bytes": 17_000}
    cluster, _, stalled = start_cluster(append_max_bytes=1_024, **settings)
    put_keys(cluster, stalled, 14, LARGE_VALUE)
    cluster.advance(500)
    assert not fault_reasons(stalled.status())
    role = stalled.kv.replica.role
    poll_id = stalled.send("leadership_poll", role.term, role.leader_id, 30_000)
    put_keys(cluster, stalled, 6, LARGE_VALUE)
    assert stalled.pop_replies(poll_id)
    assert fault_reasons(stalled.status()) == [BLOCKED_BY_DISK.describe().text]
    put_keys(cluster, stalled, 2, LARGE_VALUE)
    cluster.advance(1_100)
    assert cluster.call(stalled, "put", "/a", b"v")[0] == NoLeader.code

    stalled.paused.clear()
    cluster.advance(500)
    assert not fault_reasons(stalled.status())


def test_slow_disk_does_not_drain_follower():
    cluster, leader, slow = start_cluster(append_max_bytes=1_024, inflight_max_bytes=8_000)
    for _ in range(3):
        slow.paused.add(LOG)
        for _ in range(14):
            put_keys(cluster, leader, 1, LARGE_VALUE)
            assert not fault_reasons(slow.status())
        slow.paused.clear()
        cluster.advance(50)


@pytest.mark.basic
@pytest.mark.slow
def test_follower_whose_disk_stalls_on_a_snapshot_sends_clients_away_and_queues_few_chunks(monkeypatch):
    monkeypatch.setattr(snapshot_coordinator, "MAX_UNSTAGED_CHUNKS", 2)
    cluster, leader, stalled = start_cluster(
        snapshot_log_bytes=500, snapshot_backoff_max_ms=50, snapshot_tail_entries=1
    )
    stalled.paused.clear()
    cluster.partitioned = {stalled.node_id}
    put_keys(cluster, leader, 10, LARGE_VALUE)
    stalled.paused.add(LOG)
    cluster.partitioned.clear()
    cluster.advance(2_000)
    assert stalled.status()["blocked_by_disk"]
    cluster.advance(4_000)
    assert stalled.status()["arriving_snapshot_index"]
    assert fault_reasons(stalled.status()) == [BLOCKED_BY_DISK.describe().text]
    assert sum(isinstance(message, local.StageChunk) for _, message in stalled._queues[LOG]) == 2

    stalled.paused.clear()
    cluster.advance(1_000)
    put_keys(cluster, stalled, 1)
    assert not fault_reasons(stalled.status())


def resume_disk_and_compare_outlines(node, offset):
    """Return the outline from memory, with the chain `offset` entries after the durable index, if there is one."""
    state = node.consensus._state
    request = local.GetOutline(0, 0, state.core.log.durable_index + offset)
    outline = state.log_hashes.build_outline(state.core, request)
    node.paused.clear()
    while node.step(LOG):
        pass
    disk = node.disk
    assert outline in (
        None,
        (*request, pack_term_starts(disk.term_starts), disk.last.index, disk.chain_at(request.index)),
    )
    return outline


def test_outline_for_a_follower_that_lags_a_little_needs_no_disk():
    cluster, leader, _ = start_cluster()
    put_keys(cluster, leader, 5)
    assert resume_disk_and_compare_outlines(leader, -3)


def test_outline_does_not_use_a_report_from_before_a_truncation():
    cluster, leader, _ = start_cluster()
    put_keys(cluster, leader, 5)
    reports = leader.consensus._state.log_hashes.earlier_reports
    reports.extendleft([(index, bytes(16)) for index, _ in reversed(reports)])
    assert resume_disk_and_compare_outlines(leader, -3) is None


@pytest.mark.basic
@pytest.mark.slow
@pytest.mark.parametrize("seed", series(2, long=100))
def test_acknowledged_writes_survive_power_loss_during_random_stalls(seed):
    rng = random.Random(seed)
    cluster, _, _ = start_cluster(snapshot_log_bytes=500, snapshot_backoff_max_ms=50, snapshot_tail_entries=10)
    nodes, acknowledged_keys = cluster.running_nodes(), set()
    for round_number in range(8):
        for node in rng.sample(nodes, rng.choice((0, 1, 1, 2)) if round_number else 0):
            node.paused.add(LOG)
        requests = []
        for number in range(10):
            node, key = rng.choice(nodes), f"/{round_number}/{number}"
            requests.append((node, key, node.send("put", key, b"v")))
            cluster.advance(rng.choice((1, 10, 800)))
            if rng.random() < 0.1:
                cluster.partitioned = set() if cluster.partitioned else {node.node_id}
        for node, key, request_id in requests:
            acknowledged_keys |= {key for reply in node.pop_replies(request_id) if reply[REPLY_STATUS] == 0}
        is_power_lost = rng.random() < 0.5
        for node in nodes:
            if is_power_lost:
                node.paused.clear()
                node.power_loss()
            else:
                resume_disk_and_compare_outlines(node, rng.randint(-5, 5))
        cluster.partitioned = {rng.choice(nodes).node_id}
        leader = cluster.await_leader()
        cluster.partitioned.clear()
        cluster.advance(1_000)
        assert acknowledged_keys <= set(leader.machine.history.records)
    assert acknowledged_keys


def test_removal_is_rejected_if_the_quorum_would_need_a_stalled_disk():
    cluster, leader, stalled = start_cluster()
    (healthy_id,) = cluster.nodes.keys() - {leader.node_id, stalled.node_id}
    put_keys(cluster, leader, 1)
    cluster.advance(3_000)
    code, _, message, *_ = cluster.call(leader, "change_members", "remove", str(healthy_id))
    assert cluster.call(leader, "put", "/a", b"v")[0] == 0
    assert code
    assert "would wait for the stalled disk" in message
    assert cluster.call(leader, "change_members", "remove", str(stalled.node_id))[0] == 0


def test_past_stall_does_not_block_a_removal_in_an_idle_cluster():
    cluster, leader, stalled = start_cluster()
    (healthy_id,) = cluster.nodes.keys() - {leader.node_id, stalled.node_id}
    put_keys(cluster, leader, 1)
    cluster.advance(3_000)
    stalled.paused.clear()
    cluster.advance(500)
    assert cluster.call(leader, "change_members", "remove", str(healthy_id))[0] == 0


def test_idle_follower_with_a_frozen_disk_does_not_campaign_until_it_thaws():
    cluster, _, stalled = start_cluster()
    cluster.advance(5_000)
    cluster.down = cluster.nodes.keys() - {stalled.node_id}
    cluster.advance(3_000)
    assert stalled.status()["role"] == "follower"
    stalled.paused.clear()
    cluster.advance(1_000)
    assert stalled.status()["role"] == "pre-candidate"
