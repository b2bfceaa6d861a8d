"""Shrinks the fault list of a failing simulation, to make the failure easier to understand.

It uses delta debugging (Zeller and Hildebrandt, "Simplifying and isolating failure-inducing input", 2002): omit half of
the faults, then a quarter, and so on, and continue with any subset that fails in the same way. The result still fails,
but is not always minimal. A hung simulation is not shrunk, because each attempt would wait for the timeout again.
"""

import time

from tests.simulator.livelock import EventTimeout
from tests.simulator.run import Failure, run_seed

SHRINK_TIME_LIMIT_S = 60.0
"""The time limit for shrinking."""


def shrink(failure, run_simulation=run_seed, clock=time.monotonic):
    """Return a failure with the same signature and the fewest faults that are found within `SHRINK_TIME_LIMIT_S`."""
    deadline = clock() + SHRINK_TIME_LIMIT_S
    # Faults that had not started at the time of the failure did not contribute to it.
    fault_numbers = [injected_fault.fault.number for injected_fault in failure.faults]
    smallest_failure, chunk_count = failure, 1
    while chunk_count <= len(fault_numbers) or (chunk_count == 1 and smallest_failure is failure):
        chunk_size = max(1, len(fault_numbers) // chunk_count)
        for chunk_start in range(0, max(len(fault_numbers), 1), chunk_size):
            remaining_fault_numbers = fault_numbers[:chunk_start] + fault_numbers[chunk_start + chunk_size :]
            if clock() >= deadline:
                return smallest_failure
            result = run_simulation(failure.options._replace(faults=tuple(remaining_fault_numbers)))
            if isinstance(result, Failure) and result.signature == failure.signature:
                smallest_failure, fault_numbers, chunk_count = result, remaining_fault_numbers, max(2, chunk_count - 1)
                break
        else:
            if chunk_size == 1:
                break
            chunk_count = min(2 * chunk_count, len(fault_numbers))
    return smallest_failure


def format_failure(failure):
    """The full report of a failure, which is shrunk first unless it hung or its faults were chosen by hand."""
    should_skip_shrinking = failure.options.faults is not None or isinstance(failure.error, EventTimeout)
    shrunk_failure = failure if should_skip_shrinking else shrink(failure)
    return (
        f"seed {failure.options.seed} FAILED: {failure.signature}\n{type(failure.error).__name__}: {failure.error}\n"
        f"shrunk from {len(failure.faults)} to {len(shrunk_failure.faults)} faults, which fail with: "
        f"{shrunk_failure.error}\n{shrunk_failure}"
    )
