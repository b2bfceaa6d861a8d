"""Allocated IDs are unique and increasing.

No two blocks of a counter overlap. A block requested after another block was returned has higher IDs.
"""

from tests.simulator.checks.facts import Violation
from tests.simulator.history import OK


def check_unique_ids(operations):
    blocks_by_counter = {}
    for operation in operations:
        if operation.kind == "allocate_id" and operation.outcome == OK:
            blocks_by_counter.setdefault(operation.key, []).append(operation)
    for blocks in blocks_by_counter.values():
        blocks.sort(key=lambda block: (block.result[0], block.args[1]))
        latest_invoked_at = 0
        previous_block = None
        for block in blocks:
            if previous_block is not None and previous_block.result[0] + previous_block.args[1] > block.result[0]:
                raise Violation(f"an ID was allocated twice:\n{previous_block}\n{block}")
            if block.returned_at < latest_invoked_at:
                raise Violation(f"a later request received a lower ID than this block:\n{block}")
            latest_invoked_at = max(latest_invoked_at, block.invoked_at)
            previous_block = block
