"""An entry that takes long to send and to write causes neither an election nor a flood of copies."""

from danube_raft.config import MIB
from danube_raft.wire import peer
from tests.raft.cluster import Cluster, cluster_with_leader

LARGE_PAYLOAD = bytes(8 * MIB)


def test_repeated_probe_carries_no_large_entry():
    cluster = cluster_with_leader()
    cluster.down_nodes.add(2)
    cluster.propose(1, LARGE_PAYLOAD)
    cluster.settle()
    cluster[1].report_unreachable(2, cluster.now)
    for _ in range(3):
        cluster.run(100)
        # After a restart, a peer knows of no match until a probe has arrived.
        replies = cluster.inject(1, 2, cluster[1].term, peer.HeartbeatReply(0, 0, 0, True))
        assert [message.entries for _, message in replies if isinstance(message, peer.AppendEntries)] == [()]
    cluster.down_nodes.clear()
    cluster.run(300)
    assert cluster.terms(2) == cluster.terms(1)


def test_leader_has_more_time_to_write_a_large_entry():
    cluster = cluster_with_leader()
    cluster.stalled_disks.add(1)
    cluster.propose(1, LARGE_PAYLOAD)
    cluster.run(3_000)
    assert cluster[1].disk.stall_ms(cluster.now) < 2_000
    cluster.run(1_500)
    assert cluster[1].disk.stall_ms(cluster.now) > 2_000


def test_entry_above_the_cache_limit_is_not_read_back():
    cluster = Cluster(log_cache_bytes=MIB)
    cluster.elect(1)
    cluster.propose(1, LARGE_PAYLOAD)
    cluster.sync(1)
    log = cluster[1]._state.log
    large_index = log.last_index
    assert log.get(large_index) is not None
    cluster.settle()
    cluster.propose(1)
    cluster.settle()
    assert log.get(large_index) is None


def test_entry_above_the_window_is_accepted_beside_small_ones():
    cluster = Cluster(unacked_write_max_bytes=4 * MIB)
    cluster.elect(1)
    cluster.propose(1)
    cluster.propose(1, LARGE_PAYLOAD)
    assert cluster[1].propose((1, 1, 2), b"x", 0, cluster.now) is not None
