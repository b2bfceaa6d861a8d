"""The consensus handler and its peers: forwarding, rejection, accepted senders, and the start of a new cluster."""

import logging
import random
from collections import Counter

import pytest

from danube_raft.config import Config
from danube_raft.node.boot import Boot, Identity
from danube_raft.node.consensus.handler import MAX_APPLY_DELAY_MS, Consensus
from danube_raft.node.consensus.peers.known_nodes import FIRST_LOG_DELAY_MS
from danube_raft.node.handler import KV, LINKS, LinkDown, SendFailed, SetPeers
from danube_raft.wire import local, peer
from danube_raft.wire.commands import EMPTY_BATCH
from danube_raft.wire.entry import KIND_BATCH, Entry
from tests.support.stepped.stepped_consensus import (
    BOOTSTRAP_RECORD,
    CLUSTER,
    EMPTY_LOG,
    SteppedConsensus,
    make_follower,
)

# ---------------------------------------------------------------- batches


def test_follower_forwards_batch_to_leader():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(KV, local.Propose(3, b"batch"))
    assert node.pop_peer_messages(peer.ForwardBatch) == [(1, peer.ForwardBatch((2, 4, 3), b"batch"))]
    assert not node.pop_sent(local.Write)
    assert not node.pop_sent(local.ProposeRejected)


def test_batch_without_leader_is_rejected_locally():
    node = SteppedConsensus()
    node.receive(KV, local.Propose(3, b"batch"))
    assert node.pop_sent(local.ProposeRejected) == [local.ProposeRejected(3, "no-leader", 0, by_other_node=False)]


def test_unsendable_batch_is_rejected_locally():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(KV, local.Propose(3, b"batch"))
    (sent,) = [item for edge, item in node.sent if edge == LINKS]
    node.receive(LINKS, SendFailed(*sent))
    assert node.pop_sent(local.ProposeRejected) == [local.ProposeRejected(3, "no-leader", 0, by_other_node=False)]


def test_forwarded_batch_is_never_forwarded_again():
    """Two nodes that each consider the other the leader would forward it back and forth forever."""
    node = SteppedConsensus()
    node.follow(1)
    node.receive_from_peer(3, peer.ForwardBatch((3, 1, 1), b"batch"))
    assert node.pop_peer_messages(peer.ForwardBatch) == []
    assert node.pop_peer_messages(peer.ForwardRejected) == [(3, peer.ForwardRejected((3, 1, 1), "not-leader", 1))]


def test_leader_appends_duplicate_forwarded_batch_once():
    node = SteppedConsensus()
    node.win_election()
    for _ in range(3):
        node.receive_from_peer(3, peer.ForwardBatch((3, 1, 1), b"batch"))
    entries = [entry for write in node.pop_sent(local.Write) for entry in write.entries]
    assert [(entry.kind, entry.origin, entry.payload) for entry in entries] == [(KIND_BATCH, (3, 1, 1), b"batch")]
    node.receive_from_peer(3, peer.ForwardBatch((3, 2, 1), b"after a restart"), boot_epoch=2)
    assert len(node.pop_sent(local.Write)) == 1, "seq restarts in a new boot epoch"


def test_leader_appends_loss_check_only_after_a_lost_batch():
    node = SteppedConsensus()
    node.win_election()
    for seq, payload in ((1, b"batch"), (2, EMPTY_BATCH), (2, EMPTY_BATCH), (4, EMPTY_BATCH), (4, EMPTY_BATCH)):
        node.receive_from_peer(3, peer.ForwardBatch((3, 1, seq), payload))
    assert [entry.origin for write in node.pop_sent(local.Write) for entry in write.entries] == [(3, 1, 1), (3, 1, 4)]


def test_leader_empties_batch_only_if_all_its_writes_are_duplicates():
    node = SteppedConsensus()
    node.win_election()
    node.receive(KV, local.Propose(1, b"ab", ("a", "b")))
    for seq, write_ids in enumerate((("b", "c"), ("a", "c"), ()), 1):
        node.receive_from_peer(3, peer.ForwardBatch((3, 1, seq), b"batch", write_ids))
    payloads = [entry.payload for write in node.pop_sent(local.Write) for entry in write.entries]
    assert payloads == [b"ab", b"batch", EMPTY_BATCH, b"batch"]


def test_write_that_arrived_only_as_an_empty_batch_is_no_duplicate():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.ForwardBatch((3, 1, 2), EMPTY_BATCH, ("a",)))
    node.receive(KV, local.Propose(1, b"a", ("a",)))
    assert node.pop_sent(local.Write)[-1].entries[-1].payload == b"a"


