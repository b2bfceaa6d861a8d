"""A node without a state, and its leader: requesting, sending and loading a snapshot.

Only the handler is stepped; the test acts as its kv-server, log-writer and peers.
"""

import pytest

from danube_raft.errors import Corrupt
from danube_raft.node.consensus.handler import MAX_APPLY_DELAY_MS
from danube_raft.node.consensus.snapshots.snapshot_coordinator import SNAPSHOT_REQUEST_INTERVAL_MS
from danube_raft.node.consensus.snapshots.snapshot_sender import REQUEST_TTL_MS
from danube_raft.node.handler import KV, LOG
from danube_raft.wire import local, peer
from danube_raft.wire.entry import Configuration, pack_configuration
from tests.support.stepped.stepped_consensus import (
    MEMBERS,
    SMALL_LIMITS,
    SteppedConsensus,
    chunk,
    complete_chunk_reads,
    entries,
    leader_with_purged_log,
    make_follower,
    recovered,
    report_staged,
    snapshot_done,
)

PURGED_LOG = recovered(purged=10, last=20, term=2)


def stateless_node(*, read_only=False):
    """A follower of node 1 whose log has the entries 11 to 20, and whose kv-server has found no snapshot."""
    node = SteppedConsensus(config=SMALL_LIMITS, recovered=PURGED_LOG, load=False, read_only=read_only)
    assert node.pop_sent(local.LoadSnapshot) == []
    return node


def take_snapshot_requests(node):
    """Take the snapshot requests, as (receiver, index) pairs."""
    return [(to, message.index) for to, message in node.pop_peer_messages(peer.AskSnapshot)]


def stateless_follower():
    node = stateless_node()
    node.term = 2
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 20, 0, ()))
    assert take_snapshot_requests(node) == [(1, 10)]
    node.pop_peer_messages(peer.AppendReply)
    return node


# ---------------------------------------------------------------- the node without a state


def test_stateless_node_requests_snapshot_repeatedly():
    """The snapshot must reach this log's purged index."""
    node = stateless_follower()
    node.now += SNAPSHOT_REQUEST_INTERVAL_MS - 1
    node.tick()
    assert take_snapshot_requests(node) == []
    assert node.handler.next_timer() == node.now + 1
    node.now += 1
    node.tick()
    assert take_snapshot_requests(node) == [(1, 10)]


def test_stateless_node_does_not_campaign():
    node = stateless_node()
    for _ in range(20):
        assert node.handler.next_timer() > node.now, "the process busy-loops"
        node.now = min(node.now + 1_000, node.handler.next_timer())
        node.tick()
    assert take_snapshot_requests(node) == []
    assert node.pop_peer_messages(peer.RequestPreVote) == []


def test_node_without_state_still_votes_and_acknowledges_entries():
    node = stateless_follower()
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 21, 0, entries(21, 22)))
    acks = [message for _, message in node.pop_peer_messages(peer.AppendReply)]
    assert [(ack.success, ack.match_index, ack.counted) for ack in acks] == [(True, 22, True)]
    node.now += SMALL_LIMITS.election_max_ms
    node.receive_from_peer(3, peer.RequestVote(22, 2, True), term=3)
    assert [message.granted for _, message in node.pop_peer_messages(peer.VoteReply)] == [True]


def test_stateless_node_loads_snapshot_and_replays_log():
    node = stateless_follower()
    node.receive_from_peer(1, chunk(15))
    assert [(job.index, job.offset) for job in node.pop_sent(local.StageChunk)] == [(15, 0)]
    report_staged(node, 100, complete=True, index=15)
    assert node.pop_sent(local.InstallPoint) == [], "its log stays as it is"
    assert node.pop_sent(local.SnapshotInstalled) == [local.SnapshotInstalled(15, 2)]
    assert node.pop_sent(local.Committed) == []
    node.receive(KV, snapshot_done(15), local.Applied(15))
    for job in node.pop_sent(local.ReadLog):
        node.receive(LOG, local.LogChunk(job.first, entries(job.first, 20)))
    node.advance(MAX_APPLY_DELAY_MS)
    delivered_indexes = [entry.index for message in node.pop_sent(local.Committed) for entry in message.entries]
    assert delivered_indexes == [16, 17, 18, 19, 20]
    node.receive_from_peer(1, chunk(15))
    assert node.pop_sent(local.StageChunk) == []
    assert node.pop_peer_messages(peer.SnapshotChunkReply)[-1] == (1, peer.SnapshotChunkReply(15, 2, 100, True))
    node.now += SNAPSHOT_REQUEST_INTERVAL_MS
    node.tick()
    assert take_snapshot_requests(node) == []


def test_stateless_node_ignores_snapshot_older_than_its_log_start():
    node = stateless_follower()
    node.receive_from_peer(1, chunk(9))
    assert node.pop_sent(local.StageChunk) == []


