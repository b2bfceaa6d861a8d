"""The log line for a lost leadership or an election names the real cause, not an unrelated earlier event."""

import re

import pytest

from danube_raft.node.handler import KV, LINKS, LinkDown
from danube_raft.wire import local, peer
from tests.support.stepped.scripted_voters import STEP_MS, lead
from tests.support.stepped.stepped_consensus import SteppedConsensus

HEARTBEAT = peer.Heartbeat(0, 0, 0)


def election_lines(node):
    """The last `diagnostics` line for each event, with node names shortened to N1, N2 and N3."""
    node.receive(KV, local.StatusRequest(1, True))
    (reply,) = node.pop_sent(local.StatusReply)
    return {
        event: re.sub(r"127\.0\.0\.1:(\d)( \(node \d\))?", r"N\1", text)
        for _, _, event, text in reply.status["elections"]
    }


def logged_cause(node, event):
    return election_lines(node)[event].partition(": ")[2]


def advance_with_messages(node, ms, *messages):
    """Advance time, delivering these (sender, message) pairs every 100 ms."""
    for _ in range(ms // 100):
        node.advance(100)
        for sender, message in messages:
            node.receive_from_peer(sender, message)


def deliver_heartbeat_replies(node, *senders):
    """The followers' regular replies to this leader's heartbeats."""
    for _, message in node.pop_peer_messages(peer.Heartbeat)[-1:]:
        for sender in senders:
            node.receive_from_peer(sender, peer.HeartbeatReply(message.round, 0, 0, True))


def advance_as_leader(node, ms, *senders):
    for _ in range(ms // 100):
        node.advance(100)
        deliver_heartbeat_replies(node, *senders)


def pause(node, ms):
    node.now += ms
    node.handler.resume(ms, node.now)


@pytest.fixture
def follower():
    node = SteppedConsensus()
    node.follow(1)
    return node


@pytest.fixture
def leader():
    node = SteppedConsensus()
    node.win_election()
    advance_as_leader(node, 500, 1, 3)
    return node


def test_election_log_names_silent_leader_as_cause(follower, caplog):
    caplog.set_level("INFO")
    follower.advance(2_500)
    follower.follow(3, term=3)
    line = election_lines(follower)["elected"]
    assert re.fullmatch(r"N3 was elected for term 3 within \S+ s: N1 was silent for [12]\.\d s", line)
    assert sum("was elected" in message for message in caplog.messages) == 1


def test_leader_regaining_contact_is_logged_as_still_leader(follower):
    follower.advance(2_500)
    follower.follow(1)
    assert election_lines(follower)["kept"].startswith("N1 is still the leader")
    assert follower.handler.report(follower.now)["leader_changes"] == 1


def test_election_log_names_closed_leader_connection_as_cause(follower):
    follower.advance(50)
    follower.receive(LINKS, LinkDown(1))
    follower.advance(600)
    follower.follow(3, term=3)
    assert logged_cause(follower, "elected") == "the connection to N1 was closed (its process may have exited)"


def test_election_log_names_follower_process_pause_as_cause(follower):
    pause(follower, 5_000)
    follower.handler.receive(LINKS, LinkDown(3), follower.now)
    follower.follow(3, term=3)
    assert "its process was paused or starved of CPU for 5.0 s" in logged_cause(follower, "elected")


def test_election_log_does_not_blame_earlier_follower_process_pause(follower):
    pause(follower, 1_100)
    follower.follow(1)
    advance_with_messages(follower, 500, (1, HEARTBEAT))
    follower.advance(2_100)
    follower.follow(3, term=3)
    assert logged_cause(follower, "elected").startswith("N1 was silent")


def test_election_log_ignores_late_leadership_transfer_message(follower):
    vote = peer.RequestVote(1, 1, transfer=True)
    follower.receive_from_peer(3, vote, term=3)
    follower.follow(3, term=3)
    assert logged_cause(follower, "elected") == "N1 handed over leadership"
    follower.receive_from_peer(3, vote)
    follower.advance(2_100)
    follower.follow(1, term=4)
    assert logged_cause(follower, "elected").startswith("N3 was silent")


def test_first_leader_and_transfer_are_not_unplanned_changes(follower):
    follower.receive_from_peer(3, peer.RequestVote(1, 1, transfer=True), term=3)
    follower.follow(3, term=3)
    assert follower.handler.report(follower.now)["unplanned_leader_changes"] == 0
    follower.advance(2_100)
    follower.follow(1, term=4)
    report = follower.handler.report(follower.now)
    assert (report["leader_changes"], report["unplanned_leader_changes"]) == (3, 1)


def test_successor_logs_why_the_leader_was_slow(follower):
    follower.receive_from_peer(1, peer.TimeoutNow(peer.SLOW_NETWORK))
    follower.receive_from_peer(3, peer.VoteReply(True), term=3)
    expected = "N1 handed over leadership because it was slow: its network delays or loses packets"
    assert logged_cause(follower, "elected") == expected


def test_step_down_log_blames_hung_fsync_rather_than_process_pause():
    peers = lead()
    leader = peers.node
    leader.is_disk_stalled = True
    leader.receive(KV, local.Propose(1, b"batch"))
    pause(leader, 1_100)
    for _ in range(100):
        peers.run(STEP_MS)  # the transfer gets no response
    assert re.fullmatch(r"an fsync on its disk has been pending for \d\.\d s", logged_cause(leader, "lost"))


def test_step_down_log_names_leader_process_pause_as_cause(leader):
    pause(leader, 4_000)
    leader.follow(3, term=3)
    assert logged_cause(leader, "lost") == "its process was paused or starved of CPU for 4.0 s or more"


def test_step_down_log_names_silent_followers_as_cause(leader):
    leader.advance(2_500)
    assert re.fullmatch(r"N1 was silent for 2\.\d s and N3 was silent for 2\.\d s", logged_cause(leader, "lost"))


def test_step_down_log_names_one_way_partition_as_cause(leader):
    pre_vote = peer.RequestPreVote(3, 1, 1)
    advance_with_messages(leader, 2_500, (1, pre_vote), (3, pre_vote))
    assert logged_cause(leader, "lost") == "N1 is not receiving its messages and N3 is not receiving its messages"


def test_step_down_log_does_not_blame_long_dead_minority(leader):
    advance_as_leader(leader, 5_000, 3)
    leader.follow(3, term=3)
    assert logged_cause(leader, "lost") == "other nodes started a newer term"


@pytest.mark.parametrize("succeeds", [True, False])
def test_step_down_log_names_leadership_transfer_only_if_successful(leader, succeeds):
    leader.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    leader.receive(KV, local.TransferLeadership())
    assert leader.pop_sent(local.TransferLeadershipReply) == [local.TransferLeadershipReply(True)]
    if succeeds:
        leader.receive_from_peer(3, peer.RequestVote(2, 2, transfer=True), term=3)
    else:
        leader.advance(2_500)
    expected = "it handed over leadership because it is shutting down" if succeeds else "N1 was silent"
    assert logged_cause(leader, "lost").startswith(expected)
