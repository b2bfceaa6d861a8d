"""The consensus handler and its peers: forwarding, rejection, accepted senders, and the start of a new cluster."""

import logging
import random
from collections import Counter

import pytest
from stepped_consensus import CLUSTER, EMPTY, FOUNDING, SteppedConsensus, led

from danube_raft.config import Config
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import APPLY_DELAY_MS, Consensus
from danube_raft.node.consensus.known_nodes import FIRST_LOG_DELAY_MS
from danube_raft.node.handler import KV, LINKS, LinkDown, SendFailed, SetPeers
from danube_raft.wire import local, peer
from danube_raft.wire.entry import KIND_BATCH, Entry

# ---------------------------------------------------------------- batches


def test_a_follower_passes_a_batch_on_to_the_leader():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(KV, local.Propose(3, b"batch"))
    assert node.to_peers(peer.ForwardBatch) == [(1, peer.ForwardBatch((2, 4, 3), b"batch"))]
    assert not node.take(local.Write)
    assert not node.take(local.ProposeRejected)


def test_without_a_leader_a_batch_surely_did_not_leave():
    node = SteppedConsensus()
    node.receive(KV, local.Propose(3, b"batch"))
    assert node.take(local.ProposeRejected) == [local.ProposeRejected(3, "no-leader", 0, by_other_node=False)]


def test_a_batch_that_its_link_did_not_take_surely_did_not_leave():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(KV, local.Propose(3, b"batch"))
    (sent,) = [item for edge, item in node.sent if edge == LINKS]
    node.receive(LINKS, SendFailed(*sent))
    assert node.take(local.ProposeRejected) == [local.ProposeRejected(3, "no-leader", 0, by_other_node=False)]


def test_a_forwarded_batch_is_never_forwarded_again():
    """Two nodes that each consider the other the leader would forward it back and forth forever."""
    node = SteppedConsensus()
    node.follow(1)
    node.hear(3, peer.ForwardBatch((3, 1, 1), b"batch"))
    assert node.to_peers(peer.ForwardBatch) == []
    assert node.to_peers(peer.ForwardRejected) == [(3, peer.ForwardRejected((3, 1, 1), "not-leader", 1))]


def test_a_leader_appends_a_forwarded_batch_once_however_often_it_comes():
    node = SteppedConsensus()
    node.lead()
    for _ in range(3):
        node.hear(3, peer.ForwardBatch((3, 1, 1), b"batch"))
    entries = [entry for write in node.take(local.Write) for entry in write.entries]
    assert [(entry.kind, entry.origin, entry.payload) for entry in entries] == [(KIND_BATCH, (3, 1, 1), b"batch")]
    node.hear(3, peer.ForwardBatch((3, 2, 1), b"after a restart"), boot_epoch=2)
    assert len(node.take(local.Write)) == 1, "a new boot epoch counts anew"


def test_a_batch_that_speaks_for_another_node_is_refused():
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.ForwardBatch((1, 1, 1), b"batch"))
    assert node.refused == 1
    assert not node.take(local.Write)


def test_a_refusal_of_the_leader_does_not_say_that_no_copy_is_under_way():
    node = SteppedConsensus()
    node.follow(1)
    node.hear(1, peer.ForwardRejected((2, 4, 3), "overloaded", 0))
    assert node.take(local.ProposeRejected) == [local.ProposeRejected(3, "overloaded", 0, by_other_node=True)]
    node.hear(1, peer.ForwardRejected((2, 3, 3), "overloaded", 0))
    assert node.take(local.ProposeRejected) == [], "that was the boot before"


# ---------------------------------------------------------------- reads


def test_a_follower_asks_the_leader_for_a_read_index():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(KV, local.ReadIndex(8))
    assert node.to_peers(peer.ForwardReadIndex) == [(1, peer.ForwardReadIndex((2, 4, 8), counted=True))]
    node.hear(1, peer.ForwardReadReply((2, 4, 8), 17))
    node.hear(1, peer.ForwardReadReply((2, 3, 9), 18))
    assert node.take(local.ReadReady) == [local.ReadReady(8, 17)]


def test_a_read_index_is_refused_when_its_link_does_not_take_it_and_when_nobody_leads():
    node = SteppedConsensus()
    node.receive(KV, local.ReadIndex(7))
    assert node.take(local.ReadReady) == [local.ReadReady(7, -1)]
    assert not node.to_peers(peer.ForwardReadIndex)
    node.follow(1)
    node.receive(KV, local.ReadIndex(8))
    (sent,) = [item for edge, item in node.sent if edge == LINKS]
    node.receive(LINKS, SendFailed(*sent))
    assert node.take(local.ReadReady) == [local.ReadReady(8, -1)]


