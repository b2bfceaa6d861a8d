"""The history check in the consensus process. The test acts as the log-writer and the peers."""

import pytest

from danube_raft.config import Config
from danube_raft.errors import HistoryConflict
from danube_raft.node.handler import KV, LOG
from danube_raft.wire import local, peer
from danube_raft.wire.term_starts import TermStart, pack_term_starts
from tests.support.stepped.stepped_consensus import SteppedConsensus, chunk, entries, recovered

NONCE = 99
CHAIN, OTHER_CHAIN = b"a" * 16, b"b" * 16
TERM_STARTS = pack_term_starts([TermStart(1, 2, CHAIN)])
OTHER_TERM_STARTS = pack_term_starts([TermStart(1, 2, OTHER_CHAIN)])
HEARTBEAT = peer.Heartbeat(1, 9, 0)
APPEND = peer.AppendEntries(9, 2, 10, 0, entries(10, 10))


def follower():
    """A node in term 2 with nine entries of that term, none of which it has recorded as committed."""
    node = SteppedConsensus(recovered=recovered(last=9, term=2))
    node.term = 2
    return node


def read_outline(node, chain=CHAIN):
    """Respond as the log-writer, and return the request that the node sends to the leader."""
    (job,) = node.pop_sent(local.GetOutline)
    node.receive(LOG, local.Outline(*job, TERM_STARTS, 9, chain))
    ((_, request),) = node.pop_peer_messages(peer.CompareLog)
    return request


def deliver_compare_reply(node, request, term_starts=TERM_STARTS, chain=CHAIN):
    node.receive_raw_from_peer(1, peer.CompareLogReply(request.id, term_starts, 10, chain))


def verified_follower():
    node = follower()
    node.receive_raw_from_peer(1, HEARTBEAT)
    deliver_compare_reply(node, read_outline(node))
    node.sent.clear()
    return node


def diagnostics(node):
    node.receive(KV, local.StatusRequest(1, diagnostics=True))
    return node.pop_sent(local.StatusReply)[0].status


def test_follower_defers_leader_messages_until_log_divergence_check_passes():
    node = follower()
    for message in (HEARTBEAT, APPEND, peer.ForwardReadReply((2, 4, 8), 5), chunk()):
        node.receive_raw_from_peer(1, message)
    request = read_outline(node)
    assert node.pop_peer_messages(peer.HeartbeatReply) == [(1, peer.HeartbeatReply(1, 0, 0, True))]
    assert node.peek(local.Write | local.ReadReady | local.StageChunk) == []
    assert node.handler.report(node.now)["commit_index"] == 0
    deliver_compare_reply(node, request)
    assert node.pop_peer_messages(peer.AppendReply) == [(1, peer.AppendReply(True, 10, 0, 0, True))]
    assert node.pop_sent(local.ReadReady) == [local.ReadReady(8, 5)]


@pytest.mark.parametrize("outline", [{"term_starts": OTHER_TERM_STARTS}, {"chain": OTHER_CHAIN}])
def test_follower_exits_if_leader_log_history_has_diverged(outline):
    node = follower()
    node.receive_raw_from_peer(1, APPEND)
    with pytest.raises(HistoryConflict, match=r"another history, and conflicts with the log of the leader \(node 1\)"):
        deliver_compare_reply(node, read_outline(node), **outline)
    assert node.peek(local.Write) == []


def test_log_divergence_check_falls_back_to_last_common_entry():
    node = follower()
    node.term = 3
    node.receive_raw_from_peer(1, HEARTBEAT)
    leader_starts = pack_term_starts([TermStart(1, 2, CHAIN), TermStart(7, 3, CHAIN)])
    deliver_compare_reply(node, read_outline(node), leader_starts, OTHER_CHAIN)
    second = read_outline(node)
    assert second.index == 6
    with pytest.raises(HistoryConflict, match="entry 6 "):
        deliver_compare_reply(node, second, leader_starts, OTHER_CHAIN)


def test_follower_retries_log_comparison_request_and_ignores_stale_replies():
    node = follower()
    node.receive_raw_from_peer(1, APPEND)
    request = read_outline(node)
    deliver_compare_reply(node, request._replace(id=request.id - 1))
    node.advance(Config().heartbeat_ms)
    node.receive_raw_from_peer(1, HEARTBEAT)
    assert node.pop_peer_messages(peer.CompareLog) == [(1, request)]
    assert node.peek(local.Write) == []


@pytest.mark.parametrize(
    ("sender", "nonce", "silence_ms", "is_repeated"),
    [
        (1, 0, 0, False),
        (3, 0, 0, True),
        (1, NONCE, 0, True),
        (1, 0, Config().election_min_ms + 1, True),
    ],
    ids=["same leader", "second leader of the term", "reverted disk", "reverted memory"],
)
def test_log_divergence_check_is_repeated_if_leader_may_have_changed(sender, nonce, silence_ms, is_repeated):
    node = verified_follower()
    node.now += silence_ms
    node.receive_raw_from_peer(sender, APPEND, boot_nonce=nonce, boot_epoch=1 + bool(nonce))
    assert bool(node.peek(local.GetOutline)) == is_repeated
    assert bool(node.peek(local.Write)) != is_repeated


