"""When node 2 transfers its leadership. `tests/simulator/` checks whole clusters."""

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import KV
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, Configuration, Member, pack_configuration
from tests.support.stepped.scripted_voters import RELEASES, UNREACHABLE_MS, ScriptedVoters, follow, lead
from tests.support.stepped.stepped_consensus import FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus


@pytest.mark.parametrize("release", RELEASES)
def test_leader_behind_slow_link_transfers_and_logs_the_cause(caplog, release):
    caplog.set_level("INFO")
    peers = lead({1: 300, 3: 300}, release=release)
    assert peers.run(2_500 if release == "current" else 3_000) == peer.TimeoutNow(peer.SLOW_NETWORK)
    peers.node.follow(3, peers.node.term + 1)
    assert "handed over leadership because it was slow: its network delays or loses packets" in caplog.text


def test_leader_transfers_over_its_faster_link():
    peers = lead({1: 700, 3: 300})
    assert peers.run(3_000)
    assert peers.node.handler._state.core.leadership.transfer_target == 3


@pytest.mark.parametrize("pause_ms", [400, 1_050])
def test_leader_transfers_after_repeated_pauses_but_not_after_one(pause_ms):
    peers, transfers = lead(), []
    for _ in range(8):
        peers.node.now += pause_ms
        peers.node.tick()
        transfers.append(peers.run(100))
    assert transfers[0] is None
    assert peer.TimeoutNow(peer.SLOW_CPU) in transfers


@pytest.mark.parametrize("pauses_ms", [(400, 400, 400), (450, 700), (600, 450, 700)], ids=str)
@pytest.mark.parametrize(("between_ms", "transfer"), [(1, peer.TimeoutNow(peer.SLOW_CPU)), (500, None)])
def test_starved_leader_decides_without_further_replies(pauses_ms, between_ms, transfer):
    peers = lead(between_ms=between_ms)
    peers.run(300)  # the last replies will be older than an election timeout after the longest pauses
    peers.round_trip_ms = {}
    for pause_ms in pauses_ms:
        peers.node.now += pause_ms
        peers.node.tick()
    assert peers.run(25) == transfer


@pytest.mark.parametrize("pause_ms", [400, 1_400])
@pytest.mark.parametrize("phase_ms", [0, 200, 400])
def test_leader_stays_after_one_pause(pause_ms, phase_ms):
    peers = lead()
    peers.run(phase_ms)
    peers.node.now += pause_ms
    peers.node.tick()
    assert peers.run(4_000) is None


def test_paused_leader_does_not_take_its_pending_write_for_a_stalled_disk():
    """A transfer for a stalled disk waits until the target has the log, which a bad link may prevent."""
    peers, transfers = lead(), []
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    for _ in range(8):
        peers.node.now += 1_050
        peers.node.tick()
        transfers.append(peers.run(100))
    assert next(filter(None, transfers)) == peer.TimeoutNow(peer.SLOW_CPU)


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("conditions", [{"between_ms": 100}, {"disk_ms": 400}, {"bytes_per_ms": 20_000}], ids=str)
def test_leader_stays_unless_a_transfer_clearly_helps(conditions, release):
    assert lead({1: 300, 3: 300}, release=release, **conditions).run(5_000) is None


@pytest.mark.parametrize(("earlier_bytes_per_ms", "is_transferred"), [(100, False), (1_250, True)])
def test_leader_stays_if_its_latency_rises_with_its_traffic(earlier_bytes_per_ms, is_transferred):
    peers = lead(bytes_per_ms=earlier_bytes_per_ms)
    peers.run(2_000)
    peers.round_trip_ms, peers.bytes_per_ms = {1: 300, 3: 300}, 1_250
    assert bool(peers.run(3_000)) == is_transferred


def test_leader_chosen_by_operator_leaves_only_if_it_becomes_slower():
    peers = follow(round_trip_ms={1: 200, 3: 200})
    node = peers.node
    node.receive_from_peer(1, peer.TimeoutNow(peer.OPERATOR_REQUEST))
    node.term += 1
    node.receive_from_peer(3, peer.VoteReply(True))
    node.sent.clear()
    assert peers.run(3_000) is None
    peers.round_trip_ms = {1: 500, 3: 500}
    assert peers.run(3_000) == peer.TimeoutNow(peer.SLOW_NETWORK)