def test_follower_forwards_payload_of_repeated_write_once():
    node = SteppedConsensus()
    node.follow(1)
    for seq in (1, 2):
        node.receive(KV, local.Propose(seq, b"batch", ("a",)))
    assert [batch.payload for _, batch in node.pop_peer_messages(peer.ForwardBatch)] == [b"batch", EMPTY_BATCH]


def test_batch_with_forged_origin_is_rejected():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.ForwardBatch((1, 1, 1), b"batch"))
    assert node.rejected_messages == 1
    assert not node.pop_sent(local.Write)


def test_batch_rejected_by_leader_is_flagged_as_remote_rejection():
    node = SteppedConsensus()
    node.follow(1)
    node.receive_from_peer(1, peer.ForwardRejected((2, 4, 3), "overloaded", 0))
    assert node.pop_sent(local.ProposeRejected) == [local.ProposeRejected(3, "overloaded", 0, by_other_node=True)]
    node.receive_from_peer(1, peer.ForwardRejected((2, 3, 3), "overloaded", 0))
    assert node.pop_sent(local.ProposeRejected) == [], "the rejection was for an earlier boot"


# ---------------------------------------------------------------- reads


def test_follower_forwards_read_index_to_leader():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(KV, local.ReadIndex(8))
    assert node.pop_peer_messages(peer.ForwardReadIndex) == [(1, peer.ForwardReadIndex((2, 4, 8), counted=True))]
    node.receive_from_peer(1, peer.ForwardReadReply((2, 4, 8), 17, 900, 16))
    node.receive_from_peer(1, peer.ForwardReadReply((2, 3, 9), 18))
    assert node.pop_sent(local.ReadReady) == [local.ReadReady(8, 17, 900, 16)]


def test_read_index_fails_without_leader_or_link():
    node = SteppedConsensus()
    node.receive(KV, local.ReadIndex(7))
    assert node.pop_sent(local.ReadReady) == [local.ReadReady(7, -1)]
    assert not node.pop_peer_messages(peer.ForwardReadIndex)
    node.follow(1)
    node.receive(KV, local.ReadIndex(8))
    (sent,) = [item for edge, item in node.sent if edge == LINKS]
    node.receive(LINKS, SendFailed(*sent))
    assert node.pop_sent(local.ReadReady) == [local.ReadReady(8, -1)]


def test_follower_rejects_read_index_forwarded_to_it():
    node = SteppedConsensus()
    node.follow(1)
    node.receive_from_peer(3, peer.ForwardReadIndex((3, 1, 1)))
    assert node.pop_peer_messages(peer.ForwardReadReply) == [(3, peer.ForwardReadReply((3, 1, 1), -1))]


def cluster_time(node):
    return node.handler.report(node.now)["cluster_time_ms"]


def test_read_reply_has_current_time_of_leader():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    elected_at_ms = cluster_time(node)
    node.advance(30)
    node.receive_from_peer(3, peer.ForwardReadIndex((3, 1, 1), counted=True))
    ((_, reply),) = node.pop_peer_messages(peer.ForwardReadReply)
    assert reply.time_ms == elected_at_ms + 30


def test_leader_confirms_forwarded_read_with_heartbeats():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive_from_peer(3, peer.ForwardReadIndex((3, 1, 1)))
    assert not node.pop_peer_messages(peer.ForwardReadReply)
    node.receive_from_peer(3, peer.HeartbeatReply(1, 2, 2, True))
    assert node.pop_peer_messages(peer.ForwardReadReply) == [
        (3, peer.ForwardReadReply((3, 1, 1), 2, cluster_time(node), 2))
    ]


def test_forwarded_read_of_current_term_skips_heartbeats():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive_from_peer(3, peer.ForwardReadIndex((3, 1, 1), counted=True))
    assert node.pop_peer_messages(peer.ForwardReadReply) == [
        (3, peer.ForwardReadReply((3, 1, 1), 2, cluster_time(node), 2))
    ]
    assert not node.pop_peer_messages(peer.Heartbeat)


def test_forwarded_read_of_newer_term_is_not_confirmed():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.term += 1
    node.receive_from_peer(3, peer.ForwardReadIndex((3, 1, 1), counted=True))
    assert not node.pop_peer_messages(peer.ForwardReadReply)


def test_read_only_follower_does_not_count_toward_read_index_quorum():
    node = SteppedConsensus(read_only=True)
    node.follow(1)
    node.receive(KV, local.ReadIndex(8))
    assert node.pop_peer_messages(peer.ForwardReadIndex) == [(1, peer.ForwardReadIndex((2, 4, 8), counted=False))]


