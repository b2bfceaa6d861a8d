"""When node 2 transfers its leadership. `tests/simulator/` checks whole clusters."""

import pytest

from danube_raft.config import Config
from danube_raft.node.handler import KV, LOG
from danube_raft.wire import local, peer
from danube_raft.wire.entry import VOTER, Configuration, Member, pack_configuration
from tests.support.stepped.scripted_voters import UNREACHABLE_MS, ScriptedVoters, follow, lead
from tests.support.stepped.stepped_consensus import FIRST_ENTRY_ONLY, MEMBERS, SteppedConsensus


def stall_disk(peers):
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(1, b"batch"))


def pause(peers, pause_ms):
    """Stop node 2 until its next timer is late by `pause_ms`."""
    peers.node.now = peers.node.handler._state.core.next_tick_at() + pause_ms
    peers.node.tick()


def run_ignoring_transfers(peers, duration_ms):
    """Return the role of node 2 afterward."""
    ends_at = peers.node.now + duration_ms
    while peers.run(ends_at - peers.node.now):
        pass
    return peers.node.handler.report(peers.node.now)["role"]


def test_leader_behind_slow_link_transfers_and_logs_the_cause(caplog):
    caplog.set_level("INFO")
    peers = lead({1: 300, 3: 300})
    assert peers.run(2_500) == peer.TimeoutNow(peer.SLOW_NETWORK)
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


@pytest.mark.parametrize("pauses_ms", [(400, 400, 400), (450, 800), (600, 450, 700), (400, 1_450)], ids=str)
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
    stall_disk(peers)
    for _ in range(8):
        peers.node.now += 1_050
        peers.node.tick()
        transfers.append(peers.run(100))
    assert next(filter(None, transfers)) == peer.TimeoutNow(peer.SLOW_CPU)


@pytest.mark.parametrize(
    "conditions",
    [{"between_ms": 100}, {"disk_ms": 400}, {"bytes_per_ms": 20_000}, {"reply_fields": {"commit_ms": 400}}],
    ids=str,
)
def test_leader_stays_unless_a_transfer_clearly_helps(conditions):
    assert lead({1: 300, 3: 300}, **conditions).run(5_000) is None


@pytest.mark.parametrize(("earlier_bytes_per_ms", "is_transferred"), [(100, False), (1_250, True)])
def test_leader_stays_if_its_latency_rises_with_its_traffic(earlier_bytes_per_ms, is_transferred):
    peers = lead(bytes_per_ms=earlier_bytes_per_ms)
    peers.run(2_000)
    peers.round_trip_ms, peers.bytes_per_ms = {1: 300, 3: 300}, 1_250
    assert bool(peers.run(3_000)) == is_transferred


@pytest.mark.parametrize(("round_trip_ms", "is_transferred"), [(300, False), (1_200, True)])
def test_steady_traffic_explains_a_limited_delay(round_trip_ms, is_transferred):
    peers = lead(bytes_per_ms=20_000)
    peers.run(4_000)
    peers.round_trip_ms = {1: round_trip_ms, 3: round_trip_ms}
    assert bool(peers.run(5_000)) == is_transferred


@pytest.mark.parametrize("distance_ms", [0, 200, 290])
def test_leader_chosen_by_operator_leaves_only_if_it_becomes_slower(distance_ms):
    peers = follow(round_trip_ms=dict.fromkeys((1, 3), distance_ms))
    node = peers.node
    node.receive_from_peer(1, peer.TimeoutNow(peer.OPERATOR_REQUEST))
    node.term += 1
    node.receive_from_peer(3, peer.VoteReply(True))
    node.sent.clear()
    assert peers.run(3_000) is None
    peers.round_trip_ms = dict.fromkeys((1, 3), distance_ms + 300)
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
@pytest.mark.parametrize("write_wait_ms", [0, 150], ids=["idle", "busy"])
def test_short_stalls_of_all_links_add_up_only_if_frequent(write_wait_ms, healthy_ms, is_transferred):
    peers, transfers = lead(reply_fields={"write_wait_ms": write_wait_ms}), []
    for _ in range(5):
        peers.round_trip_ms = {}
        transfers.append(peers.run(500))
        peers.round_trip_ms = {1: 0, 3: 0}
        transfers.append(peers.run(healthy_ms))
    assert any(transfers) == is_transferred


