"""Membership changes of one or several voters at a time, by joint consensus (§6 of the Raft paper)."""

import random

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


def started(old, new=()):
    """The nodes in `old` are the members, and node 1 leads; those in `new` have empty logs."""
    logs = {node: [1] for node in old} | {node: [] for node in new if node not in old}
    cluster = Cluster(logs=logs, configuration=voters(old))
    cluster.settle()
    if cluster[old[0]].role != "leader":  # a sole voter campaigns at once
        cluster.elect(old[0])
    return cluster


def change(cluster, leader, wanted):
    refusal = cluster[leader].change_membership(Configuration(wanted), 0, cluster.now)
    cluster.look(cluster.world.nodes[leader])
    return refusal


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
def test_any_change_leads_to_the_new_members_alone(old, new):
    cluster = started(old, new)
    assert change(cluster, 1, members(*new)) is None
    assert set(cluster[1].configuration.outgoing) == set(old), "both majorities count until the change is committed"
    cluster.settle()
    for node in new:
        assert cluster[node].configuration.members == members(*new)
        assert cluster[node].configuration.outgoing == ()
    assert set(cluster[1].match_indexes) == set(new) - {1}
    cluster.propose(1)
    cluster.settle()
    assert {cluster[node].applied_index for node in new} == {cluster[1].last_index}


def test_a_change_needs_a_majority_of_the_old_and_of_the_new_voters():
    for absent in ((2, 3), (4, 5)):
        cluster = started((1, 2, 3), (1, 4, 5))
        cluster.isolate(*absent)
        assert change(cluster, 1, members(1, 4, 5)) is None
        before = cluster[1].commit_index
        cluster.settle()
        assert cluster[1].commit_index == before


def test_a_leader_that_is_removed_hands_over_when_the_change_is_committed():
    cluster = started((1, 2, 3))
    assert change(cluster, 1, members(2, 3)) is None
    cluster.settle()
    cluster.run(50)
    assert cluster[1].role == "follower"
    assert "leader" in {cluster[2].role, cluster[3].role}
    assert cluster[1].configuration.members == members(2, 3), "it knows that it was removed"
    cluster.run(5_000)
    assert cluster[1].role == "follower", "and asks for no votes"


def test_a_removed_leader_steps_down_if_its_target_cannot_campaign():
    """Node 2 has restarted and acknowledges entries, but its state is not loaded. The leader must not retry it
    forever.
    """
    cluster = started((1, 2, 3))
    cluster.run(500)
    node = cluster.world.nodes[2]
    node.start()
    cluster.look(node)
    cluster.run(1_000)
    assert change(cluster, 1, members(2, 3)) is None
    cluster.run(10_000)
    assert cluster[3].role == "leader"


def test_of_two_changes_one_wins():
    cluster = started((1, 2, 3), (4, 5))
    assert change(cluster, 1, members(1, 2, 3, 4)) is None
    assert change(cluster, 1, members(1, 2, 3, 5)) == CHANGE_IN_PROGRESS
    cluster.settle()
    assert change(cluster, 1, members(1, 2, 3, 4)) is None, "it is so already"
    assert change(cluster, 1, members(1, 2, 3, 5)) is None


def test_a_new_leader_changes_nothing_before_it_has_committed_an_entry():
    cluster = Cluster(3)
    cluster.isolate(1)
    cluster.timer(1)
    cluster.cut.clear()
    cluster.elect(1)
    cluster.isolate(1)
    cluster.propose(1)
    cluster.cut.clear()
    fresh = started((1, 2, 3))
    fresh.silent = {2, 3}
    fresh.isolate(1)
    fresh.run(5_000)
    assert fresh[1].role != "leader"
    fresh.cut.clear()
    fresh.silent.clear()
    while not any(fresh[node].role == "leader" for node in (1, 2, 3)):
        node = min((1, 2, 3), key=lambda each: fresh[each].next_tick_at())
        fresh.timer(node)
        while fresh.deliver() or fresh.sync(1) or fresh.sync(2) or fresh.sync(3):
            if leader := next((node for node in (1, 2, 3) if fresh[node].role == "leader"), 0):
                assert change(fresh, leader, members(1, 2)) == NOT_READY
                return
    raise AssertionError("nobody has won")


def test_without_voters_there_is_no_cluster():
    cluster = started((1, 2, 3))
    assert change(cluster, 1, members(learners=(1, 2, 3))) == NO_VOTERS


