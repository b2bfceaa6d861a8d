"""Membership changes of one or several voters at a time, by joint consensus (§6 of the Raft paper)."""

import pytest

from danube_raft.raft.membership_change import CHANGE_IN_PROGRESS, NO_VOTERS, NOT_READY
from danube_raft.wire.entry import LEARNER, VOTER, Configuration, Member

from .cluster import Cluster
from .world import voters


def members(*ids, learners=()):
    return (
        *voters(ids).members,
        *[member._replace(kind=LEARNER) for member in voters(learners).members],
    )


def start_cluster(old, new=()):
    """The nodes in `old` are the members, and node 1 leads; those in `new` have empty logs."""
    logs = {node: [1] for node in old} | {node: [] for node in new if node not in old}
    cluster = Cluster(logs=logs, configuration=voters(old))
    cluster.settle()
    if cluster[old[0]].role != "leader":  # a sole voter campaigns at once
        cluster.elect(old[0])
    return cluster


def change_members(cluster, leader, target):
    rejection = cluster[leader].change_membership(Configuration(target), 0, cluster.now)
    cluster.process_output(cluster.world.nodes[leader])
    return rejection


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ((1,), (1, 2, 3)),
        ((1, 2, 3), (1, 2, 3, 4, 5)),
        ((1, 2, 3, 4, 5), (1, 2, 3)),
        ((1, 2, 3), (1,)),
        ((1, 2, 3), (1, 4, 5)),
    ],
)
def test_membership_change_ends_with_only_the_new_members(old, new):
    cluster = start_cluster(old, new)
    assert change_members(cluster, 1, members(*new)) is None
    assert set(cluster[1].configuration.outgoing) == set(old), "both majorities count until the change is committed"
    cluster.settle()
    for node in new:
        assert cluster[node].configuration.members == members(*new)
        assert cluster[node].configuration.outgoing == ()
    assert set(cluster[1].leadership.match_indexes) == set(new) - {1}
    cluster.propose(1)
    cluster.settle()
    assert {cluster[node].log.applied_index for node in new} == {cluster[1].log.last_index}


def test_membership_change_needs_majority_of_old_and_new_voters():
    for isolated in ((2, 3), (4, 5)):
        cluster = start_cluster((1, 2, 3), (1, 4, 5))
        cluster.isolate(*isolated)
        assert change_members(cluster, 1, members(1, 4, 5)) is None
        before = cluster[1].commit_index
        cluster.settle()
        assert cluster[1].commit_index == before


def test_removed_leader_transfers_leadership_after_commit():
    cluster = start_cluster((1, 2, 3))
    assert change_members(cluster, 1, members(2, 3)) is None
    cluster.settle()
    cluster.run(50)
    assert cluster[1].role == "follower"
    assert "leader" in {cluster[2].role, cluster[3].role}
    assert cluster[1].configuration.members == members(2, 3), "it has learned of its removal"
    cluster.run(5_000)
    assert cluster[1].role == "follower", "a removed node does not campaign"


def test_removed_leader_steps_down_if_transfer_target_cannot_campaign():
    """Node 2 has restarted and acknowledges entries, but its state is not loaded. The leader must not retry it
    forever.
    """
    cluster = start_cluster((1, 2, 3))
    cluster.run(500)
    node = cluster.world.nodes[2]
    node.start()
    cluster.process_output(node)
    cluster.run(1_000)
    assert change_members(cluster, 1, members(2, 3)) is None
    cluster.run(10_000)
    assert cluster[3].role == "leader"


def test_second_concurrent_membership_change_is_rejected():
    cluster = start_cluster((1, 2, 3), (4, 5))
    assert change_members(cluster, 1, members(1, 2, 3, 4)) is None
    assert change_members(cluster, 1, members(1, 2, 3, 5)) == CHANGE_IN_PROGRESS
    cluster.settle()
    assert change_members(cluster, 1, members(1, 2, 3, 4)) is None, "the change is already in effect"
    assert change_members(cluster, 1, members(1, 2, 3, 5)) is None