def test_read_index_and_snapshot_of_an_unchecked_boot_are_ignored():
    node = verified_follower()
    for message in (peer.ForwardReadReply((2, 4, 8), 5), chunk()):
        node.receive_raw_from_peer(1, message, boot_epoch=50, boot_nonce=NONCE + 1)
    assert node.peek(local.ReadReady | local.StageChunk) == []


def test_snapshot_install_records_leaders_first_index_of_each_term():
    node = verified_follower()
    node.receive_raw_from_peer(1, chunk())
    node.receive(LOG, local.ChunkStaged(30, 2, 100, True))
    assert [point.term_starts for point in node.pop_sent(local.InstallPoint)] == [TERM_STARTS]


def test_snapshot_of_the_previous_leader_is_not_installed():
    node = verified_follower()
    node.receive_raw_from_peer(1, chunk())
    node.receive_raw_from_peer(3, HEARTBEAT)
    node.receive(LOG, local.ChunkStaged(30, 2, 100, True))
    assert node.pop_sent(local.InstallPoint) == []


@pytest.mark.parametrize("is_housekeeping_due", [True, False])
def test_deferred_append_is_written_before_its_commit_index(is_housekeeping_due):
    """The logs conflict directly after the snapshot, and the append waits for the check.

    If the commit index were saved first, a restart would apply the old entries 6 to 8, which were never committed.
    """
    node = SteppedConsensus(recovered=recovered(purged=5, last=9, term=2), points=((5, 2),))
    node.term = 3
    node.receive_raw_from_peer(1, peer.AppendEntries(5, 2, 8, 0, entries(6, 8, term=3)))
    leader_starts = pack_term_starts([TermStart(1, 2, CHAIN), TermStart(6, 3, CHAIN)])
    deliver_compare_reply(node, read_outline(node), leader_starts)
    request = read_outline(node)  # of the last shared entry
    if is_housekeeping_due:
        node.now += Config().heartbeat_ms
    node.sent.clear()
    deliver_compare_reply(node, request, leader_starts)
    assert node.pop_peer_messages(peer.AppendReply) == [(1, peer.AppendReply(True, 8, 0, 0, True))]
    node.advance(Config().heartbeat_ms)
    node.receive_raw_from_peer(1, peer.Heartbeat(2, 8, 0))
    *_, write, commit_index = node.peek(local.Write | local.CommitIndex)
    assert (write.truncate_from, write.entries, commit_index) == (6, entries(6, 8, term=3), local.CommitIndex(8))


# ---------------------------------------------------------------- the leader


def request_outline(leader, follower_chain):
    """Node 3 compares its log of one entry with the leader's. Returns the leader's reply."""
    follower_starts, own_starts = (pack_term_starts([TermStart(1, 1, chain)]) for chain in (follower_chain, CHAIN))
    for _ in range(2):
        leader.receive_from_peer(3, peer.CompareLog(7, 1, follower_starts, 1, 1, follower_chain))
    (job,) = leader.pop_sent(local.GetOutline)
    leader.receive(LOG, local.Outline(*job, own_starts, 2, CHAIN))
    assert leader.pop_peer_messages(peer.CompareLogReply) == [(3, peer.CompareLogReply(7, own_starts, 2, CHAIN))]


def test_leader_reports_diverged_member_log_until_the_logs_match_again(caplog):
    leader = SteppedConsensus()
    leader.win_election()
    request_outline(leader, OTHER_CHAIN)
    assert diagnostics(leader)["history_conflicts"] == [(0, 3, 1)]
    assert "entry 1 of 127.0.0.1:3 (node 3) belongs to another history" in caplog.text
    request_outline(leader, CHAIN)
    assert diagnostics(leader)["history_conflicts"] == []


def test_leader_resumes_polling_log_writer_on_log_comparison_request():
    """The leader normally ignores its disk until a follower acknowledges, but here the follower is waiting for it."""
    leader = SteppedConsensus()
    leader.win_election()
    leader.is_disk_stalled = True
    leader.receive(KV, local.Propose(1, b"batch"))
    assert leader.handler.muted_edge == LOG
    leader.receive_from_peer(3, peer.CompareLog(7, 1, TERM_STARTS, 1, 1, CHAIN))
    assert leader.handler.muted_edge == ""


def test_leader_steps_down_for_a_second_leader_of_its_term(caplog):
    leader = SteppedConsensus()
    leader.win_election()
    leader.receive_raw_from_peer(1, HEARTBEAT)
    assert "node 1 is also the leader of term 2" in caplog.text
    assert leader.handler.report(leader.now)["role"] == "follower"
    assert len(leader.peek(local.GetOutline)) == 1


def test_leader_reports_a_member_that_lost_acknowledged_entries():
    leader = SteppedConsensus()
    leader.win_election()
    leader.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    leader.receive_from_peer(3, peer.AppendReply(False, 2, 1, 1, True))
    assert diagnostics(leader)["lost_acks"] == [(0, 3, 2)]