def test_leader_with_one_cut_link_transfers_only_after_seconds():
    peers = lead({3: 0})
    assert peers.run(3_000) is None
    assert peers.run(2_000) == peer.TimeoutNow(peer.UNREACHED_VOTER)


def test_leader_with_a_link_that_fails_again_and_again_transfers():
    peers, transfers = lead(), []
    for _ in range(6):
        peers.round_trip_ms = {3: 0}
        transfers.append(peers.run(1_800))
        peers.round_trip_ms = {1: 0, 3: 0}
        transfers.append(peers.run(3_000))
    assert peer.TimeoutNow(peer.UNREACHED_VOTER) in transfers


@pytest.mark.parametrize(("healthy_ms", "is_transferred"), [(1_200, True), (6_000, False)])
def test_short_stalls_of_all_links_add_up_only_if_frequent(healthy_ms, is_transferred):
    peers, transfers = lead(), []
    for _ in range(5):
        peers.round_trip_ms = {}
        transfers.append(peers.run(500))
        peers.round_trip_ms = {1: 0, 3: 0}
        transfers.append(peers.run(healthy_ms))
    assert any(transfers) == is_transferred


@pytest.mark.parametrize(
    ("late_ids", "count", "is_transferred"), [((1, 3), 6, True), ((1, 3), 1, False), ((3,), 20, False)]
)
def test_retransmissions_that_pings_miss_count_if_they_delay_a_quorum(late_ids, count, is_transferred):
    peers, transfers = lead(), []
    for _ in range(count):
        sent_at = peers.node.handler._state.core.cluster_time(peers.node.now) - 200
        for node_id in late_ids:
            peers.node.receive_from_peer(node_id, peer.HeartbeatReply(0, 0, 0, True, time_ms=sent_at))
        transfers.append(peers.run(400))
    assert any([*transfers, peers.run(2_000)]) == is_transferred


def test_distant_leader_stays_among_nodes_that_send_no_reports():
    members = (*MEMBERS, Member(5, VOTER, "127.0.0.1:5", "127.0.0.1:15"))
    recovered = FIRST_ENTRY_ONLY._replace(configurations=((1, pack_configuration(Configuration(members))),))
    node = SteppedConsensus(members=members, recovered=recovered)
    node.receive(KV, local.Applied(0, feature_level=5))
    node.advance(2_000)
    for reply, term in ((peer.PreVoteReply(2, True), 1), (peer.VoteReply(True), 2)):
        node.term = term
        for voter in (1, 3):
            node.receive_from_peer(voter, reply)
    for voter in (1, 3, 4, 5):
        node.receive_from_peer(voter, peer.AppendReply(True, 2, 0, 0, True))
    node.sent.clear()
    assert ScriptedVoters(node, {1: 0, 3: 200, 4: 200, 5: 200}).run(5_000) is None
    assert node.handler.report(node.now)["role"] == "leader"


def test_leader_stays_if_no_voter_reaches_the_silent_follower():
    assert lead({3: 0}, between_ms=UNREACHABLE_MS).run(10_000) is None


@pytest.mark.parametrize(
    ("conditions", "is_transferred"),
    [
        ({}, True),
        ({"release": "0.6.0"}, True),
        ({"feature_level": 5}, True),
        ({"round_trip_ms": {3: 0}}, True),
        ({"disk_ms": 2_000}, False),
        ({"disk_ms": 2_000, "release": "0.6.0"}, False),
        ({"disk_ms": 2_000, "feature_level": 5}, False),
        ({"round_trip_ms": {3: 0}, "between_ms": UNREACHABLE_MS}, False),
    ],
    ids=str,
)
def test_stalled_leader_leaves_only_for_a_quorum_of_faster_disks(conditions, is_transferred):
    peers = lead(**conditions)
    peers.run(500)
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert bool(peers.run(2_600 if is_transferred else 5_500)) == is_transferred
    assert peers.node.handler.report(peers.node.now)["role"] == "leader"