def test_stateless_node_installs_snapshot_ahead_of_its_log():
    node = stateless_follower()
    node.receive_from_peer(1, chunk(30))
    report_staged(node, 100, complete=True, index=30)
    (point,) = node.pop_sent(local.InstallPoint)
    assert node.pop_sent(local.SnapshotInstalled) == []
    node.receive(LOG, local.Durable(point.seq))
    assert node.pop_sent(local.SnapshotInstalled) == [local.SnapshotInstalled(30, 2)]


def test_follower_with_state_ignores_snapshot_below_its_commit_index():
    node = make_follower()
    node.receive_from_peer(1, chunk(15))
    assert node.pop_sent(local.StageChunk) == []


def test_read_only_stateless_node_requests_no_snapshot():
    node = stateless_node(read_only=True)
    node.follow(1)
    node.now += SNAPSHOT_REQUEST_INTERVAL_MS
    node.tick()
    assert take_snapshot_requests(node) == []
    assert node.handler.next_timer() > node.now, "the process busy-loops"


def test_stateless_sole_voter_exits_as_corrupt():
    """A node never starts with a gap or with an empty state. The message names the remedy."""
    sole_voter = pack_configuration(Configuration(MEMBERS[1:2]))
    with pytest.raises(Corrupt, match="danube-raft node recover"):
        SteppedConsensus(recovered=PURGED_LOG._replace(configurations=((10, sole_voter),)))


# ---------------------------------------------------------------- its leader


def make_leader(snapshots=(10, 15)):
    """Node 2 leads, and node 1 has all of its log."""
    node = leader_with_purged_log(snapshots=snapshots)
    node.sent.clear()
    return node


def test_leader_sends_snapshot_that_covers_requested_index():
    node = leader_with_purged_log()
    assert [to for to, _ in complete_chunk_reads(node)] == [3]
    node.sent.clear()
    node.receive_from_peer(1, peer.AskSnapshot(12))
    assert node.pop_sent(local.RequestSnapshot) == []
    assert [(to, message.index) for to, message in complete_chunk_reads(node)] == [(1, 15)]


def test_leader_takes_snapshot_if_none_is_recent_enough():
    node = make_leader()
    node.receive_from_peer(1, peer.AskSnapshot(18))
    assert node.pop_sent(local.RequestSnapshot) == [local.RequestSnapshot(18)]
    assert 1 not in node.handler._snapshot_coordinator._sender._transfers
    node.receive(KV, snapshot_done(20))
    node.sent.clear()
    node.receive_from_peer(1, peer.AskSnapshot(18))
    assert node.pop_sent(local.RequestSnapshot) == []
    node.advance_as_leader(100)
    assert 1 in node.handler._snapshot_coordinator._sender._transfers


def test_snapshot_transfer_stops_when_peer_request_expires():
    node = make_leader()
    node.receive_from_peer(1, peer.AskSnapshot(12))
    sender = node.handler._snapshot_coordinator._sender
    assert 1 in sender._transfers
    node.advance_as_leader(REQUEST_TTL_MS + 100)
    assert 1 not in sender._transfers


def test_snapshot_transfer_stops_when_peer_has_loaded_snapshot():
    node = make_leader()
    node.receive_from_peer(1, peer.AskSnapshot(12))
    node.receive_from_peer(1, peer.SnapshotChunkReply(15, 2, 250, True))
    node.tick()
    assert 1 not in node.handler._snapshot_coordinator._sender._transfers


def test_follower_ignores_snapshot_request():
    node = make_follower()
    node.receive_from_peer(3, peer.AskSnapshot(12))
    assert node.pop_sent(local.RequestSnapshot) == []


def diverged_node(**options):
    """A node with its whole log, whose state a digest at index 18 has found diverged."""
    snapshots = local.SnapshotsFound((), diverged_index=18)
    return SteppedConsensus(config=SMALL_LIMITS, load=False, snapshots_found=snapshots, **options)


def test_diverged_node_requests_a_snapshot_instead_of_replaying_its_log():
    node = diverged_node(recovered=recovered(last=20, term=2))
    node.term = 2
    node.receive_from_peer(1, peer.AppendEntries(20, 2, 20, 0, ()))
    assert take_snapshot_requests(node) == [(1, 18)]
    node.receive_from_peer(1, chunk(17))
    assert node.pop_sent(local.StageChunk) == [], "the log after an older snapshot may contain the cause"
    node.receive_from_peer(1, chunk(18))
    report_staged(node, 100, complete=True, index=18)
    assert node.peek(local.LoadSnapshot | local.SnapshotInstalled) == [local.SnapshotInstalled(18, 2)]


def test_diverged_sole_voter_exits():
    sole_voter = recovered(last=20, term=2)._replace(
        configurations=((1, pack_configuration(Configuration(MEMBERS[1:2]))),)
    )
    with pytest.raises(Corrupt, match=r"diverged at or before entry 18.*only voter"):
        diverged_node(recovered=sole_voter)
