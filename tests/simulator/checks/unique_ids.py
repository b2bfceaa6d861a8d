"""Allocated IDs are unique and increasing.

No two blocks of a counter overlap. A block requested after another block was returned has higher IDs.
"""

from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_unique_ids(operations):
    by_counter = {}
    for operation in operations:
        if operation.kind == "allocate_id" and operation.outcome == OK:
            by_counter.setdefault(operation.key, []).append(operation)
    for blocks in by_counter.values():
        blocks.sort(key=lambda block: (block.result[0], block.args[1]))
        latest_invoked = 0
        last = None
        for block in blocks:
            if last is not None and last.result[0] + last.args[1] > block.result[0]:
                raise Violation(f"an ID was allocated twice:\n{last}\n{block}")
            if block.returned < latest_invoked:
                raise Violation(f"a later request received a lower ID than this block:\n{block}")
            latest_invoked = max(latest_invoked, block.invoked)
            last = block