def test_leader_stays_after_retransmissions_that_delay_no_ping():
    """Only a leader sends heartbeats. If all links lose packets, its rivals would notice fewer of the same losses."""
    peers = lead()
    for _ in range(4):
        sent_at = peers.node.handler._state.core.cluster_time(peers.node.now) - 200
        for node_id in (1, 3):
            peers.node.receive_from_peer(node_id, peer.HeartbeatReply(0, 0, 0, True, time_ms=sent_at))
        assert peers.run(1_000) is None


def lead_five():
    members = (*MEMBERS, Member(5, VOTER, "127.0.0.1:5", "127.0.0.1:15"))
    recovered = FIRST_ENTRY_ONLY._replace(configurations=((1, pack_configuration(Configuration(members))),))
    node = SteppedConsensus(members=members, recovered=recovered)
    node.advance(2_000)
    for reply, term in ((peer.PreVoteReply(2, True), 1), (peer.VoteReply(True), 2)):
        node.term = term
        for voter in (1, 3):
            node.receive_from_peer(voter, reply)
    for voter in (1, 3, 4, 5):
        node.receive_from_peer(voter, peer.AppendReply(True, 2, 0, 0, True))
    node.sent.clear()
    return node


@pytest.mark.parametrize(
    ("node_1", "node_3"),
    [
        ((1, (0, 400, 1, 1, UNREACHABLE_MS)), (1, (1, 400, 0, 1, 1))),
        ((200, (0, 400, 1, 1, 1)), (1, (1, 400, 0, 1, 1))),
    ],
    ids=["cut_link", "slow_disk"],
)
def test_leader_chooses_the_fast_successor_that_reaches_the_most_voters(node_1, node_3):
    replies = {
        node_id: {"voter_ids": (1, 2, 3, 4, 5), "commit_ms": commit_ms, "best_ms": link_ms, "worst_ms": link_ms}
        for node_id, (commit_ms, link_ms) in ((1, node_1), (3, node_3))
    }
    peers = ScriptedVoters(lead_five(), {1: 400, 3: 400}, reply_fields_by_node=replies)
    for _ in range(2):  # by the second attempt, the silent voters count as unreachable
        assert peers.run(4_000)
        assert peers.node.handler._state.core.leadership.transfer_target == 3
        run_ignoring_transfers(peers, 1_200)


def test_leader_stays_if_no_voter_reaches_the_silent_follower():
    assert lead({3: 0}, between_ms=UNREACHABLE_MS).run(10_000) is None


@pytest.mark.parametrize(
    ("conditions", "is_transferred"),
    [
        ({}, True),
        ({"round_trip_ms": {3: 0}}, True),
        ({"disk_ms": 2_000}, False),
        ({"round_trip_ms": {3: 0}, "between_ms": UNREACHABLE_MS}, False),
    ],
    ids=str,
)
def test_stalled_leader_leaves_only_for_a_quorum_of_faster_disks(conditions, is_transferred):
    peers = lead(**conditions)
    peers.run(500)
    stall_disk(peers)
    assert bool(peers.run(2_600 if is_transferred else 5_500)) == is_transferred
    assert peers.node.handler.report(peers.node.now)["role"] == "leader"


def test_leader_whose_quorum_needs_its_slow_disk_transfers_quickly():
    peers = lead({3: 0})
    stall_disk(peers)
    assert peers.run(1_700) == peer.TimeoutNow(peer.STALLED_DISK)


def test_stalled_leader_steps_down_if_its_transfer_fails():
    peers = lead()
    stall_disk(peers)
    assert run_ignoring_transfers(peers, 3_800) == "follower"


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


def succeed(backoff_ms, cause=peer.SLOW_NETWORK):
    peers = follow(reply_fields={"backoff_ms": backoff_ms})
    peers.run(2_000)
    node = peers.node
    node.receive_from_peer(1, peer.TimeoutNow(cause))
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


@pytest.mark.slow
def test_backoff_of_the_previous_leader_is_limited_to_a_minute():
    peers = succeed(3_600_000)
    peers.round_trip_ms = {1: 300, 3: 300}
    assert peers.run(63_000)


def test_backoff_does_not_apply_to_a_frozen_disk():
    peers = succeed(60_000)
    stall_disk(peers)
    assert peers.run(2_600) == peer.TimeoutNow(peer.STALLED_DISK)


