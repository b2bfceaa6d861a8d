"""Which nodes confirm a linearizable read: the follower that forwards it, or the quorum that replied first."""

import pytest

from danube_raft.raft.leader import MAX_SEND_DELAY_MS
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, Configuration

from .cluster import Cluster, cluster_with_leader, forward_read
from .world import voters


def heartbeat_receivers(cluster):
    """The receivers of the heartbeats that were sent since the last call."""
    sent, cluster.sent = cluster.sent, []
    return sorted(header.receiver for header, message in sent if isinstance(message, peer.Heartbeat))


def test_forwarded_read_with_three_voters_needs_no_heartbeat_round():
    cluster = cluster_with_leader()
    assert forward_read(cluster, 2) == cluster[1].commit_index
    assert cluster.pop_sent() == []


def test_forwarding_follower_receives_commit_index_of_its_read():
    cluster = cluster_with_leader()
    cluster.propose(1)
    while cluster.step_once():
        pass
    index = forward_read(cluster, 2)
    assert cluster[2].commit_index < index
    cluster.step_once()
    assert cluster[2].commit_index == index


def test_forwarded_read_does_not_confirm_leaders_own_read():
    cluster = cluster_with_leader()
    cluster.isolate(1)
    cluster.read(1, 1)
    assert forward_read(cluster, 2) is not None
    assert cluster.read_result(1, 1) is None


@pytest.mark.parametrize(("size", "learner"), [(5, False), (4, False), (3, True)])
def test_forwarded_read_needs_heartbeats_if_leader_and_sender_are_no_quorum(size, learner):
    *others, last = voters(range(1, size + 1)).members
    cluster = cluster_with_leader(size, Configuration((*others, last._replace(kind=LEARNER) if learner else last)))
    assert forward_read(cluster, size) is None
    cluster.settle()
    assert cluster.world.nodes[1].read_results[size, 1, 1] == cluster[1].commit_index


def test_forwarded_read_in_joint_consensus_needs_both_majorities():
    cluster = cluster_with_leader(5)
    assert cluster[1].change_membership(voters((1, 2, 3)), 0, cluster.now) is None
    assert forward_read(cluster, 2) is None


def test_removed_leader_does_not_count_itself_for_reads():
    cluster = cluster_with_leader()
    assert cluster[1].change_membership(voters((2, 3)), 0, cluster.now) is None
    assert forward_read(cluster, 2) is None


def test_forwarded_read_waits_for_first_commit_of_term():
    cluster = Cluster(3)
    cluster.fire_timer(1)
    while cluster[1].role != "leader":
        cluster.step_once()
    assert cluster[2].term == cluster[1].term
    assert forward_read(cluster, 2) is None
    cluster.settle()
    assert cluster.world.nodes[1].read_results[2, 1, 1] == 2


@pytest.mark.parametrize("restarts", [False, True])
def test_read_forwarded_in_newer_term_does_not_confirm_old_leader(restarts):
    cluster = cluster_with_leader()
    assert cluster[1].transfer_leadership(2, cluster.now) is None
    cluster.process_output(cluster.world.nodes[1])
    cluster.deliver()
    cluster.isolate(1)
    cluster.settle()
    cluster.propose(2)
    cluster.settle()
    if restarts:
        cluster.boot(3)
    assert cluster[1].role == "leader"
    assert cluster[1].commit_index < cluster[2].commit_index
    assert (forward_read(cluster, 2), forward_read(cluster, 3)) == (None, None)


@pytest.mark.parametrize("size", [3, 5])
def test_read_index_heartbeats_go_only_to_a_quorum_after_first_round(size):
    cluster = cluster_with_leader(size)
    for counter, peers in (1, size - 1), (2, size // 2), (3, size // 2):
        cluster.read(1, counter)
        cluster.settle()
        assert cluster.read_result(1, counter) == 2
        assert len(heartbeat_receivers(cluster)) == peers


def test_unresponsive_read_quorum_member_is_replaced():
    cluster = cluster_with_leader()
    cluster.read(1, 1)
    cluster.settle()
    cluster.pop_sent()
    cluster.down_nodes = {2}
    started_at = cluster.now
    cluster.read(1, 2)
    assert heartbeat_receivers(cluster) == [2]
    cluster.settle()
    assert (cluster.read_result(1, 2), cluster.now - started_at, heartbeat_receivers(cluster)) == (
        2,
        MAX_SEND_DELAY_MS,
        [3],
    )
    cluster.read(1, 3)
    assert heartbeat_receivers(cluster) == [3]


def test_read_index_retries_with_other_peers_despite_continuous_reads():
    cluster = cluster_with_leader()
    cluster.read(1, 0)
    cluster.settle()
    cluster.down_nodes = {2}
    for counter in range(1, MAX_SEND_DELAY_MS + 2):
        cluster.read(1, counter)
        cluster.world.now += 1
        while cluster.step_once():
            pass
    assert cluster.read_result(1, 1) == 2


def test_periodic_heartbeat_resets_read_quorum():
    cluster = cluster_with_leader()
    cluster.read(1, 1)
    cluster.run(200)
    cluster.pop_sent()
    cluster.read(1, 2)
    assert heartbeat_receivers(cluster) == [2, 3]
