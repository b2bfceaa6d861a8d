"""Shrinks the fault list of a failing simulation, to make the failure easier to understand.

It uses delta debugging (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002): omit half of
the faults, then a quarter, and so on, and continue with any subset that fails in the same way. The result still fails,
but is not always minimal. A hung simulation is not shrunk, because each attempt would wait for the timeout again.
"""

import time

from tests.simulator.livelock import EventTimeout
from tests.simulator.run import Failure, run_seed

BUDGET_S = 60.0
"""The time limit for shrinking."""


def shrink(failure, run=run_seed, clock=time.monotonic):
    """Return a failure with the same signature and the fewest faults that are found within `BUDGET_S`."""
    deadline = clock() + BUDGET_S
    # Faults that had not started at the time of the failure did not contribute to it.
    numbers = [injected.fault.number for injected in failure.faults]
    smallest, partition_count = failure, 1
    while partition_count <= len(numbers) or (partition_count == 1 and smallest is failure):
        chunk_size = max(1, len(numbers) // partition_count)
        for start in range(0, max(len(numbers), 1), chunk_size):
            remaining = numbers[:start] + numbers[start + chunk_size :]
            if clock() >= deadline:
                return smallest
            result = run(failure.options._replace(faults=tuple(remaining)))
            if isinstance(result, Failure) and result.signature == failure.signature:
                smallest, numbers, partition_count = result, remaining, max(2, partition_count - 1)
                break
        else:
            if chunk_size == 1:
                break
            partition_count = min(2 * partition_count, len(numbers))
    return smallest


def format_failure(failure):
    """The full report of a failure, which is shrunk first unless it hung or its faults were chosen by hand."""
    should_skip_shrinking = failure.options.faults is not None or isinstance(failure.error, EventTimeout)
    shrunk = failure if should_skip_shrinking else shrink(failure)
    return (
        f"seed {failure.options.seed} FAILED: {failure.signature}\n{type(failure.error).__name__}: {failure.error}\n"
        f"shrunk from {len(failure.faults)} to {len(shrunk.faults)} faults, which fail with: {shrunk.error}\n{shrunk}"
    )