def test_leader_whose_quorum_needs_its_slow_disk_transfers_quickly():
    peers = lead({3: 0})
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert peers.run(1_700) == peer.TimeoutNow(peer.STALLED_DISK)


def test_stalled_leader_steps_down_if_its_transfer_fails():
    peers = lead()
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))
    ends_at = peers.node.now + 3_800
    while peers.run(ends_at - peers.node.now):
        pass
    assert peers.node.handler.report(peers.node.now)["role"] == "follower"


@pytest.mark.parametrize("pause_ms", [300, 900, 1_400])
@pytest.mark.parametrize("heartbeat_ms", [50, 150, 300])
def test_leader_stays_after_one_interruption(pause_ms, heartbeat_ms):
    peers = lead(config=Config(heartbeat_ms=heartbeat_ms))
    peers.round_trip_ms = {}
    assert peers.run(pause_ms) is None
    peers.round_trip_ms = {1: 0, 3: 0}
    assert peers.run(4_000) is None


@pytest.mark.parametrize(
    ("lagging_ids", "round_trip_ms", "is_transferred"), [((), 400, True), ((3,), 400, False), ((3,), 900, True)]
)
def test_voter_that_is_far_behind_is_no_fast_member_of_a_quorum(lagging_ids, round_trip_ms, is_transferred):
    peers = lead(lagging_ids=lagging_ids)
    peers.node.receive(KV, local.Propose(1, b"batch"))
    peers.run(3_000)
    peers.round_trip_ms = {1: round_trip_ms, 3: round_trip_ms}
    assert bool(peers.run(4_000)) == is_transferred
    assert not (lagging_ids and peers.node.handler._state.core.leadership.transfer_target == 3)


@pytest.mark.parametrize(("bytes_per_ms", "wait_s"), [(1_000, 3), (2_500, 21), (20_000, None)])
def test_overdue_writes_move_the_leadership_sooner_if_the_traffic_drops(bytes_per_ms, wait_s):
    peers = lead(bytes_per_ms=2_000)
    peers.run(2_000)
    peers.bytes_per_ms, peers.reply_fields = bytes_per_ms, {"write_wait_ms": 1_500}
    assert peers.run(1_000 * (wait_s or 23)) is None
    assert bool(peers.run(3_000)) == bool(wait_s)


def succeed(backoff_ms):
    peers = follow(reply_fields={"backoff_ms": backoff_ms})
    peers.run(2_000)
    node = peers.node
    node.receive_from_peer(1, peer.TimeoutNow(peer.SLOW_NETWORK))
    node.term += 1
    node.receive_from_peer(3, peer.VoteReply(True))
    node.sent.clear()
    return peers


@pytest.mark.parametrize(("backoff_ms", "next_backoff_ms"), [(0, 2_000), (4_000, 8_000), (32_000, 60_000)])
def test_backoff_doubles_if_the_transfer_has_not_helped(backoff_ms, next_backoff_ms):
    peers = succeed(backoff_ms)
    peers.round_trip_ms = {1: 300, 3: 300}
    assert peers.run(backoff_ms + 1_000) is None
    assert peers.run(2_000)
    assert peers.ping().backoff_ms == next_backoff_ms


@pytest.mark.parametrize(("calm_ms", "round_trip_ms", "limit_ms"), [(10_500, 300, 2_500), (0, 1_400, 5_000)])
def test_backoff_does_not_delay_a_new_fault_or_prolong_an_outage(calm_ms, round_trip_ms, limit_ms):
    peers = succeed(60_000)
    peers.run(calm_ms)
    peers.round_trip_ms = {1: round_trip_ms, 3: round_trip_ms}
    assert peers.run(limit_ms)


@pytest.mark.parametrize(("distance_ms", "is_transferred"), [(150, True), (1, False)], ids=["distant", "lossy"])
def test_long_stall_of_a_link_counts_only_if_the_rivals_link_is_steady(distance_ms, is_transferred):
    """TCP's backoff stalls a busy connection for seconds, while the next ping repairs the loss of a ping."""
    peers = lead({1: 0}, between_ms=150, reply_fields={"best_ms": (0, 0, distance_ms)})
    assert bool(peers.run(8_000)) == is_transferred
