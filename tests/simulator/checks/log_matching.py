"""Log matching: two logs with an entry of the same index and term are identical up to it (Raft paper, §5.3).

The check follows the paper's induction: in every log that contains the entry (index, term), its content and the term of
its predecessor are the same. An entry delivered to a state machine equals the entry in the logs. Timestamps never
decrease along a log, because cluster time is monotonic.
"""

from tests.simulator.checks.facts import EntriesDelivered, Violation, WriteIssued


class LogMatching:
    """Records every entry that was ever in a log, with the term of its predecessor."""

    fact_types = (EntriesDelivered, WriteIssued)

    def __init__(self, view):
        self._view = view
        self._first_seen_entries = {}

    def observe(self, fact):
        """Compare each appended or delivered entry with the first entry seen at that index and term."""
        if isinstance(fact, EntriesDelivered):
            self._check_delivered_entries(fact)
            return
        replica = self._view.replicas[fact.node]
        for entry in fact.write.entries:
            previous_term = replica.term_at(entry.index - 1)
            first_seen_entry = self._first_seen_entries.setdefault((entry.index, entry.term), (entry, previous_term))
            if first_seen_entry != (entry, previous_term):
                raise Violation(
                    f"log matching: node {fact.node} has {entry} after term {previous_term}, elsewhere "
                    f"it is {first_seen_entry}"
                )
            if entry.index > 1:
                previous_entry_record = self._first_seen_entries.get((entry.index - 1, previous_term))
                if previous_entry_record is not None and previous_entry_record[0].stamp_ms > entry.stamp_ms:
                    raise Violation(f"cluster time goes back from {previous_entry_record[0]} to {entry}")

    def _check_delivered_entries(self, fact):
        for entry in fact.entries:
            first_seen_entry = self._first_seen_entries.get((entry.index, entry.term))
            if first_seen_entry is None or first_seen_entry[0] != entry:
                raise Violation(
                    f"log matching: node {fact.node} delivers {entry}, in the logs it is {first_seen_entry}"
                )