def test_membership_change_is_rejected_before_first_commit_of_term():
    cluster = Cluster(3)
    cluster.isolate(1)
    cluster.fire_timer(1)
    cluster.cut_links.clear()
    cluster.elect(1)
    cluster.isolate(1)
    cluster.propose(1)
    cluster.cut_links.clear()
    second_cluster = start_cluster((1, 2, 3))
    second_cluster.stalled_disks = {2, 3}
    second_cluster.isolate(1)
    second_cluster.run(5_000)
    assert second_cluster[1].role != "leader"
    second_cluster.cut_links.clear()
    second_cluster.stalled_disks.clear()
    while not any(second_cluster[node].role == "leader" for node in (1, 2, 3)):
        node = min((1, 2, 3), key=lambda candidate: second_cluster[candidate].next_tick_at())
        second_cluster.fire_timer(node)
        while second_cluster.deliver() or second_cluster.sync(1) or second_cluster.sync(2) or second_cluster.sync(3):
            if leader := next((node for node in (1, 2, 3) if second_cluster[node].role == "leader"), 0):
                assert change_members(second_cluster, leader, members(1, 2)) == NOT_READY
                return
    raise AssertionError("no leader was elected")


def test_membership_change_to_zero_voters_is_rejected():
    cluster = start_cluster((1, 2, 3))
    assert change_members(cluster, 1, members(learners=(1, 2, 3))) == NO_VOTERS


def test_learner_joins_and_is_promoted():
    cluster = start_cluster((1,), (2,))
    assert change_members(cluster, 1, members(1, learners=(2,))) is None
    assert cluster[1].configuration.outgoing == (), "the voters are unchanged, so one entry is enough"
    cluster.settle()
    assert cluster[2].log.applied_index == cluster[1].log.last_index
    assert change_members(cluster, 1, members(1, 2)) is None
    cluster.settle()
    assert cluster[2].configuration.members == tuple(
        Member(member.node_id, VOTER, *member[2:]) for member in members(1, 2)
    )


def test_new_leader_completes_membership_change_of_predecessor():
    cluster = start_cluster((1, 2, 3), (4, 5))
    assert change_members(cluster, 1, members(1, 4, 5)) is None
    cluster.deliver()
    for node in (1, 2, 3, 4, 5):
        cluster.sync(node)
    cluster.down_nodes.add(1)
    cluster.world.inflight.clear()
    cluster.run(10_000)
    leader = next(node for node in (2, 3, 4, 5) if cluster[node].role == "leader")
    cluster.settle()
    configuration = cluster[leader].configuration
    assert configuration.outgoing == ()
    assert {member.node_id for member in configuration.members} in ({1, 4, 5}, {1, 2, 3})


def test_joining_node_catches_up_before_it_counts_for_quorum():
    cluster = start_cluster((1, 2, 3), (4,))
    for _ in range(5):
        cluster.propose(1)
        cluster.settle()
    cluster[1].set_joining(4, cluster.now)
    cluster.process_output(cluster.world.nodes[1])
    cluster.settle()
    assert cluster[1].leadership.match_indexes[4] == cluster[1].log.last_index
    assert cluster[4].configuration == cluster[1].configuration == voters((1, 2, 3))
    cluster.isolate(4)
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].commit_index == cluster[1].log.last_index, "the joining node is not needed for a commit"
    cluster.cut_links.clear()
    cluster.run(1_000)
    assert change_members(cluster, 1, members(1, 2, 3, 4)) is None
    cluster.settle()
    assert cluster[4].commit_index == cluster[1].log.last_index


def test_canceled_join_stops_replication():
    cluster = start_cluster((1, 2, 3), (4,))
    cluster[1].set_joining(4, cluster.now)
    cluster.process_output(cluster.world.nodes[1])
    cluster.settle()
    cluster[1].set_joining(4, cluster.now, is_joining=False)
    cluster.process_output(cluster.world.nodes[1])
    cluster.propose(1)
    cluster.settle()
    assert set(cluster[1].leadership.match_indexes) == {2, 3}
    assert cluster[4].log.last_index < cluster[1].log.last_index


def test_joining_nodes_do_not_count_for_commit():
    cluster = start_cluster((1, 2, 3), (4, 5))
    cluster.isolate(2, 3)
    for node in (4, 5):
        cluster[1].set_joining(node, cluster.now)
    before = cluster[1].commit_index
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].leadership.match_indexes[4] == cluster[1].leadership.match_indexes[5] == cluster[1].log.last_index
    assert cluster[1].commit_index == before


def test_restart_during_membership_change_keeps_joint_configuration():
    """Otherwise the new members could elect a leader without the old ones."""
    cluster = start_cluster((1, 2, 3), (1, 4, 5))
    assert change_members(cluster, 1, members(1, 4, 5)) is None
    before = cluster[1].configuration
    assert set(before.outgoing) == {1, 2, 3}
    cluster.sync(1)
    cluster.boot(1)
    assert cluster[1].configuration == before