def test_backoff_applies_if_the_queue_of_a_full_link_explains_the_outage():
    peers = succeed(60_000)
    peers.round_trip_ms, peers.bytes_per_ms = {1: 1_200, 3: 1_200}, 2_000
    assert peers.run(7_000) is None


def test_backoff_applies_after_a_failed_transfer():
    """Each attempt blocks the writes for an election timeout."""
    peers = lead({1: 300, 3: 300})
    assert peers.run(2_500)
    run_ignoring_transfers(peers, 1_100)
    assert peers.run(1_600) is None
    assert peers.run(2_000)


def test_leader_that_serves_no_voter_in_time_steps_down_if_its_transfer_fails(caplog):
    caplog.set_level("INFO")
    peers = lead({1: 300, 3: 300})
    peers.mtu_ids = (1, 3)
    assert peers.run(3_000) == peer.TimeoutNow(peer.SLOW_NETWORK)
    assert run_ignoring_transfers(peers, 1_500) == "follower"
    peers.node.follow(3, peers.node.term + 1)
    assert "its network delays or loses packets, and its leadership transfer did not complete" in caplog.text


@pytest.mark.parametrize("round_trip_ms", [{1: 300, 3: 300}, {1: 300}], ids=["slow_links", "slow_and_cut_link"])
def test_slow_leader_that_still_commits_stays_if_its_transfer_fails(round_trip_ms):
    peers = lead(round_trip_ms)
    assert peers.run(3_000) == peer.TimeoutNow(peer.SLOW_NETWORK)
    assert run_ignoring_transfers(peers, 10_000) == "leader"


def test_overloaded_leader_stays_if_its_transfer_fails():
    peers = lead(reply_fields={"write_wait_ms": 1_500})
    assert peers.run(24_000) == peer.TimeoutNow(peer.SLOW_NETWORK)
    assert run_ignoring_transfers(peers, 4_000) == "leader"


def test_slow_leader_stays_if_its_transfer_fails_because_the_rivals_have_lost_their_link():
    peers = lead({1: 300, 3: 300})
    peers.mtu_ids = (1, 3)
    assert peers.run(3_000) == peer.TimeoutNow(peer.SLOW_NETWORK)
    peers.between_ms = UNREACHABLE_MS
    assert run_ignoring_transfers(peers, 4_000) == "leader"


def test_stalled_leader_resends_a_lost_timeout_now():
    peers = lead()
    stall_disk(peers)
    assert peers.run(2_600)
    run_ignoring_transfers(peers, 400)
    assert peers.run(400) == peer.TimeoutNow(peer.STALLED_DISK)


def test_stalled_leader_steps_down_if_no_follower_has_matched_its_log():
    peers = lead(lagging_ids=(1, 3), lagging_index=0)
    stall_disk(peers)
    assert run_ignoring_transfers(peers, 3_000) == "follower"


def test_stalled_leader_steps_down_if_only_a_lagging_rival_replies():
    peers = lead(lagging_ids=(3,))
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert peers.run(3_000) is None
    peers.node.is_disk_stalled = True
    peers.node.receive(KV, local.Propose(2, b"batch"))
    peers.round_trip_ms = {3: 0}
    assert run_ignoring_transfers(peers, 15_000) != "leader"


@pytest.mark.parametrize(("is_disk_stalled", "role"), [(False, "leader"), (True, "follower")])
def test_starved_leader_steps_down_after_a_failed_transfer_only_if_its_disk_is_frozen(is_disk_stalled, role):
    peers = lead()
    if is_disk_stalled:
        stall_disk(peers)
    for _ in range(3):
        peers.node.now += 400
        peers.node.tick()
    assert peers.run(25) == peer.TimeoutNow(peer.SLOW_CPU)
    assert run_ignoring_transfers(peers, 1_500) == role


@pytest.mark.parametrize("conditions", [{}, {"round_trip_ms": {3: 0}, "between_ms": UNREACHABLE_MS}], ids=str)
def test_idle_leader_with_a_frozen_disk_stays(conditions):
    """It still confirms reads, and an election might wait for a frozen disk."""
    peers = lead(**conditions)
    peers.node.is_disk_stalled = True
    assert peers.run(20_000) is None


def test_leader_with_a_slow_disk_stays_if_the_followers_commit_without_it():
    assert write_to_slow_disk(lead()) is None


def test_leader_with_a_slow_disk_and_a_cut_link_names_the_link():
    assert write_to_slow_disk(lead({3: 0})) == peer.TimeoutNow(peer.UNREACHED_VOTER)


