"""Quorum calculations checked against brute force, for every simple and joint configuration of up to five nodes.

Node identity is irrelevant, so a configuration is defined by how many nodes are in each set and in both.
"""

from itertools import combinations, product

import pytest

from danube_raft.raft import quorum
from tests.support.suite.seeds import is_long_run

MAX_NODES = 5
IDS = (40, 7, 300, 1, 52)
"""Deliberately unordered."""


def configurations():
    """(voters, outgoing) of every shape."""
    counts = range(MAX_NODES + 1)
    shapes = [shape for shape in product(counts, repeat=3) if sum(shape) <= MAX_NODES]
    return [(IDS[: new + overlap], IDS[new : new + overlap + old]) for new, overlap, old in shapes]


CONFIGURATIONS = configurations()


def is_quorum(voters, outgoing, nodes):
    """Whether `nodes` are a majority of each active voter set. A configuration without voters has no quorum."""
    voter_sets = [voters, outgoing] if outgoing else [voters]
    return all(2 * len(nodes & set(voter_set)) > len(voter_set) for voter_set in voter_sets)


def subsets(nodes):
    return [set(subset) for size in range(len(nodes) + 1) for subset in combinations(nodes, size)]


@pytest.mark.slow
@pytest.mark.parametrize(("voters", "outgoing"), CONFIGURATIONS, ids=str)
def test_quorum_value_matches_brute_force(voters, outgoing):
    """The highest value that some quorum has reached. Non-voters do not count, however far ahead they are."""
    nodes = tuple(sorted({*voters, *outgoing}))
    value_count = len(nodes) + 1 if is_long_run() else 3
    for values in product(range(value_count), repeat=len(nodes)):
        value_by_node = dict(zip(nodes, values, strict=True))
        expected = max(
            (
                value
                for value in range(value_count)
                if is_quorum(voters, outgoing, {node for node in nodes if value_by_node[node] >= value})
            ),
            default=0,
        )
        assert quorum.quorum_value(voters, outgoing, {**value_by_node, 9: 99}) == expected


@pytest.mark.parametrize(("voters", "outgoing"), CONFIGURATIONS, ids=str)
def test_vote_tally_matches_brute_force(voters, outgoing):
    """Won if the granted votes form a quorum; lost if even all voters that have not rejected would not."""
    nodes = tuple(sorted({*voters, *outgoing}))
    for ballots in product((None, True, False), repeat=len(nodes)):
        votes = {node: ballot for node, ballot in zip(nodes, ballots, strict=True) if ballot is not None}
        granted = {node for node, ballot in votes.items() if ballot}
        not_rejecting = {node for node in nodes if votes.get(node) is not False}
        if is_quorum(voters, outgoing, granted):
            expected = quorum.WON
        elif is_quorum(voters, outgoing, not_rejecting):
            expected = quorum.PENDING
        else:
            expected = quorum.LOST
        assert quorum.tally(voters, outgoing, {**votes, 9: True}) == expected


def test_joint_quorum_intersects_old_and_new_quorums():
    """Raft's safety rests on this, including between old and joint, and between joint and new configurations."""
    for new, old in CONFIGURATIONS:
        if not new or not old:
            continue
        nodes = tuple(sorted({*old, *new}))
        joint = [subset for subset in subsets(nodes) if is_quorum(new, old, subset)]
        for joint_quorum in joint:
            for voter_set in (old, new):
                assert all(joint_quorum & other for other in subsets(nodes) if is_quorum(voter_set, (), other))


def test_empty_configuration_has_no_quorum():
    """A node without a configuration does not form a quorum."""
    assert quorum.quorum_value((), (), {1: 5}) == 0
    assert quorum.tally((), (), {1: True}) != quorum.WON
