"""A node whose disk was reverted campaigns in the same term again, and receives the replies to its earlier boot."""

import copy

import pytest

from danube_raft.wire import peer

from .cluster import Cluster


def revert_leader(entry_count):
    """Node 1 leads node 2 and is then reverted to before its election. Returns the cluster and node 2's replies.

    Node 3 has heard nothing of that term, so it will vote for node 1 again.
    """
    cluster = Cluster()
    node = cluster.world.nodes[1]
    old_disk = copy.deepcopy(node.disk)
    cluster.boot(1, boot_nonce=101)
    cluster.down_nodes = {3}
    cluster.elect(1)
    for _ in range(entry_count):
        cluster.propose(1, b"lost")
    cluster.read(1, 1)
    cluster.run(200)
    replies = [(header, message) for header, message in cluster.sent if header.sender == 2]
    node.disk = old_disk
    cluster.boot(1, boot_nonce=102)
    cluster.down_nodes = {2}
    return cluster, replies


def deliver(cluster, replies, kind):
    replies = [(header, message) for header, message in replies if isinstance(message, kind)]
    assert {header.term for header, _ in replies} == {cluster[1].term}
    for header, message in replies:
        cluster.process_output(cluster.world.deliver(header, message))


def propose_without_quorum(cluster, entry_count):
    cluster.elect(1)
    cluster.down_nodes = {2, 3}
    for _ in range(entry_count):
        cluster.propose(1, b"new")
    cluster.settle()


@pytest.mark.parametrize("kind", [peer.AppendReply, peer.HeartbeatReply])
@pytest.mark.parametrize("lost_count", [1, 3, 4], ids=["within the log", "at its end", "beyond it"])
def test_ack_for_an_earlier_boot_commits_nothing(kind, lost_count):
    cluster, replies = revert_leader(lost_count)
    propose_without_quorum(cluster, 3)
    deliver(cluster, replies, kind)
    assert (cluster[1].role, cluster[1].commit_index, cluster[1].leadership.match_indexes[2]) == ("leader", 2, 0)


def test_heartbeat_reply_for_an_earlier_boot_confirms_no_read():
    cluster, replies = revert_leader(0)
    propose_without_quorum(cluster, 0)
    cluster.read(1, 1)
    deliver(cluster, replies, peer.HeartbeatReply)
    assert cluster.read_result(1, 1) is None


def test_vote_for_an_earlier_boot_elects_no_leader():
    cluster, replies = revert_leader(1)
    cluster.stalled_disks = {3}
    cluster.fire_timer(1)
    cluster.settle()
    deliver(cluster, replies, peer.VoteReply)
    assert cluster[1].role == "candidate"


@pytest.mark.parametrize(("excess", "commit_index"), [(0, 3), (1, 2)], ids=["within the log", "beyond it"])
def test_ack_without_a_nonce_counts_only_within_the_log(excess, commit_index):
    """The nonce does not reveal a leader that was reverted with its memory."""
    cluster, _ = revert_leader(0)
    propose_without_quorum(cluster, 1)
    leader = cluster[1]
    cluster.inject(1, 3, leader.term, peer.AppendReply(True, leader.log.last_index + excess, 0, 0, True))
    assert (leader.role, leader.commit_index) == ("leader", commit_index)