def write_to_slow_disk(peers):
    peers.node.is_disk_stalled = True
    for seq in range(1, 8):
        peers.node.receive(KV, local.Propose(seq, b"batch"))
        if transfer := peers.run(800):
            return transfer
        peers.node.receive(LOG, local.Durable(peers.node.pop_sent(local.Write)[-1].seq))
    return None


def test_distant_leader_with_a_cut_link_names_the_link():
    """With this cause, the transfer waits until the successor has the log and can win."""
    assert lead({3: 150}, between_ms=150).run(6_000) == peer.TimeoutNow(peer.UNREACHED_VOTER)


def test_leader_chooses_the_successor_with_the_longest_log():
    peers = lead({1: 300, 3: 300})
    peers.run(500)
    peers.lagging_ids = (1,)
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert peers.run(2_000)
    assert peers.node.handler._state.core.leadership.transfer_target == 3


def test_leader_whose_own_writes_are_overdue_transfers_without_waiting_for_acks():
    peers = lead(bytes_per_ms=2_000)
    peers.run(2_000)
    peers.bytes_per_ms, peers.lagging_ids = 500, (1, 3)
    peers.node.receive(KV, local.Propose(1, b"batch"))
    assert peers.run(7_000) == peer.TimeoutNow(peer.SLOW_NETWORK)


def test_busy_leader_stays_while_no_write_is_overdue():
    assert lead(reply_fields={"write_wait_ms": 300}).run(23_000) is None


def test_separate_bursts_of_load_do_not_add_up():
    peers = lead()
    for write_wait_ms, duration_ms in ((1_500, 1_000), (0, 20_000), (1_500, 4_000)):
        peers.reply_fields = {"write_wait_ms": write_wait_ms}
        assert peers.run(duration_ms) is None


def test_separate_episodes_of_overdue_writes_do_not_add_up():
    """Each episode outlasts the backoff and yields evidence. Only the evidence of an outage survives the gaps."""
    peers = lead(bytes_per_ms=2_000)
    for _ in range(4):
        peers.bytes_per_ms, peers.reply_fields = 2_000, {}
        assert peers.run(5_000) is None
        peers.bytes_per_ms, peers.reply_fields = 500, {"write_wait_ms": 1_500}
        assert peers.run(2_750) is None
    assert peers.run(1_000) == peer.TimeoutNow(peer.SLOW_NETWORK)


def test_backoff_applies_if_a_starved_leader_had_no_time_to_announce_it():
    peers = succeed(0, peer.SLOW_CPU)
    peers.round_trip_ms = {1: 300, 3: 300}
    assert peers.run(3_000) is None


@pytest.mark.parametrize(
    ("worst_ms", "is_transferred"), [((1, 0, 0), True), ((400, 0, 0), False)], ids=["steady", "lossy_follower"]
)
def test_outages_of_a_link_add_up_unless_the_rivals_link_to_that_voter_loses_packets(worst_ms, is_transferred):
    peers, transfers = lead(), []
    for _ in range(4):
        peers.round_trip_ms = {3: 0}
        transfers.append(peers.run(1_300))
        peers.round_trip_ms = {1: 200, 3: 0}
        transfers.append(peers.run(600))
        peers.reply_fields_by_node = {3: {"worst_ms": worst_ms}}
        transfers.append(peers.run(300))
        peers.round_trip_ms, peers.reply_fields_by_node = {1: 0, 3: 0}, {}
        transfers.append(peers.run(2_000))
    assert any(transfers) == is_transferred


def test_backoff_outlasts_a_short_recovery():
    peers = succeed(60_000)
    peers.run(5_000)
    peers.round_trip_ms = {1: 300, 3: 300}
    assert peers.run(4_000) is None


def test_backoff_ends_although_the_leader_is_busy():
    peers = succeed(60_000)
    peers.reply_fields = {"write_wait_ms": 300}
    peers.run(10_500)
    peers.round_trip_ms = {1: 300, 3: 300}
    assert peers.run(2_500)


def test_slow_leader_stays_if_no_follower_has_matched_its_log():
    peers = lead({1: 300, 3: 300}, lagging_ids=(1, 3), lagging_index=0)
    assert run_ignoring_transfers(peers, 4_000) == "leader"