def test_a_learner_joins_and_is_promoted():
    cluster = started((1,), (2,))
    assert change(cluster, 1, members(1, learners=(2,))) is None
    assert cluster[1].configuration.outgoing == (), "nobody else votes: one entry is enough"
    cluster.settle()
    assert cluster[2].applied_index == cluster[1].last_index
    assert change(cluster, 1, members(1, 2)) is None
    cluster.settle()
    assert cluster[2].configuration.members == tuple(Member(m.node_id, VOTER, *m[2:]) for m in members(1, 2))


def test_a_new_leader_finishes_the_change_of_its_predecessor():
    cluster = started((1, 2, 3), (4, 5))
    assert change(cluster, 1, members(1, 4, 5)) is None
    cluster.deliver()
    for node in (1, 2, 3, 4, 5):
        cluster.sync(node)
    cluster.down.add(1)
    cluster.world.flight.clear()
    cluster.run(10_000)
    leader = next(node for node in (2, 3, 4, 5) if cluster[node].role == "leader")
    cluster.settle()
    configuration = cluster[leader].configuration
    assert configuration.outgoing == ()
    assert {member.node_id for member in configuration.members} in ({1, 4, 5}, {1, 2, 3})


def test_random_changes_and_faults_never_give_two_leaders_or_two_histories():
    """`Cluster.look` checks that each term has one leader, and `World` that every entry is delivered alike."""
    changed = 0
    for seed in range(60):
        source = random.Random(seed)
        cluster = started((1, 2, 3), (4, 5))
        for _ in range(25):
            leaders = [node for node in range(1, 6) if cluster[node].role == "leader" and node not in cluster.down]
            if leaders:
                wanted = source.sample(range(1, 6), source.randint(1, 5))
                changed += change(cluster, source.choice(leaders), members(*sorted(wanted))) is None
            if source.random() < 0.5:
                cluster.cut.clear()
            if source.random() < 0.4:
                cluster.isolate(source.randint(1, 5))
            cluster.run(source.choice((10, 100, 1_000, 3_000)))
        cluster.cut.clear()
        cluster.run(10_000)
        cluster.settle()
        assert any(cluster[node].role == "leader" for node in range(1, 6)), seed
    assert changed > 300


def test_a_node_is_brought_up_to_date_before_it_counts():
    cluster = started((1, 2, 3), (4,))
    for _ in range(5):
        cluster.propose(1)
        cluster.settle()
    cluster[1].set_joining(4, cluster.now)
    cluster.look(cluster.world.nodes[1])
    cluster.settle()
    assert cluster[1].match_indexes[4] == cluster[1].last_index
    assert cluster[4].configuration == cluster[1].configuration == voters((1, 2, 3))
    cluster.isolate(4)
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].commit_index == cluster[1].last_index, "it counts for nothing yet"
    cluster.cut.clear()
    cluster.run(1_000)
    assert change(cluster, 1, members(1, 2, 3, 4)) is None
    cluster.settle()
    assert cluster[4].commit_index == cluster[1].last_index


def test_a_node_that_does_not_become_a_member_gets_nothing_more():
    cluster = started((1, 2, 3), (4,))
    cluster[1].set_joining(4, cluster.now)
    cluster.look(cluster.world.nodes[1])
    cluster.settle()
    cluster[1].set_joining(4, cluster.now, is_joining=False)
    cluster.look(cluster.world.nodes[1])
    cluster.propose(1)
    cluster.settle()
    assert set(cluster[1].match_indexes) == {2, 3}
    assert cluster[4].last_index < cluster[1].last_index


def test_nodes_that_are_brought_up_to_date_do_not_count_for_commits():
    cluster = started((1, 2, 3), (4, 5))
    cluster.isolate(2, 3)
    for node in (4, 5):
        cluster[1].set_joining(node, cluster.now)
    before = cluster[1].commit_index
    cluster.propose(1)
    cluster.settle()
    assert cluster[1].match_indexes[4] == cluster[1].match_indexes[5] == cluster[1].last_index
    assert cluster[1].commit_index == before


def test_a_restart_in_the_middle_of_a_change_forgets_no_voter():
    """Otherwise the new members could elect a leader without the old ones."""
    cluster = started((1, 2, 3), (1, 4, 5))
    assert change(cluster, 1, members(1, 4, 5)) is None
    before = cluster[1].configuration
    assert set(before.outgoing) == {1, 2, 3}
    cluster.sync(1)
    cluster.boot(1)
    assert cluster[1].configuration == before
