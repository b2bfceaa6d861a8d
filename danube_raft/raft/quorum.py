"""Quorum calculations for simple and joint configurations.

See §6 of the Raft paper and §4.3 of the Raft dissertation.

- A decision requires a majority of `voters` and, if `outgoing_voters` is not empty, also a majority of that set.
- Nodes in neither set, such as learners and removed nodes, do not count.
- Values are recorded per node, so a duplicate message does not count as a second vote.
- An empty set of voters has no quorum. Otherwise a node without a configuration would be its own majority.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

from danube_raft.config import NEVER

WON = "won"
LOST = "lost"
PENDING = "open"


def quorum_value(voters: tuple[int, ...], outgoing_voters: tuple[int, ...], values: Mapping[int, int]) -> int:
    """The highest value that a quorum has reached. A voter without a value counts as 0."""
    value = _majority_value(voters, values)
    return min(value, _majority_value(outgoing_voters, values)) if outgoing_voters else value


def quorum_latency(voters: tuple[int, ...], outgoing_voters: tuple[int, ...], latencies: Mapping[int, int]) -> int:
    """The lowest latency within which a quorum responds. A voter without a latency responds NEVER."""
    return NEVER - quorum_value(voters, outgoing_voters, {node: NEVER - each for node, each in latencies.items()})


def tally(voters: tuple[int, ...], outgoing_voters: tuple[int, ...], votes: Mapping[int, bool]) -> str:
    """WON, LOST (no majority is possible any more) or PENDING."""
    results = {_tally_majority(voters, votes)}
    if outgoing_voters:
        results.add(_tally_majority(outgoing_voters, votes))
    if LOST in results:
        return LOST
    return PENDING if PENDING in results else WON


def highest_ranked_quorum(
    voters: tuple[int, ...], outgoing_voters: tuple[int, ...], ranked_nodes: Sequence[int]
) -> set[int]:
    """The earliest nodes in `ranked_nodes` that together form a quorum."""
    members: set[int] = set()
    for voter_set in (voters, outgoing_voters):
        members.update([node for node in ranked_nodes if node in voter_set][: len(voter_set) // 2 + 1])
    return members


def count_spare_voters(voter_sets: Iterable[tuple[int, ...]], healthy_ids: Collection[int]) -> int:
    """How many healthy voters can fail while each non-empty set keeps a majority; -1 if a set has none."""
    margins = []
    for voters in filter(None, voter_sets):
        healthy_count = len([voter for voter in voters if voter in healthy_ids])
        needed_count = len(voters) // 2 + 1
        margins.append(healthy_count - needed_count)
    return max(-1, min(margins, default=-1))


def _majority_value(voters: tuple[int, ...], values: Mapping[int, int]) -> int:
    if not voters:
        return 0
    # In descending order, the value at position n // 2 is reached by n // 2 + 1 voters, the smallest majority.
    return sorted([values.get(voter, 0) for voter in voters], reverse=True)[len(voters) // 2]


def _tally_majority(voters: tuple[int, ...], votes: Mapping[int, bool]) -> str:
    majority = len(voters) // 2 + 1
    granted_count = sum(1 for voter in voters if votes.get(voter) is True)
    rejected_count = sum(1 for voter in voters if votes.get(voter) is False)
    if granted_count >= majority:
        return WON
    return LOST if len(voters) - rejected_count < majority else PENDING
