"""Allocated IDs are unique and increasing.

No two blocks of a counter overlap. A block requested after another block was returned has higher IDs.
"""

from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_unique_ids(operations):
    allocations_by_counter = {}
    for operation in operations:
        if operation.kind == "allocate_id" and operation.outcome == OK:
            allocations_by_counter.setdefault(operation.key, []).append(operation)
    for allocations in allocations_by_counter.values():
        allocations.sort(key=lambda allocation: (allocation.result[0], allocation.args[1]))
        latest_invoked_at = 0
        previous_allocation = None
        for allocation in allocations:
            if (
                previous_allocation is not None
                and previous_allocation.result[0] + previous_allocation.args[1] > allocation.result[0]
            ):
                raise Violation(f"an ID was allocated twice:\n{previous_allocation}\n{allocation}")
            if allocation.returned_at < latest_invoked_at:
                raise Violation(f"a later request received a lower ID than this block:\n{allocation}")
            latest_invoked_at = max(latest_invoked_at, allocation.invoked_at)
            previous_allocation = allocation
