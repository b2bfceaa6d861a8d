"""Every leader has the votes of a quorum, and each vote is durable on its voter's disk (Raft paper, Figure 2 and §5.2).

The election safety check fails only if two leaders actually arise in one term. This check fails at the first leader
with too few votes, whether it counted a vote twice, counted a vote that was never cast, or miscalculated the quorum. A
vote is recorded when it becomes durable, because the voter may be in a newer term by the time the candidate counts it.
"""

from tests.simulator.checks.facts import Synced, Told, Violation


class Elected:
    """Remembers who has voted for whom in each term."""

    wants = (Synced, Told)

    def __init__(self, view):
        self._view = view
        self._voters = {}
        self._led = set()
        """(term, leader) of each election already checked. The leader's voters may change later."""

    def take(self, fact):
        """The leader of a term was elected in that term."""
        if isinstance(fact, Synced):
            state = fact.write.hard_state
            if state is not None and state.vote:
                self._voters.setdefault((state.term, state.vote), set()).add(fact.node)
        elif isinstance(fact, Told) and fact.role.role == "leader":
            led = (fact.role.term, fact.node)
            if led in self._led:
                return
            self._led.add(led)
            votes = self._voters.get(led, set())
            _, ballot = self._view.ballots.newest(self._view.replicas[fact.node].log)
            if not ballot.is_won_by(votes):
                raise Violation(
                    f"node {fact.node} leads term {fact.role.term} with the votes of {len(votes & ballot.all)} of "
                    f"{len(ballot.all)} disks"
                )
