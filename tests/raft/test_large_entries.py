"""An entry that takes long to send and to write causes neither an election nor a flood of copies."""

from danube_raft.config import MIB
from danube_raft.wire import peer
from tests.raft.cluster import Cluster, cluster_with_leader

LARGE_PAYLOAD = bytes(8 * MIB)


def test_large_entry_is_sent_once_to_a_peer_that_is_slow_to_acknowledge():
    cluster = cluster_with_leader()
    cluster[1].report_unreachable(2, cluster.now)
    cluster.stalled_disks.add(2)
    cluster.propose(1, LARGE_PAYLOAD)
    cluster.run(1_000)
    appends = [message for header, message in cluster.sent if header.receiver == 2]
    assert sum(bool(message.entries) for message in appends if isinstance(message, peer.AppendEntries)) == 1


def test_leader_has_more_time_to_write_a_large_entry():
    cluster = cluster_with_leader()
    cluster.stalled_disks.add(1)
    cluster.propose(1, LARGE_PAYLOAD)
    cluster.run(3_000)
    assert cluster[1].role == "leader"
    cluster.run(1_500)
    assert cluster[1].role != "leader"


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
