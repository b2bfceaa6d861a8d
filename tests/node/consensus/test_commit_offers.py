"""Commit offers on whole nodes: the acknowledgment of a write."""

from danube_raft.config import Config
from danube_raft.wire import peer
from tests.support.stepped.stepped_cluster import MemoryNode, SteppedCluster


class ClusterWithLostAcks(SteppedCluster):
    drops_acks = False

    def _deliver(self, sender, item):
        if not (self.drops_acks and isinstance(item.message, peer.AppendReply | peer.HeartbeatReply)):
            super()._deliver(sender, item)


def test_follower_acknowledges_a_write_before_the_leader_has_its_ack():
    cluster = ClusterWithLostAcks([MemoryNode(number, Config(), 1_000) for number in (1, 2, 3)], 1_000)
    leader = cluster.await_leader()
    cluster.advance(3_000)
    follower = next(node for node in cluster.running_nodes() if node is not leader)
    cluster.drops_acks = True
    request_id = follower.send("put", "/key", b"value", timeout_ms=5_000)
    cluster.advance(50)
    assert len(follower.pop_replies(request_id)) == 1