def test_status_is_served_during_log_recovery():
    """Recovering a few hundred thousand entries takes seconds, and an operator may check on the node."""
    boot = Boot(Config(), Identity(2, CLUSTER, 4), BOOTSTRAP_RECORD)
    handler = Consensus(boot, random.Random(1), lambda: 5, Counter())
    handler.receive(KV, local.StatusRequest(7), 1)
    handler.tick(1)
    ((edge, reply),) = handler.outbox
    assert (edge, reply.id, reply.status["role"]) == (KV, 7, "starting")


# ---------------------------------------------------------------- peers


@pytest.mark.parametrize(
    "header",
    [{"cluster_id": 8}, {"receiver": 3}, {"sender": 4}, {"sender": 2}],
    ids=["other cluster", "other receiver", "non-member sender", "own sender ID"],
)
def test_misaddressed_or_non_member_message_is_rejected(header):
    node = SteppedConsensus()
    node.receive_from_peer(1, peer.Heartbeat(0, 0, 0), **header)
    assert node.rejected_messages == 1
    assert node.handler.report(node.now)["leader_id"] == 0


def test_only_initialiser_writes_first_entry():
    """Its record is not complete, as after a conversion of etcd's data or a bootstrap by 0.12.0."""
    first, second = (SteppedConsensus(1, recovered=EMPTY_LOG), SteppedConsensus(2, recovered=EMPTY_LOG))
    (write, *_) = first.pop_sent(local.Write)
    assert [(entry.index, entry.payload) for entry in write.entries] == [(1, BOOTSTRAP_RECORD.configuration)]
    assert second.pop_sent(local.Write) == []
    second.advance(FIRST_LOG_DELAY_MS)
    assert second.pop_peer_messages(peer.RequestPreVote) == [], "a node without a configuration must not campaign"


@pytest.mark.parametrize(("node_id", "is_written"), [(2, True), (4, False)], ids=["member", "new ID"])
def test_member_of_complete_plan_writes_the_initialisers_entry(node_id, is_written):
    nodes = SteppedConsensus(1, recovered=EMPTY_LOG), SteppedConsensus(node_id, recovered=EMPTY_LOG, initialiser=0)
    expected, written = ([write.entries for write in node.pop_sent(local.Write)] for node in nodes)
    assert written == (expected if is_written else [])


def test_initial_member_with_empty_log_accepts_entries():
    node = SteppedConsensus(2, recovered=EMPTY_LOG)
    assert node.pop_sent(SetPeers) == [SetPeers(((1, "127.0.0.1:1"), (3, "127.0.0.1:3")))]
    node.term = 2
    entry = Entry(1, 1, 2, 0, 5, (0, 0, 0), BOOTSTRAP_RECORD.configuration)
    node.receive_from_peer(1, peer.AppendEntries(0, 0, 0, 0, (entry,)))
    assert node.pop_peer_messages(peer.AppendReply) == [(1, peer.AppendReply(True, 1, 0, 0, True))]
    assert node.pop_sent(SetPeers) == [], "nothing has changed"


def test_entries_are_resent_after_send_failure_once_a_probe_is_rejected():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.Propose(1, b"x"))
    failed_send = next(item for edge, item in node.sent if edge == LINKS and item.header.receiver == 3)
    node.receive(LINKS, SendFailed(*failed_send))
    node.sent.clear()
    node.now += 100
    node.receive_from_peer(3, peer.HeartbeatReply(0, 2, 2, True))
    (probe,) = [message for to, message in node.pop_peer_messages(peer.AppendEntries) if to == 3]
    assert (probe.prev_index, probe.entries) == (3, ())
    node.receive_from_peer(3, peer.AppendReply(False, 3, 2, 2, True, attempt=probe.attempt))
    resent_entries = [message.entries for to, message in node.pop_peer_messages(peer.AppendEntries) if to == 3]
    assert [entry.payload for entry in resent_entries[0]] == [b"x"]


def test_follower_campaigns_soon_after_leader_disconnects():
    node = SteppedConsensus()
    node.follow(1)
    node.receive(LINKS, LinkDown(3))
    assert node.election_at - node.now >= Config().election_min_ms
    node.receive(LINKS, LinkDown(1))
    node.now += Config().heartbeat_ms + Config().retry_max_ms
    node.tick()
    assert [to for to, _ in node.pop_peer_messages(peer.RequestPreVote)] == [1, 3]


def test_stopping_leader_transfers_to_responsive_member():
    node = SteppedConsensus()
    node.receive(KV, local.TransferLeadership())
    assert node.pop_sent(local.TransferLeadershipReply) == [local.TransferLeadershipReply(started=False)]
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive(KV, local.TransferLeadership())
    assert node.pop_sent(local.TransferLeadershipReply) == [local.TransferLeadershipReply(started=True)]
    assert [to for to, _ in node.pop_peer_messages(peer.TimeoutNow)] == [3]