def test_a_node_that_does_not_lead_confirms_no_read_of_another():
    node = SteppedConsensus()
    node.follow(1)
    node.hear(3, peer.ForwardReadIndex((3, 1, 1)))
    assert node.to_peers(peer.ForwardReadReply) == [(3, peer.ForwardReadReply((3, 1, 1), -1))]


def test_a_leader_confirms_a_read_of_another_with_a_round_of_heartbeats():
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.AppendReply(True, 2, 0, 0, True))
    node.hear(3, peer.ForwardReadIndex((3, 1, 1)))
    assert not node.to_peers(peer.ForwardReadReply)
    node.hear(3, peer.HeartbeatReply(1, 2, 2, True))
    assert node.to_peers(peer.ForwardReadReply) == [(3, peer.ForwardReadReply((3, 1, 1), 2))]


def test_a_forwarded_read_of_the_current_term_needs_no_round_with_three_voters():
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.AppendReply(True, 2, 0, 0, True))
    node.hear(3, peer.ForwardReadIndex((3, 1, 1), counted=True))
    assert node.to_peers(peer.ForwardReadReply) == [(3, peer.ForwardReadReply((3, 1, 1), 2))]
    assert not node.to_peers(peer.Heartbeat)


def test_a_forwarded_read_of_a_newer_term_does_not_confirm_the_leader():
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.AppendReply(True, 2, 0, 0, True))
    node.term += 1
    node.hear(3, peer.ForwardReadIndex((3, 1, 1), counted=True))
    assert not node.to_peers(peer.ForwardReadReply)


def test_a_passive_follower_is_no_witness_of_its_reads():
    node = SteppedConsensus(read_only=True)
    node.follow(1)
    node.receive(KV, local.ReadIndex(8))
    assert node.to_peers(peer.ForwardReadIndex) == [(1, peer.ForwardReadIndex((2, 4, 8), counted=False))]


def test_status_is_answered_while_the_log_is_recovered():
    """Recovering a few hundred thousand entries takes seconds, and an operator may check on the node."""
    boot = Boot(Config(), Identity(2, CLUSTER, 4), FOUNDING)
    handler = Consensus(boot, random.Random(1), lambda: 5, Counter())
    handler.receive(KV, local.StatusRequest(7), 1)
    handler.tick(1)
    ((edge, reply),) = handler.outbox
    assert (edge, reply.id, reply.status["role"]) == (KV, 7, "starting")


# ---------------------------------------------------------------- peers


@pytest.mark.parametrize(
    "header",
    [{"cluster_id": 8}, {"receiver": 3}, {"sender": 4}, {"sender": 2}],
    ids=["cluster", "receiver", "stranger", "self"],
)
def test_what_is_not_from_a_member_for_this_node_is_refused(header):
    node = SteppedConsensus()
    node.hear(1, peer.Heartbeat(0, 0, 0), **header)
    assert node.refused == 1
    assert node.handler.report(node.now)["leader_id"] == 0


def test_only_the_initialiser_begins_the_log():
    first, second = (SteppedConsensus(1, recovered=EMPTY), SteppedConsensus(2, recovered=EMPTY))
    (write, *_) = first.take(local.Write)
    assert [(entry.index, entry.payload) for entry in write.entries] == [(1, FOUNDING.configuration)]
    assert second.take(local.Write) == []
    second.advance(FIRST_LOG_DELAY_MS)
    assert second.to_peers(peer.RequestPreVote) == [], "it knows no configuration"


def test_a_founding_member_with_an_empty_log_hears_and_answers_the_others():
    node = SteppedConsensus(2, recovered=EMPTY)
    assert node.take(SetPeers) == [SetPeers(((1, "127.0.0.1:1"), (3, "127.0.0.1:3")))]
    node.term = 2
    entry = Entry(1, 1, 2, 0, 5, (0, 0, 0), FOUNDING.configuration)
    node.hear(1, peer.AppendEntries(0, 0, 0, 0, (entry,)))
    assert node.to_peers(peer.AppendReply) == [(1, peer.AppendReply(True, 1, 0, 0, True))]
    assert node.take(SetPeers) == [], "nothing has changed"


def test_an_unreachable_peer_is_probed_again():
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.Propose(1, b"x"))
    lost = next(item for edge, item in node.sent if edge == LINKS and item.header.receiver == 3)
    node.receive(LINKS, SendFailed(*lost))
    node.sent.clear()
    node.now += 100
    node.hear(3, peer.HeartbeatReply(0, 2, 2, True))
    resent = [message.entries for to, message in node.to_peers(peer.AppendEntries) if to == 3]
    assert [entry.payload for entry in resent[0]] == [b"x"]


def test_a_follower_whose_connection_to_the_leader_closes_soon_campaigns():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(LINKS, LinkDown(3))
    assert node.handler.next_timer() - node.now >= Config().election_min_ms
    node.receive(LINKS, LinkDown(1))
    node.now += Config().heartbeat_ms + Config().retry_max_ms
    node.tick()
    assert [to for to, _ in node.to_peers(peer.RequestPreVote)] == [1, 3]


