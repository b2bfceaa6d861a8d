"""Shrinks the fault list of a failing simulation, to make the failure easier to understand.

It uses delta debugging (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002): omit half of
the faults, then a quarter, and so on, and continue with any subset that fails in the same way. The result still fails,
but is not always minimal. A hung simulation is not shrunk, because each attempt would wait for the timeout again.
"""

import time

from tests.simulator.endless import Hung
from tests.simulator.run import Failure, attempt

BUDGET_S = 60.0
"""The time limit for shrinking."""


def shrink(failure, run=attempt, clock=time.monotonic):
    """The same failure with as few faults as are found in `BUDGET_S`."""
    end = clock() + BUDGET_S
    # Faults that had not started at the time of the failure did not contribute to it.
    numbers = [told.fault.number for told in failure.faults]
    best, parts = failure, 1
    while parts <= len(numbers) or (parts == 1 and best is failure):
        size = max(1, len(numbers) // parts)
        for start in range(0, max(len(numbers), 1), size):
            kept = numbers[:start] + numbers[start + size :]
            if clock() >= end:
                return best
            found = run(failure.options._replace(faults=tuple(kept)))
            if isinstance(found, Failure) and found.signature == failure.signature:
                best, numbers, parts = found, kept, max(2, parts - 1)
                break
        else:
            if size == 1:
                break
            parts = min(2 * parts, len(numbers))
    return best


def tell(failure):
    """The full report of a failure, which is shrunk first unless it hung or its faults were chosen by hand."""
    as_it_is = failure.options.faults is not None or isinstance(failure.error, Hung)
    shrunk = failure if as_it_is else shrink(failure)
    return (
        f"seed {failure.options.seed} FAILED: {failure.signature}\n{type(failure.error).__name__}: {failure.error}\n"
        f"shrunk from {len(failure.faults)} to {len(shrunk.faults)} faults, which fail with: {shrunk.error}\n{shrunk}"
    )
