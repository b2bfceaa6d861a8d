"""Quorum calculations for simple and joint configurations.

See §6 of the Raft paper and §4.3 of the Raft dissertation.

- A decision requires a majority of `voters` and, if `outgoing` is not empty, also a majority of `outgoing`.
- Nodes in neither set, such as learners and removed nodes, do not count.
- Values are recorded per node, so a duplicate message does not count as a second vote.
- An empty set of voters has no quorum. Otherwise a node without a configuration would be its own majority.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

WON = "won"
LOST = "lost"
OPEN = "open"


def agreed(voters: tuple[int, ...], outgoing: tuple[int, ...], values: Mapping[int, int]) -> int:
    """The highest value that a quorum has reached. A voter without a value counts as 0."""
    reached = _majority_value(voters, values)
    return min(reached, _majority_value(outgoing, values)) if outgoing else reached


def tally(voters: tuple[int, ...], outgoing: tuple[int, ...], votes: Mapping[int, bool]) -> str:
    """WON, LOST (no majority is possible any more) or OPEN."""
    results = {_tally_half(voters, votes)}
    if outgoing:
        results.add(_tally_half(outgoing, votes))
    if LOST in results:
        return LOST
    return OPEN if OPEN in results else WON


def first(voters: tuple[int, ...], outgoing: tuple[int, ...], order: Sequence[int]) -> set[int]:
    """The earliest nodes in `order` that together form a quorum."""
    found: set[int] = set()
    for group in (voters, outgoing):
        found.update([node for node in order if node in group][: len(group) // 2 + 1])
    return found


def _majority_value(voters: tuple[int, ...], values: Mapping[int, int]) -> int:
    if not voters:
        return 0
    # In descending order, the value at position n // 2 is reached by n // 2 + 1 voters, the smallest majority.
    return sorted([values.get(voter, 0) for voter in voters], reverse=True)[len(voters) // 2]


def _tally_half(voters: tuple[int, ...], votes: Mapping[int, bool]) -> str:
    majority = len(voters) // 2 + 1
    granted = sum(1 for voter in voters if votes.get(voter) is True)
    refused = sum(1 for voter in voters if votes.get(voter) is False)
    if granted >= majority:
        return WON
    return LOST if len(voters) - refused < majority else OPEN
