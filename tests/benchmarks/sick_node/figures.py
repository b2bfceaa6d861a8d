"""The figures of one client in one run. They cover the requests that started during the fault."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence

from tests.benchmarks.sick_node.client_log import WATCH_WAIT_S, ClientLog
from tests.benchmarks.systems import Figures
from tests.support.histories.history import OK, PUT, READ, Operation

TIMEOUT_MS = 5_000
"""A failed request counts with this latency, however soon it failed."""
MAX_NORMAL_P99_MS = 200
TIMELINE_STEP_S = 0.25


def _latency_ms(operation: Operation) -> float:
    return 1000 * (operation.ended_at - operation.started_at) if operation.outcome == OK else TIMEOUT_MS


def _percentile_ms(operations: Sequence[Operation], percent: int) -> float:
    return sorted(map(_latency_ms, operations))[math.ceil(len(operations) * percent / 100) - 1]


def _find_recovery_time(operations: Sequence[Operation], end: float) -> float:
    """The start of the first fast request from which on the p99 is normal, or `end`."""
    recovered_at, slow_count = end, 0
    for count, operation in enumerate(reversed(operations), 1):
        if _latency_ms(operation) >= MAX_NORMAL_P99_MS:
            slow_count += 1
        elif 100 * slow_count <= count:
            recovered_at = operation.started_at
    return recovered_at


def _count_missing_events(log: ClientLog) -> int:
    """Count the changes in the whole log that a response has shown, and the watch has not."""
    revisions = {each.revision for each in log.operations if each.outcome == OK}
    return len(revisions - {event.revision for event in log.events})


def compute_figures(log: ClientLog, start: float, end: float, sent_count: int) -> Figures:
    """The figures of a fault from `start` to `end`. `sent_count` is how many requests the whole log put on the wire."""
    operations = [each for each in log.operations if start <= each.started_at < end]
    puts = [each for each in operations if each.kind == PUT]
    gets = [each for each in operations if each.kind == READ]
    assert puts, "the client started no put during the fault"
    assert gets, "the client started no get during the fault"
    completed = [each for each in log.operations if each.outcome == OK and start <= each.ended_at < end]
    acked_puts = [each for each in completed if each.kind == PUT]
    event_times = {event.revision: event.received_at for event in log.events}
    write_times = sorted([start, *(put.ended_at for put in acked_puts), end])
    # The program waited in vain for a missing event.
    last_wait_end = end + WATCH_WAIT_S
    deliveries = [(put, event_times.get(put.revision, last_wait_end)) for put in acked_puts]
    return {
        "p50_ms": _percentile_ms(operations, 50),
        "put_p50_ms": _percentile_ms(puts, 50),
        "get_p50_ms": _percentile_ms(gets, 50),
        "p99_ms": _percentile_ms(operations, 99),
        "failed_percent": 100 * sum(each.outcome != OK for each in operations) / len(operations),
        "write_gap_s": max(later - earlier for earlier, later in itertools.pairwise(write_times)),
        "normal_after_s": _find_recovery_time(operations, end) - start,
        "slow_s": (end - start) * sum(_latency_ms(each) >= MAX_NORMAL_P99_MS for each in operations) / len(operations),
        "watch_lag_s": max([0.0, *(received_at - put.ended_at for put, received_at in deliveries)]),
        "put_to_event_s": max((received_at - put.started_at for put, received_at in deliveries), default=end - start),
        "missing_events": _count_missing_events(log),
        "lost_leases": log.lost_lease_count,
        "resent_percent": max(0.0, 100 * (sent_count / len(log.operations) - 1)),
        "ops_per_s": len(completed) / (end - start),
    }


def compute_timeline(log: ClientLog, start: float) -> list[tuple[float, int]]:
    """For each time step, its offset from `start` and the highest latency in ms among its requests."""
    steps = itertools.groupby(log.operations, lambda operation: (operation.started_at - start) // TIMELINE_STEP_S)
    return [(step * TIMELINE_STEP_S, math.ceil(max(map(_latency_ms, operations)))) for step, operations in steps]
