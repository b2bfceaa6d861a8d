"""Quorum arithmetic for the checks, based on the configurations in the logs.

A configuration is active on a node as soon as it is in that node's log (Raft paper, §6). A joint configuration needs a
majority of both voter sets. This module shares no code with the product's quorum logic, which is under test.
"""

from bisect import insort
from typing import NamedTuple

from danube_raft.wire.entry import KIND_CONFIGURATION, unpack_configuration


class VoterSet(NamedTuple):
    """The voters of a configuration. In a joint configuration, `outgoing` has the previous voters."""

    voters: tuple[int, ...]
    outgoing: tuple[int, ...] = ()

    @property
    def all_voters(self):
        return frozenset((*self.voters, *self.outgoing))

    def is_quorum(self, nodes):
        """Whether these nodes form a quorum."""
        return all(
            2 * sum(voter in nodes for voter in voter_group) > len(voter_group)
            for voter_group in self._incoming_and_outgoing_voters
        )

    def quorum_value(self, values):
        """The highest value that a quorum has reached. A node without a value counts as 0."""
        return min(
            sorted((values.get(voter, 0) for voter in group), reverse=True)[len(group) // 2]
            for group in self._incoming_and_outgoing_voters
        )

    @property
    def _incoming_and_outgoing_voters(self):
        return (self.voters, self.outgoing) if self.outgoing else (self.voters,)


class _ConfigurationEntry(NamedTuple):
    entry_index: int
    term: int
    voter_set: VoterSet


class ConfigurationHistory:
    """Every configuration that was ever in a log. Before the first, `initial_voters` vote. A log is a list of terms."""

    def __init__(self, initial_voters):
        self._initial_voters = VoterSet(initial_voters)
        self._entries = []

    def record_entries(self, entries):
        for entry in entries:
            if entry.kind == KIND_CONFIGURATION:
                configuration = unpack_configuration(entry.payload)
                configuration_entry = _ConfigurationEntry(
                    entry.index, entry.term, VoterSet(configuration.voters, configuration.outgoing)
                )
                if configuration_entry not in self._entries:
                    insort(self._entries, configuration_entry)

    def newest(self, log, max_index=None):
        """The index and voters of a log's newest configuration, optionally up to `max_index`. Index 0 means none."""
        last_index = len(log) if max_index is None else min(max_index, len(log))
        for entry_index, term, voter_set in reversed(self._entries):
            if entry_index <= last_index and log[entry_index - 1] == term:
                return entry_index, voter_set
        return 0, self._initial_voters

    def voter_sets_active_since(self, log, index):
        """Every configuration that has been active in this log since its last index was `index`."""
        first_index, voter_set = self.newest(log, index)
        later_voter_sets = [
            later_voter_set
            for entry_index, term, later_voter_set in self._entries
            if first_index < entry_index <= len(log) and log[entry_index - 1] == term
        ]
        return [voter_set, *later_voter_sets]
