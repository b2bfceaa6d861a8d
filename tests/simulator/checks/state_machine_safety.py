"""State machine safety: no two nodes ever apply different entries at the same index (Raft paper, Figure 3 and §5.4.3).

It follows that committed entries never change. Within a boot, entries are delivered in order, without gaps or
duplicates, and only from that node's log. quorum_durability.py checks that they are durable. There is no gap after a
loaded snapshot. If the leader's snapshot replaced a lost state, entries that it already covers may still be delivered.
"""

from tests.simulator.checks.facts import EntriesDelivered, Violation


class StateMachineSafety:
    """Compares every entry delivered to a state machine with the first entry delivered at that index."""

    fact_types = (EntriesDelivered,)

    def __init__(self, view):
        self._view = view

    def observe(self, fact):
        replica, committed_entries = self._view.replicas[fact.node], self._view.committed
        first_index, expected_index = fact.entries[0].index, replica.delivered_index
        if not expected_index or first_index == replica.state_machine_index + 1:
            # The state machine skips the entries that its snapshot covers.
            expected_index = min(first_index - 1, replica.state_machine_index)
        for entry in fact.entries:
            expected_index += 1
            if entry.index != expected_index:
                raise Violation(f"node {fact.node} receives index {entry.index} instead of {expected_index}")
            if entry.index <= len(committed_entries) and committed_entries[entry.index - 1] != entry:
                raise Violation(
                    f"state machine safety: node {fact.node} applies {entry}, "
                    f"others {committed_entries[entry.index - 1]}"
                )
            if replica.term_at(entry.index) != entry.term:
                raise Violation(f"node {fact.node} applies {entry}, which is not in its own log")
