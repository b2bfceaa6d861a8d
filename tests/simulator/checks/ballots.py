"""Quorum arithmetic for the checks, based on the configurations in the logs.

A configuration is active on a node as soon as it is in that node's log (Raft paper, §6). A joint configuration needs a
majority of both voter sets. This module shares no code with the product's quorum logic, which is under test.
"""

from bisect import insort
from typing import NamedTuple

from danube_raft.wire.entry import KIND_CONFIGURATION, unpack_configuration


class Ballot(NamedTuple):
    """The voters of a configuration. In a joint configuration, `outgoing` has the previous voters."""

    voters: tuple[int, ...]
    outgoing: tuple[int, ...] = ()

    @property
    def all(self):
        return frozenset((*self.voters, *self.outgoing))

    def is_won_by(self, nodes):
        """Whether these nodes form a quorum."""
        return all(2 * sum(each in nodes for each in half) > len(half) for half in self._halves)

    def reached(self, values):
        """The highest value that a quorum has reached. A node without a value counts as 0."""
        return min(
            sorted((values.get(each, 0) for each in half), reverse=True)[len(half) // 2] for half in self._halves
        )

    @property
    def _halves(self):
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)


class _Place(NamedTuple):
    at: int
    term: int
    ballot: Ballot


class Ballots:
    """Every configuration that was ever in a log. Before the first, `founders` vote. A log is a list of terms."""

    def __init__(self, founders):
        self._founders = Ballot(founders)
        self._places = []

    def learn(self, entries):
        for entry in entries:
            if entry.kind == KIND_CONFIGURATION:
                configuration = unpack_configuration(entry.payload)
                place = _Place(entry.index, entry.term, Ballot(configuration.voters, configuration.outgoing))
                if place not in self._places:
                    insort(self._places, place)

    def newest(self, log, upto=None):
        """The index and ballot of the newest configuration in a log, optionally up to `upto`. Index 0 means none."""
        end = len(log) if upto is None else min(upto, len(log))
        for at, term, ballot in reversed(self._places):
            if at <= end and log[at - 1] == term:
                return at, ballot
        return 0, self._founders

    def since(self, log, index):
        """Every configuration that has been active in this log since its last index was `index`."""
        first, ballot = self.newest(log, index)
        later = [each for at, term, each in self._places if first < at <= len(log) and log[at - 1] == term]
        return [ballot, *later]