def test_member_status_reports_leader_reachability_and_lag():
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 1, 0, 0, True))
    rows = {row["node_id"]: row for row in node.handler.report(node.now)["members"]}
    assert [rows[node_id]["is_leader"] for node_id in (1, 2, 3)] == [False, True, False]
    assert [rows[node_id]["reachable"] for node_id in (1, 2, 3)] == [False, True, True]
    assert [rows[node_id]["lag_entries"] for node_id in (1, 2, 3)] == [2, 0, 1]
    node.follow(1, 5)
    rows = {row["node_id"]: row for row in node.handler.report(node.now)["members"]}
    assert [rows[node_id]["reachable"] for node_id in (1, 2, 3)] == [True, True, None]
    assert [rows[node_id]["match_index"] for node_id in (1, 2, 3)] == [None, 2, None]


def member_field(node, field):
    return [row[field] for row in node.handler.report(node.now)["members"]]


def test_vote_requests_do_not_make_member_reachable():
    """A member that receives nothing constantly sends vote requests."""
    node = SteppedConsensus()
    node.win_election()
    node.receive_from_peer(3, peer.HeartbeatReply(0, 1, 1, True, low_space=True))
    node.advance_as_leader(Config().election_min_ms, match=1)
    node.receive_from_peer(3, peer.RequestPreVote(9, 9, 9))
    assert member_field(node, "reachable") == [True, True, True]
    node.advance_as_leader(1, match=1)
    assert member_field(node, "reachable") == [True, True, False]
    assert member_field(node, "low_space") == [False, False, True]


def test_lost_acknowledged_entries_are_logged_with_member_address(caplog):
    """Operators recognise hosts, not node IDs."""
    node = SteppedConsensus(2)
    node.win_election()
    node.receive_from_peer(3, peer.AppendReply(True, 2, 0, 0, True))
    node.receive_from_peer(3, peer.AppendReply(False, 2, 1, 1, True))
    assert "127.0.0.1:3 (node 3) lost log entries that it had acknowledged (up to index 2)" in caplog.text


def test_leaderless_node_logs_silent_members(caplog):
    """This also applies after bootstrapping: here the initialiser was lost immediately."""
    node = SteppedConsensus(2, recovered=EMPTY_LOG)
    with caplog.at_level(logging.INFO, logger="danube_raft.consensus"):
        for _ in range(40):
            wake_at = node.handler.next_timer()
            node.now = max(node.now + 1, wake_at)
            node.receive_from_peer(3, peer.PreVoteReply(9, False))
    messages = [record.getMessage() for record in caplog.records if "no leader" in record.getMessage()]
    assert messages
    assert set(messages) == {"no leader: waiting for 127.0.0.1:1 (node 1) to respond"}
    node.follow(1)
    assert node.handler.next_timer() != node.now


def entry(index, node_id):
    return Entry(index, 2, KIND_BATCH, 0, 0, (node_id, 4, index), b"")


def test_follower_with_watches_batches_only_frequent_entries():
    node = make_follower()
    node.receive(KV, local.Applied(20, has_watches=True))
    node.advance(MAX_APPLY_DELAY_MS)
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 21, 0, (entry(21, 1),)))
    assert [message.entries[0].index for message in node.pop_sent(local.Committed)] == [21]

    node.advance(MAX_APPLY_DELAY_MS - 1)
    node.receive_from_peer(1, peer.AppendEntries(21, 2, 22, 0, (entry(22, 3),)))
    assert node.pop_sent(local.Committed) == []
    node.advance(1)
    assert [message.entries[0].index for message in node.pop_sent(local.Committed)] == [22]


def test_follower_batches_committed_entries_proposed_by_other_nodes():
    node = make_follower()
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 21, 0, (entry(21, 1),)))
    node.advance(MAX_APPLY_DELAY_MS - 1)
    node.receive_from_peer(1, peer.AppendEntries(21, 2, 22, 0, (entry(22, 3),)))
    assert node.pop_sent(local.Committed) == []
    node.advance(1)
    assert [message.entries[0].index for message in node.pop_sent(local.Committed)] == [21, 22]


def test_locally_proposed_entry_reaches_kv_server_without_delay():
    node = make_follower()
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 21, 0, (entry(21, 1),)))
    node.receive_from_peer(1, peer.AppendEntries(21, 2, 22, 0, (entry(22, node.node_id),)))
    assert [message.entries[0].index for message in node.pop_sent(local.Committed)] == [21, 22]


def test_entry_awaited_by_read_reaches_kv_server_without_delay():
    node = make_follower()
    node.receive_from_peer(1, peer.ForwardReadReply((node.node_id, 4, 1), 22))
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 22, 0, (entry(21, 1), entry(22, 1))))
    assert [len(message.entries) for message in node.pop_sent(local.Committed)] == [2]
