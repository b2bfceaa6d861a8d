"""Which nodes confirm a linearizable read: the follower that forwards it, or the quorum that replied first."""

import pytest

from danube_raft.raft.leader import MAX_DEFER_MS
from danube_raft.wire import peer
from danube_raft.wire.entry import LEARNER, Configuration

from .cluster import Cluster, led
from .world import voters


def forward(cluster, sender, counter=1):
    """Node 1 receives a read from `sender`, in the sender's term. Returns the read index, or None if the read waits."""
    leader, read = cluster.world.nodes[1], (sender, 1, counter)
    leader.core.read_index(read, cluster.now, cluster[sender].term)
    cluster.look(leader)
    return leader.answers.get(read)


def asked(cluster):
    """The receivers of the heartbeats that were sent since the last call."""
    sent, cluster.sent = cluster.sent, []
    return sorted(header.receiver for header, message in sent if isinstance(message, peer.Heartbeat))


def test_with_three_voters_a_witnessed_read_needs_no_heartbeats():
    cluster = led()
    assert forward(cluster, 2) == cluster[1].commit_index
    assert cluster.take_sent() == []


def test_the_witness_gets_the_commit_index_that_its_read_waits_for():
    cluster = led()
    cluster.propose(1)
    while cluster.move():
        pass
    index = forward(cluster, 2)
    assert cluster[2].commit_index < index
    cluster.move()
    assert cluster[2].commit_index == index


def test_a_witness_confirms_no_other_read():
    cluster = led()
    cluster.isolate(1)
    cluster.read(1, 1)
    assert forward(cluster, 2) is not None
    assert cluster.answer(1, 1) is None


@pytest.mark.parametrize(("size", "learner"), [(5, False), (4, False), (3, True)])
def test_a_witness_that_completes_no_quorum_waits_for_a_round(size, learner):
    *others, last = voters(range(1, size + 1)).members
    cluster = led(size, Configuration((*others, last._replace(kind=LEARNER) if learner else last)))
    assert forward(cluster, size) is None
    cluster.settle()
    assert cluster.world.nodes[1].answers[size, 1, 1] == cluster[1].commit_index


def test_a_witness_must_complete_both_majorities_of_a_joint_configuration():
    cluster = led(5)
    assert cluster[1].change_membership(voters((1, 2, 3)), 0, cluster.now) is None
    assert forward(cluster, 2) is None


def test_a_leader_that_is_being_removed_does_not_count_itself():
    cluster = led()
    assert cluster[1].change_membership(voters((2, 3)), 0, cluster.now) is None
    assert forward(cluster, 2) is None


def test_a_witnessed_read_waits_for_the_first_commit_of_the_term():
    cluster = Cluster(3)
    cluster.timer(1)
    while cluster[1].role != "leader":
        cluster.move()
    assert cluster[2].term == cluster[1].term
    assert forward(cluster, 2) is None
    cluster.settle()
    assert cluster.world.nodes[1].answers[2, 1, 1] == 2


@pytest.mark.parametrize("restarts", [False, True])
def test_a_transfer_target_is_no_witness_for_the_old_leader(restarts):
    cluster = led()
    assert cluster[1].transfer_leadership(2, cluster.now) is None
    cluster.look(cluster.world.nodes[1])
    cluster.deliver()
    cluster.isolate(1)
    cluster.settle()
    cluster.propose(2)
    cluster.settle()
    if restarts:
        cluster.boot(3)
    assert cluster[1].role == "leader"
    assert cluster[1].commit_index < cluster[2].commit_index
    assert (forward(cluster, 2), forward(cluster, 3)) == (None, None)


@pytest.mark.parametrize("size", [3, 5])
def test_after_the_first_round_only_a_quorum_is_asked(size):
    cluster = led(size)
    for counter, peers in (1, size - 1), (2, size // 2), (3, size // 2):
        cluster.read(1, counter)
        cluster.settle()
        assert cluster.answer(1, counter) == 2
        assert len(asked(cluster)) == peers


def test_a_silent_confirmer_delays_one_read_and_is_replaced():
    cluster = led()
    cluster.read(1, 1)
    cluster.settle()
    cluster.take_sent()
    cluster.down = {2}
    began = cluster.now
    cluster.read(1, 2)
    assert asked(cluster) == [2]
    cluster.settle()
    assert (cluster.answer(1, 2), cluster.now - began, asked(cluster)) == (2, MAX_DEFER_MS, [3])
    cluster.read(1, 3)
    assert asked(cluster) == [3]


def test_a_steady_stream_of_reads_does_not_postpone_asking_the_other_peers():
    cluster = led()
    cluster.read(1, 0)
    cluster.settle()
    cluster.down = {2}
    for counter in range(1, MAX_DEFER_MS + 2):
        cluster.read(1, counter)
        cluster.world.now += 1
        while cluster.move():
            pass
    assert cluster.answer(1, 1) == 2


def test_the_confirmers_are_chosen_again_after_each_periodic_heartbeat():
    cluster = led()
    cluster.read(1, 1)
    cluster.run(200)
    cluster.take_sent()
    cluster.read(1, 2)
    assert asked(cluster) == [2, 3]