def test_a_leader_that_stops_hands_over_to_a_member_that_replies():
    node = SteppedConsensus()
    node.receive(KV, local.TransferLeadership())
    assert node.take(local.TransferLeadershipReply) == [local.TransferLeadershipReply(started=False)]
    node.lead()
    node.hear(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.TransferLeadership())
    assert node.take(local.TransferLeadershipReply) == [local.TransferLeadershipReply(started=True)]
    assert [to for to, _ in node.to_peers(peer.TimeoutNow)] == [3]


def test_members_as_the_leader_and_as_a_follower_see_them():
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.AppendReply(True, 1, 0, 0, True))
    rows = {row["node_id"]: row for row in node.handler.report(node.now)["members"]}
    assert [rows[id_]["is_leader"] for id_ in (1, 2, 3)] == [False, True, False]
    assert [rows[id_]["reachable"] for id_ in (1, 2, 3)] == [False, True, True]
    assert [rows[id_]["lag_entries"] for id_ in (1, 2, 3)] == [2, 0, 1]
    node.follow(1, 5)
    rows = {row["node_id"]: row for row in node.handler.report(node.now)["members"]}
    assert [rows[id_]["reachable"] for id_ in (1, 2, 3)] == [True, True, None]
    assert [rows[id_]["match_index"] for id_ in (1, 2, 3)] == [None, 2, None]


def seen_by(node, field):
    return [row[field] for row in node.handler.report(node.now)["members"]]


def test_only_a_reply_shows_the_leader_that_a_member_is_reachable():
    """A member that receives nothing constantly sends vote requests."""
    node = SteppedConsensus()
    node.lead()
    node.hear(3, peer.HeartbeatReply(0, 1, 1, True, low_space=True))
    node.wait(Config().election_min_ms, match=1)
    node.hear(3, peer.RequestPreVote(9, 9, 9))
    assert seen_by(node, "reachable") == [True, True, True]
    node.wait(1, match=1)
    assert seen_by(node, "reachable") == [True, True, False]
    assert seen_by(node, "low_space") == [False, False, True]


def test_a_member_that_lost_acknowledged_entries_is_named_by_its_address(caplog):
    """Operators recognise hosts, not node IDs."""
    node = SteppedConsensus(2)
    node.lead()
    node.hear(3, peer.AppendReply(True, 2, 0, 0, True))
    node.hear(3, peer.AppendReply(False, 2, 1, 1, True))
    assert "127.0.0.1:3 (node 3) lost log entries that it had acknowledged (up to index 2)" in caplog.text


def test_a_node_without_a_leader_says_for_whom_it_waits(caplog):
    """This also applies after bootstrapping: here the initialiser was lost immediately."""
    node = SteppedConsensus(2, recovered=EMPTY)
    with caplog.at_level(logging.INFO, logger="danube_raft.consensus"):
        for _ in range(40):
            wake = node.handler.next_timer()
            node.now = max(node.now + 1, wake)
            node.hear(3, peer.PreVoteReply(9, False))
    said = [record.getMessage() for record in caplog.records if "no leader" in record.getMessage()]
    assert said
    assert set(said) == {"no leader: waiting for 127.0.0.1:1 (node 1) to respond"}
    node.follow(1)
    assert node.handler.next_timer() != node.now


def entry(index, node_id):
    return Entry(index, 2, KIND_BATCH, 0, 0, (node_id, 4, index), b"")


def test_entries_that_nothing_here_waits_for_are_handed_over_together():
    node = led()
    node.hear(1, peer.AppendEntries(20, 2, 21, 0, (entry(21, 1),)))
    node.advance(APPLY_DELAY_MS - 1)
    node.hear(1, peer.AppendEntries(21, 2, 22, 0, (entry(22, 3),)))
    assert node.take(local.Committed) == []
    node.advance(1)
    assert [message.entries[0].index for message in node.take(local.Committed)] == [21, 22]


def test_an_own_entry_is_handed_over_at_once_with_all_before_it():
    node = led()
    node.hear(1, peer.AppendEntries(20, 2, 21, 0, (entry(21, 1),)))
    node.hear(1, peer.AppendEntries(21, 2, 22, 0, (entry(22, node.node_id),)))
    assert [message.entries[0].index for message in node.take(local.Committed)] == [21, 22]


def test_what_a_read_waits_for_is_handed_over_at_once():
    node = led()
    node.hear(1, peer.ForwardReadReply((node.node_id, 4, 1), 22))
    node.hear(1, peer.AppendEntries(20, 2, 22, 0, (entry(21, 1), entry(22, 1))))
    assert [len(message.entries) for message in node.take(local.Committed)] == [2]
