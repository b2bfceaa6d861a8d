"""Every leader has the votes of a quorum, and each vote is durable on its voter's disk (Raft paper, Figure 2 and §5.2).

The election safety check fails only if two leaders actually arise in one term. This check fails at the first leader
with too few votes, whether it counted a vote twice, counted a vote that was never cast, or miscalculated the quorum. A
vote is recorded when it becomes durable, because the voter may be in a newer term by the time the candidate counts it.
"""

from tests.simulator.checks.facts import RoleReported, Violation, WriteSynced


class ElectionQuorum:
    """Remembers who has voted for whom in each term."""

    fact_types = (WriteSynced, RoleReported)

    def __init__(self, view):
        self._view = view
        self._voters_by_election = {}
        self._checked_elections = set()
        """(term, leader) of each election already checked. The leader's voters may change later."""

    def observe(self, fact):
        """The leader of a term was elected in that term."""
        if isinstance(fact, WriteSynced):
            hard_state = fact.write.hard_state
            if hard_state is not None and hard_state.vote:
                self._voters_by_election.setdefault((hard_state.term, hard_state.vote), set()).add(fact.node)
        elif isinstance(fact, RoleReported) and fact.role.role == "leader":
            election = (fact.role.term, fact.node)
            if election in self._checked_elections:
                return
            self._checked_elections.add(election)
            votes = self._voters_by_election.get(election, set())
            _, voter_set = self._view.configurations.newest(self._view.replicas[fact.node].log)
            if not voter_set.is_quorum(votes):
                raise Violation(
                    f"node {fact.node} leads term {fact.role.term} with the votes of "
                    f"{len(votes & voter_set.all_voters)} of "
                    f"{len(voter_set.all_voters)} disks"
                )
