"""When a leader transfers leadership because it is slow, and when a follower offers to succeed it."""

import pytest

from danube_raft.node.consensus.slow_leader import MIN_HOLD_OFF_MS
from danube_raft.node.handler import KV, PEER_SENT_BYTES
from danube_raft.wire import features, local, peer
from tests.support.stepped.stepped_consensus import SteppedConsensus

STEP_MS = 25


def make_leader(feature_level=features.LATENCY_REPORTS):
    node = SteppedConsensus()
    node.receive(KV, local.Applied(0, feature_level=feature_level))
    node.win_election()
    return node


def lead(node, duration_ms, round_trip_ms, *, reported_ms=1, disk_ms=0, bytes_per_ms=0):
    """Act as both followers. Returns the cause of the first transfer, or None."""
    replies, last_index = [], node.handler.report(node.now)["last_index"]
    for _ in range(duration_ms // STEP_MS):
        node.advance(STEP_MS)
        node.handler._state.counters[PEER_SENT_BYTES] += bytes_per_ms * STEP_MS
        for sender, heartbeat in node.pop_peer_messages(peer.Heartbeat):
            reply = peer.HeartbeatReply(0, last_index, node.term, True, False, heartbeat.time_ms)
            replies.append((node.now + round_trip_ms, sender, reply._replace(disk_latency_ms=disk_ms)))
        while replies and replies[0][0] <= node.now:
            node.receive_from_peer(*replies.pop(0)[1:])
        for sender, _ in node.pop_peer_messages(peer.MeasureLatency) if reported_ms else ():
            node.receive_from_peer(sender, peer.LatencyReport(reported_ms))
        if transfers := node.pop_peer_messages(peer.TimeoutNow):
            return transfers[0][1].cause
    return None


def measure(node, *, is_peer_responding=True):
    """Request a measurement as leader 1, and return the latencies that the node reports."""
    node.follow(1, node.term + 1)
    node.receive_from_peer(1, peer.MeasureLatency())
    for _ in range(1_200 // STEP_MS):
        node.receive_from_peer(1, peer.Heartbeat(0, 0, 0))
        for receiver, ping in node.pop_peer_messages(peer.Ping) if is_peer_responding else ():
            node.receive_from_peer(receiver, peer.PingReply(ping.time_ms))
        node.advance(STEP_MS)
    return [report.latency_ms for _, report in node.pop_peer_messages(peer.LatencyReport)]


def test_leader_behind_slow_link_transfers_and_logs_the_cause(caplog):
    caplog.set_level("INFO")
    node = make_leader()
    assert lead(node, 1_500, 300) == peer.SLOW_NETWORK
    node.follow(3, node.term + 1)
    assert "handed over leadership because it was slow: its network delays or loses packets" in caplog.text


def test_leader_transfers_after_repeated_pauses_but_not_after_one():
    node, causes = make_leader(), []
    lead(node, 1_000, 0)
    for _ in range(4):
        node.now += 400
        node.tick()
        causes.append(lead(node, 100, 0))
    assert causes[0] is None
    assert peer.SLOW_CPU in causes


@pytest.mark.parametrize("conditions", [{"reported_ms": 100}, {"disk_ms": 400}, {"bytes_per_ms": 20_000}], ids=str)
def test_leader_stays_unless_a_transfer_clearly_helps(conditions):
    assert lead(make_leader(), 3_000, 300, **conditions) is None


@pytest.mark.parametrize(("round_trip_ms", "feature_level"), [(60, features.LATENCY_REPORTS), (300, 5)])
def test_healthy_or_mixed_cluster_is_not_asked_to_measure(round_trip_ms, feature_level):
    node = make_leader(feature_level)
    lead(node, 2_000, round_trip_ms, reported_ms=0)
    assert not node.pop_peer_messages(peer.MeasureLatency)


def test_leader_chosen_by_operator_leaves_only_if_it_becomes_slower():
    node = make_leader()
    node.follow(1, node.term + 1)
    node.receive_from_peer(1, peer.TimeoutNow(peer.OPERATOR_REQUEST))
    node.term += 1
    node.receive_from_peer(3, peer.VoteReply(True))
    assert lead(node, 3_000, 200) is None
    assert lead(node, 3_000, 500) == peer.SLOW_NETWORK


def test_follower_reports_how_fast_the_other_follower_responds():
    assert max(measure(SteppedConsensus())) <= STEP_MS
    assert min(measure(SteppedConsensus(), is_peer_responding=False)) > 500


def test_node_that_was_slow_is_no_successor_for_a_time_that_doubles():
    node = make_leader()
    for hold_off_ms in (MIN_HOLD_OFF_MS, 2 * MIN_HOLD_OFF_MS):
        assert lead(node, 1_500, 300)
        node.follow(1, node.term + 1)
        node.now += hold_off_ms - 500
        assert not measure(node)
        assert measure(node)
        node.win_election()