def test_leader_with_one_slow_link_transfers_without_an_outage():
    assert lead({1: 400, 3: 0}).run(6_000) == peer.TimeoutNow(peer.UNREACHED_VOTER)


def test_old_pause_does_not_confirm_an_interruption():
    peers = lead()
    pause(peers, 110)
    assert peers.run(200) is None
    pause(peers, 110)
    assert peers.run(4_000) is None
    peers.round_trip_ms = {}
    assert peers.run(1_400) is None


@pytest.mark.parametrize(("between_ms", "transfer"), [(25, None), (250, peer.TimeoutNow(peer.SLOW_CPU))])
def test_leader_transfers_at_a_second_pause_unless_both_are_one_disturbance(between_ms, transfer):
    peers = lead()
    peers.round_trip_ms = {}
    pause(peers, 250)
    assert peers.run(between_ms) is None
    pause(peers, 250)
    assert peers.run(25) == transfer


@pytest.mark.parametrize(("calm_ms", "transfer"), [(200, peer.TimeoutNow(peer.SLOW_CPU)), (500, None)])
def test_starvation_starts_at_the_first_of_a_series_of_pauses(calm_ms, transfer):
    """Under a CPU quota, the first pauses are too short to make a rival better."""
    peers = lead()
    pause(peers, 60)
    assert peers.run(calm_ms) is None
    peers.round_trip_ms = {}
    pause(peers, 200)
    pause(peers, 200)
    assert peers.run(25) == transfer


def test_leader_on_a_busy_host_stays_after_one_long_pause():
    peers = lead()
    pause(peers, 110)
    for _ in range(15):
        pause(peers, 60)
        assert peers.run(200) is None
    pause(peers, 400)
    assert peers.run(4_000) is None


@pytest.mark.parametrize(("rival_commit_ms", "transfer"), [(10, peer.TimeoutNow(peer.SLOW_CPU)), (30, None)])
def test_series_of_pauses_counts_only_if_they_are_clearly_longer_than_those_of_the_rivals(rival_commit_ms, transfer):
    """A rival reports its pauses as its commit latency. The pauses of both ends add up in the leader's links."""
    peers = lead(reply_fields={"commit_ms": rival_commit_ms})
    peers.round_trip_ms = {}
    for _ in range(4):
        pause(peers, 140)
    assert peers.run(25) == transfer


@pytest.mark.parametrize(("pause_ms", "round_trip_ms", "pause_count"), [(200, 40, 4), (500, 150, 2), (900, 280, 2)])
def test_pauses_add_up_if_the_rivals_are_distant(pause_ms, round_trip_ms, pause_count):
    peers = lead({1: round_trip_ms, 3: round_trip_ms}, between_ms=round_trip_ms)
    assert peers.run(3_000) is None
    for _ in range(pause_count):
        assert peers.run(25) is None
        pause(peers, pause_ms)
    assert peers.run(25) == peer.TimeoutNow(peer.SLOW_CPU)


def test_long_pauses_add_up_although_they_form_no_series():
    peers = lead()
    pause(peers, 900)
    assert peers.run(1_200) is None
    pause(peers, 900)
    assert peers.run(25) == peer.TimeoutNow(peer.SLOW_CPU)


@pytest.mark.parametrize("pause_ms", [300, 1_000])
def test_leader_stays_after_one_stall_of_a_link_and_one_pause(pause_ms):
    peers = lead()
    peers.run(3_000)
    round_trip_ms = peers.round_trip_ms
    peers.round_trip_ms = {1: 0}
    assert peers.run(300) is None
    peers.round_trip_ms = round_trip_ms
    assert peers.run(1_500) is None
    pause(peers, 60)
    assert peers.run(200) is None
    peers.node.now += pause_ms
    peers.node.tick()
    assert peers.run(25) is None


def test_short_pauses_do_not_confirm_an_interruption():
    peers = lead()
    peers.round_trip_ms = {}
    for _ in range(6):
        pause(peers, 60)
        assert peers.run(25) is None


def test_stalled_leader_chooses_the_next_successor_if_the_best_has_become_silent():
    peers = lead(reply_fields_by_node={3: {"worst_ms": (1, 400, 0)}})
    stall_disk(peers)
    peers.lagging_ids = (3,)
    assert peers.run(700) is None
    peers.round_trip_ms = {3: 0}
    assert run_ignoring_transfers(peers, 1_900) == "leader"
    assert peers.node.handler._state.core.leadership.transfer_target == 3
