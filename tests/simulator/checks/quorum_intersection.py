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
from tests.simulator.checks.facts import NodeBooted, Violation, WriteIssued
from tests.simulator.checks.voter_sets import VoterSet


class _PotentialQuorum(NamedTuple):
    """A configuration, and the voters in it (`supporters`) that could support one node."""

    voter_set: VoterSet
    supporters: frozenset[int]


class QuorumIntersection:
    fact_types = (NodeBooted, WriteIssued)

    def __init__(self, view):
        self._view = view
        self._active_configurations = {}
        """Index and term of each node's newest configuration."""

    def observe(self, fact):
        """No two active configurations have disjoint quorums."""
        node = fact.node
        replica = self._view.replicas[node]
        if isinstance(fact, WriteIssued):
            if not fact.write.truncate_from and not _configuration_entries(fact.write.entries):
                return
            for entry in _configuration_entries(fact.write.entries):
                if replica.role == "leader" and entry.term == replica.term:
                    self._check_appended_configuration(node, replica, entry)
        configuration_index, _ = self._view.configurations.newest(replica.log)
        if self._active_configurations.get(node) != (configuration_index, replica.term_at(configuration_index)):
            self._active_configurations[node] = (configuration_index, replica.term_at(configuration_index))
            self._check_all_quorum_pairs()

    def _check_appended_configuration(self, node, replica, entry):
        configurations = self._view.configurations
        previous_index, old_voters = configurations.newest(replica.log, entry.index - 1)
        _, new_voters = configurations.newest(replica.log, entry.index)
        term_start_index = replica.log.index(entry.term) + 1
        for must_be_durable_index in (previous_index, term_start_index):
            if not old_voters.is_quorum(
                self._view.nodes_with_entry(must_be_durable_index, replica.term_at(must_be_durable_index))
            ):
                raise Violation(
                    f"node {node} changes the members at {entry.index}, "
                    f"and index {must_be_durable_index} is not on the "
                    "disks of a quorum"
                )
        if _can_form_disjoint_quorums(
            _PotentialQuorum(old_voters, old_voters.all_voters), _PotentialQuorum(new_voters, new_voters.all_voters)
        ):
            raise Violation(
                f"node {node} changes the voters from {old_voters} to {new_voters}, which allows disjoint quorums"
            )

    def _check_all_quorum_pairs(self):
        quorums = {quorum: node for node in self._active_configurations for quorum in self._potential_quorums(node)}
        for first_quorum, second_quorum in combinations(quorums, 2):
            if first_quorum.voter_set != second_quorum.voter_set and _can_form_disjoint_quorums(
                first_quorum, second_quorum
            ):
                raise Violation(
                    f"two disjoint quorums: node {quorums[first_quorum]} needs {first_quorum.voter_set} and may have "
                    f"{sorted(first_quorum.supporters)}, node "
                    f"{quorums[second_quorum]} needs {second_quorum.voter_set} and may have "
                    f"{sorted(second_quorum.supporters)}"
                )

    def _potential_quorums(self, node):
        """The ways in which the node could form a quorum: by winning an election with its log, or as current leader."""
        replicas = self._view.replicas
        replica = replicas[node]
        configuration_index, voter_set = self._view.configurations.newest(replica.log)
        if not configuration_index:
            return
        own_last_term_and_index = _last_term_and_index(replica.log)
        yield _PotentialQuorum(
            voter_set,
            frozenset(
                voter
                for voter in voter_set.all_voters
                if _last_term_and_index(replicas[voter].durable_log) <= own_last_term_and_index
            ),
        )
        if replica.role == "leader":
            yield _PotentialQuorum(
                voter_set,
                frozenset(voter for voter in voter_set.all_voters if replicas[voter].hard_state.term <= replica.term),
            )


def _configuration_entries(entries):
    return [entry for entry in entries if entry.kind == KIND_CONFIGURATION]


def _last_term_and_index(log):
    """What an election compares: term and index of the last entry."""
    return (log[-1], len(log)) if log else (0, 0)


def _can_form_disjoint_quorums(first_quorum, second_quorum):
    """Whether the two sides can form quorums with no voter in common."""
    if not (
        first_quorum.voter_set.is_quorum(first_quorum.supporters)
        and second_quorum.voter_set.is_quorum(second_quorum.supporters)
    ):
        return False
    shared_voters = first_quorum.supporters & second_quorum.supporters
    return any(
        first_quorum.voter_set.is_quorum(first_quorum.supporters - set(voters_given_to_second))
        and second_quorum.voter_set.is_quorum(second_quorum.supporters - (shared_voters - set(voters_given_to_second)))
        for subset_size in range(len(shared_voters) + 1)
        for voters_given_to_second in combinations(sorted(shared_voters), subset_size)
    )
