"""The pings and replies of node 2."""

import pytest

from danube_raft.config import NEVER, Config
from danube_raft.node.consensus.wait_tracker import WaitTracker
from danube_raft.node.handler import KV, LINKS, LOG, SendFailed
from danube_raft.wire import local, peer
from tests.support.stepped.scripted_voters import STEP_MS, UNREACHABLE_MS, follow, lead


@pytest.mark.parametrize("round_trip_ms", [{1: 60, 3: 60}, {1: 200, 3: 200}, {1: 0}], ids=str)
def test_pings_stay_rare_while_no_voter_would_do_better(round_trip_ms):
    peers = lead(round_trip_ms, between_ms=round_trip_ms.get(3, UNREACHABLE_MS))
    assert peers.run(5_000) is None
    peers.received.clear()
    peers.run(5_000)
    assert 0 < len(peers.list_received(peer.Ping)) <= 2 * 10


def test_forwarded_write_without_progress_makes_the_pings_urgent():
    peers = follow()
    peers.node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, ()))
    peers.run(1_000)
    assert not any(ping.is_urgent for ping in peers.list_received(peer.Ping))
    peers.node.receive(KV, local.Propose(1, b"batch"))
    peers.run(1_000)
    assert peers.list_received(peer.Ping)[-1].is_urgent
    assert peers.ping().write_wait_ms == 1_000


def test_committed_entries_that_do_not_arrive_make_the_pings_urgent():
    node = follow().node
    node.receive_from_peer(1, peer.AppendEntries(1, 1, 1, 0, ()))
    for _ in range(10):
        node.receive_from_peer(1, peer.Heartbeat(0, 9, 0))
        node.advance(150)
    assert node.pop_peer_messages(peer.Ping)[-1][1].is_urgent


def test_truncated_entries_are_no_longer_awaited():
    entries = WaitTracker()
    entries.add(20, 0)
    entries.add(5, 100)
    entries.complete(5, 200)
    assert entries.age_ms(1_000) == 0


@pytest.mark.slow
def test_lost_padding_is_remembered_however_often_it_is_resent():
    peers = follow(Config(election_min_ms=600, election_max_ms=40_000))
    peers.run(1_000)
    peers.mtu_ids = (3,)
    peers.run(50_000)
    assert peers.ping().reached_ids == (1,)


def test_urgency_ends_and_is_not_passed_on():
    peers = lead()
    peers.ping(is_urgent=True)
    peers.run(3_500)
    pings = peers.list_received(peer.Ping)
    assert len(pings) >= 2 * 20
    assert 0 < 6 * sum(bool(ping.padding) for ping in pings) < len(pings)
    assert not any(ping.is_urgent for ping in pings)
    peers.received.clear()
    peers.run(1_000)
    assert len(peers.list_received(peer.Ping)) <= 2 * 2


def test_late_reply_causes_no_further_padded_ping():
    peers = lead({1: 1_500, 3: 1_500}, between_ms=1_500)
    peers.ping(is_urgent=True)
    peers.run(1_400)
    pings = peers.list_received(peer.Ping)
    assert sum(bool(ping.padding) for ping in pings) == 2 < len(pings)


def test_leader_names_a_voter_that_gets_only_small_packets(caplog):
    caplog.set_level("INFO")
    peers = lead(mtu_ids=(3,), between_ms=UNREACHABLE_MS)
    for mtu_ids in ((3,), ()):
        peers.mtu_ids = mtu_ids
        assert peers.run(4_000) is None
        assert peers.node.handler._diagnostics(peers.node.now)["unresponsive_voters"] == list(mtu_ids)
    assert caplog.text.count("(node 3) does not respond to this leader's pings") == 1
    assert caplog.text.count("(node 3) responds to pings again") == 1


def test_follower_that_is_low_on_space_offers_no_succession():
    peers = follow()
    peers.run(2_000)
    assert peers.ping().commit_ms <= STEP_MS
    peers.node.receive(LOG, local.FreeSpace(0))
    assert peers.ping().commit_ms == NEVER


def test_ping_that_cannot_be_sent_does_not_pause_replication():
    peers = lead()
    peers.run(500)
    peers.node.receive(LINKS, SendFailed(peer.Header(7, 2, 3, 2, 4), peer.Ping(1)))
    peers.node.receive(KV, local.Propose(1, b"batch"))
    peers.node.advance(STEP_MS)
    assert 3 in dict(peers.node.pop_peer_messages(peer.AppendEntries))


@pytest.mark.parametrize(
    "report",
    [
        peer.VoterState(1, True, 0, (1,), (), (), -1, (1,), (1,)),
        peer.VoterState(1, True, 0, (1, 2, 3), (), (), 0, (1,), (1,)),
    ],
)
def test_inconsistent_report_is_rejected(report):
    node = follow().node
    node.receive_from_peer(3, report)
    assert node.rejected_messages == 1


def test_follower_reports_its_own_pause_for_an_election_timeout():
    peers = follow()
    peers.run(2_000)
    peers.node.now += 400
    assert peers.ping().commit_ms >= 200
    peers.run(500)
    assert peers.ping().commit_ms >= 200
    peers.run(600)
    assert peers.ping().commit_ms < 200


def test_window_gets_the_longest_round_trip():
    peers = lead({1: 60, 3: 200})
    peers.run(3_000)
    assert peers.node.handler._pinger.round_trip_ms == pytest.approx(200, abs=2 * STEP_MS)
