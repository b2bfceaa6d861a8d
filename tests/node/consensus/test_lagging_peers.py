"""Early snapshots do not purge the entries that a peer needs."""

from dataclasses import replace

from danube_raft.node.consensus.snapshots.lagging_peers import LaggingPeers
from danube_raft.node.consensus.snapshots.snapshot_coordinator import PURGE_RETRY_INTERVAL_MS
from danube_raft.node.handler import KV
from danube_raft.wire import local, peer
from tests.support.stepped.stepped_consensus import SMALL_LIMITS, leader_with_purged_log, make_follower, snapshot_done

PIN_MS = 25_000


def leader_with_peer_at(match_index):
    """The log has 20 entries, and node 1 has all of them."""
    config = replace(SMALL_LIMITS, snapshot_tail_entries=0, snapshot_pin_ms=PIN_MS)
    node = leader_with_purged_log(config=config, snapshots=())
    acknowledge(node, 3, match_index)
    return node


def acknowledge(node, peer_id, index):
    node.receive_from_peer(peer_id, peer.AppendReply(True, index, 0, 0, True))


def report_snapshots(node, *indexes, is_early=True):
    for index in indexes:
        node.receive(KV, snapshot_done(index)._replace(is_early=is_early))


def lead_for(node, duration_ms):
    for _ in range(duration_ms // 100):
        node.advance(100)
        acknowledge(node, 1, 20)


def purged_indexes(node):
    return [purge.index for purge in node.pop_sent(local.Purge)]


def test_log_is_retained_until_the_peer_catches_up():
    node = leader_with_peer_at(4)
    report_snapshots(node, 6, 8, 10, 12)
    assert purged_indexes(node) == [4]

    acknowledge(node, 3, 20)
    lead_for(node, PURGE_RETRY_INTERVAL_MS + 1_000)
    assert purged_indexes(node) == [10]


def test_slow_peer_retains_the_log_while_it_makes_progress():
    node = leader_with_peer_at(4)
    report_snapshots(node, 16, 18)
    for index in (5, 6, 7):
        acknowledge(node, 3, index)
        lead_for(node, PIN_MS - 1_000)
    assert purged_indexes(node) == [4, 5, 6, 7]

    lead_for(node, 2 * PURGE_RETRY_INTERVAL_MS)
    assert purged_indexes(node) == [16]


def test_regular_snapshots_limit_the_retained_log():
    node = leader_with_peer_at(4)
    report_snapshots(node, 6, is_early=False)
    report_snapshots(node, 8, 10)
    assert purged_indexes(node) == [4]

    report_snapshots(node, 12, is_early=False)
    assert purged_indexes(node) == [6]


def test_stall_of_an_earlier_term_does_not_count():
    peers = LaggingPeers(PIN_MS)
    assert peers.limit_leader_purge_index(10, {3: 0}, term=2, now=0) == 0
    assert peers.limit_leader_purge_index(10, {3: 0}, term=2, now=PIN_MS) == 10
    assert peers.limit_leader_purge_index(20, {3: 0}, term=4, now=2 * PIN_MS) == 0


def follow_for(node, duration_ms, leader_purged_index):
    for _ in range(duration_ms // 100):
        node.receive_from_peer(1, peer.Heartbeat(0, 20, 0, purged_index=leader_purged_index))
        node.advance(100)


def test_leader_reports_how_far_it_has_purged():
    node = leader_with_peer_at(4)
    report_snapshots(node, 6, 8)
    node.sent.clear()
    lead_for(node, 1_000)
    assert {heartbeat.purged_index for _, heartbeat in node.pop_peer_messages(peer.Heartbeat)} == {4}


def test_follower_retains_what_its_leader_retains():
    node = make_follower(replace(SMALL_LIMITS, snapshot_tail_entries=0))
    follow_for(node, 100, leader_purged_index=4)
    report_snapshots(node, 6, 8, 10, 12)
    assert purged_indexes(node) == [4]

    follow_for(node, PURGE_RETRY_INTERVAL_MS + 1_000, leader_purged_index=15)
    assert purged_indexes(node) == [10]


def test_follower_of_an_older_leader_purges_after_regular_snapshots():
    node = make_follower(replace(SMALL_LIMITS, snapshot_tail_entries=0))
    report_snapshots(node, 6, is_early=False)
    report_snapshots(node, 8, 10)
    assert purged_indexes(node) == []

    report_snapshots(node, 12, is_early=False)
    assert purged_indexes(node) == [6]
