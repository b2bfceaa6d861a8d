"""Quorum intersection: whichever configurations are active on the nodes, no two of them can reach a decision at the
same time without a common voter (Raft paper, §6).

The check runs when a configuration is appended to or truncated from a log, and when a node starts.

- A node can be elected by those voters of its newest configuration whose durable logs are not more up to date than its
  own. A leader can commit with those voters whose durable term is not higher than its own. If two nodes can form
  disjoint quorums from these sets, two leaders can commit different histories. A stale configuration is harmless,
  because too many of its voters have newer state.
- A leader appends a configuration only after the previous configuration, and an entry of its own term, are durable on a
  quorum. Every quorum of the new configuration intersects every quorum of the previous one.

Permanently lost nodes count as crashed. Their votes and acknowledgements remain valid, and no other node may issue them
again.
"""

from itertools import combinations
from typing import NamedTuple

from danube_raft.wire.entry import KIND_CONFIGURATION
from tests.simulator.checks.ballots import Ballot
from tests.simulator.checks.facts import Booted, Issued, Violation


class _Side(NamedTuple):
    """A configuration, and the voters in it (`friends`) that could support one node."""

    ballot: Ballot
    friends: frozenset[int]


class Overlap:
    wants = (Booted, Issued)

    def __init__(self, view):
        self._view = view
        self._active = {}
        """Index and term of each node's newest configuration."""

    def take(self, fact):
        """No two active configurations have disjoint quorums."""
        node = fact.node
        replica = self._view.replicas[node]
        if isinstance(fact, Issued):
            if not fact.write.truncate_from and not _configurations(fact.write.entries):
                return
            for entry in _configurations(fact.write.entries):
                if replica.role == "leader" and entry.term == replica.term:
                    self._appended(node, replica, entry)
        at, _ = self._view.ballots.newest(replica.log)
        if self._active.get(node) != (at, replica.term_at(at)):
            self._active[node] = (at, replica.term_at(at))
            self._compare()

    def _appended(self, node, replica, entry):
        ballots = self._view.ballots
        before, old = ballots.newest(replica.log, entry.index - 1)
        _, new = ballots.newest(replica.log, entry.index)
        first = replica.log.index(entry.term) + 1
        for needed in (before, first):
            if not old.is_won_by(self._view.holders(needed, replica.term_at(needed))):
                raise Violation(
                    f"node {node} changes the members at {entry.index}, and index {needed} is not on the disks of a quorum"
                )
        if _are_disjoint(_Side(old, old.all), _Side(new, new.all)):
            raise Violation(f"node {node} changes the voters from {old} to {new}, which allows disjoint quorums")

    def _compare(self):
        sides = {side: node for node in self._active for side in self._sides(node)}
        for one, other in combinations(sides, 2):
            if one.ballot != other.ballot and _are_disjoint(one, other):
                raise Violation(
                    f"two disjoint quorums: node {sides[one]} needs {one.ballot} and may have {sorted(one.friends)}, node "
                    f"{sides[other]} needs {other.ballot} and may have {sorted(other.friends)}"
                )

    def _sides(self, node):
        """The ways in which the node could form a quorum: by winning an election with its log, or as current leader."""
        replicas = self._view.replicas
        replica = replicas[node]
        at, ballot = self._view.ballots.newest(replica.log)
        if not at:
            return
        own = _end(replica.log)
        yield _Side(ballot, frozenset(each for each in ballot.all if _end(replicas[each].durable) <= own))
        if replica.role == "leader":
            yield _Side(
                ballot,
                frozenset(each for each in ballot.all if replicas[each].hard_state.term <= replica.term),
            )


def _configurations(entries):
    return [entry for entry in entries if entry.kind == KIND_CONFIGURATION]


def _end(log):
    """What an election compares: term and index of the last entry."""
    return (log[-1], len(log)) if log else (0, 0)


def _are_disjoint(one, other):
    """Whether the two sides can form quorums with no voter in common."""
    if not (one.ballot.is_won_by(one.friends) and other.ballot.is_won_by(other.friends)):
        return False
    shared = one.friends & other.friends
    return any(
        one.ballot.is_won_by(one.friends - set(taken)) and other.ballot.is_won_by(other.friends - (shared - set(taken)))
        for count in range(len(shared) + 1)
        for taken in combinations(sorted(shared), count)
    )
