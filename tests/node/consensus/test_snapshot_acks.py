"""A follower acknowledges a snapshot only if the data is durable on its disk."""

from danube_raft.node.handler import LOG
from danube_raft.wire import local, peer
from tests.support.stepped.stepped_consensus import SteppedConsensus, chunk, entries


def test_follower_acknowledges_snapshot_only_when_durable():
    """A follower must persist before it acknowledges.

    Regression (seed 65): a follower with a hung disk had learned that its newest entries were committed, and reported
    them as present when the leader sent a snapshot.
    """
    node = SteppedConsensus()
    node.follow(1)
    node.is_disk_stalled = True
    node.receive_from_peer(1, peer.AppendEntries(1, 1, 3, 0, entries(2, 3)))
    (write,) = node.pop_sent(local.Write)
    node.receive_from_peer(1, chunk(3))
    assert node.pop_peer_messages(peer.SnapshotChunkReply) == []
    node.receive(LOG, local.Durable(write.seq))
    node.receive_from_peer(1, chunk(3))
    assert node.pop_peer_messages(peer.SnapshotChunkReply) == [(1, peer.SnapshotChunkReply(3, 2, 100, installed=True))]
