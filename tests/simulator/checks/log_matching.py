"""Log matching: two logs with an entry of the same index and term are identical up to it (Raft paper, §5.3).

The check follows the paper's induction: in every log that contains the entry (index, term), its content and the term of
its predecessor are the same. An entry delivered to a state machine equals the entry in the logs. Timestamps never
decrease along a log, because cluster time is monotonic.
"""

from tests.simulator.checks.facts import Delivered, Issued, Violation


class LogMatching:
    """Records every entry that was ever in a log, with the term of its predecessor."""

    wants = (Delivered, Issued)

    def __init__(self, view):
        self._view = view
        self._known = {}

    def take(self, fact):
        """Compare each appended or delivered entry with the first entry seen at that index and term."""
        if isinstance(fact, Delivered):
            self._delivered(fact)
            return
        replica = self._view.replicas[fact.node]
        for entry in fact.write.entries:
            before = replica.term_at(entry.index - 1)
            known = self._known.setdefault((entry.index, entry.term), (entry, before))
            if known != (entry, before):
                raise Violation(
                    f"log matching: node {fact.node} has {entry} after term {before}, elsewhere it is {known}"
                )
            if entry.index > 1:
                previous = self._known.get((entry.index - 1, before))
                if previous is not None and previous[0].stamp_ms > entry.stamp_ms:
                    raise Violation(f"cluster time goes back from {previous[0]} to {entry}")

    def _delivered(self, fact):
        for entry in fact.entries:
            known = self._known.get((entry.index, entry.term))
            if known is None or known[0] != entry:
                raise Violation(f"log matching: node {fact.node} delivers {entry}, in the logs it is {known}")
