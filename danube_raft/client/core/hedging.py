"""When a slow request is also sent to a second node (Dean and Barroso, "The Tail at Scale", 2013). No I/O.

- The *hedge delay* is a multiple of the mean latency of similar requests, so distance, load and slow disks on all nodes
  raise it.
- Hedges are paced, because one hedge is enough to find a faster node. Only the requests that still wait at a node that
  the client has left are hedged without pacing.
- A budget bounds the hedges: hedges ≤ MAX_BUDGET + responses / RESPONSES_PER_HEDGE + time / BUDGET_INTERVAL_MS.
  They also count towards `retry_budget.py`, as do the earlier writes that a write takes along (`write_order.py`).
- A mean would also adapt to a slow node. The delay is therefore *held* for some seconds after a hedge, and an
  occasional *comparison* hedges a request after the minimum delay.

Threads share this state without a lock. A lost update costs or saves one hedge, and never affects an outcome.
"""

from __future__ import annotations

import math
from enum import StrEnum, auto

from danube_raft.wire.client import LINEARIZABLE
from danube_raft.wire.codec import WireArray
from danube_raft.wire.key_operations import DeleteOp, PutOp, PutWithTtlOp
from danube_raft.wire.operations import OPERATIONS
from danube_raft.wire.transactions import TxnOp

DELAY_MIN_MS = 50
"""A client moves only to a node that is faster by at least this much, which prevents flapping."""
SCAN_DELAY_MIN_MS = 150
"""Leaves time for a full page, because the size of a response is unknown in advance."""
INITIAL_DELAY_MS = 250
DELAY_FACTOR = 3
SAMPLE_WEIGHT = 1 / 8
MAX_HEDGED_REQUEST_BYTES = 64 << 10

HEDGE_INTERVAL_MS = 500
HOLD_MS = 5_000
"""A slow leader slows all nodes, so no hedge wins before it has been replaced. The hold outlasts that."""
COMPARISON_INTERVAL_MS = 10_000
COMPARISON_INTERVAL_RESPONSES = 300
"""A comparison is due when both intervals have passed since the last hedge, and before the first hedge."""

MAX_BUDGET = 20
PACED_RESERVE = HOLD_MS // HEDGE_INTERVAL_MS
"""The part of the budget that only paced hedges may use."""
RESPONSES_PER_HEDGE = 200
BUDGET_INTERVAL_MS = 10_000
"""The budget also grows with time, for clients that send few requests."""


class LatencyKind(StrEnum):
    """The name of a `LatencyClass`. `operation_traits.py` has the kind of each operation."""

    WRITE = auto()
    KEY_READ = auto()
    """A read of one key. A linearizable one counts as a quorum read."""
    QUORUM_READ = auto()
    SCAN = auto()


class LatencyClass:
    """Requests that take a similar time."""

    __slots__ = ("held_delay_ms", "held_until", "mean_ms", "min_delay_ms")

    def __init__(self, min_delay_ms: float) -> None:
        self.min_delay_ms = min_delay_ms
        self.mean_ms: float | None = None
        self.held_delay_ms = 0.0
        self.held_until = -math.inf

    @property
    def delay_ms(self) -> float:
        """The hedge delay that follows from the mean."""
        return INITIAL_DELAY_MS if self.mean_ms is None else max(self.min_delay_ms, DELAY_FACTOR * self.mean_ms)

    def hold_delay(self, now: float) -> None:
        """Keep the delay from rising. Once the latency has doubled, further hedges do not extend the hold."""
        if now >= self.held_until:
            self.held_delay_ms = self.delay_ms
        if self.mean_ms is not None and self.delay_ms <= 2 * self.held_delay_ms:
            self.held_until = now + HOLD_MS


class Hedging:
    """The latencies and the hedge budget of one client."""

    def __init__(self) -> None:
        self.hedge_count = 0
        self._key_reads = LatencyClass(DELAY_MIN_MS)
        self._quorum_reads = LatencyClass(DELAY_MIN_MS)
        self._class_by_kind = {
            LatencyKind.WRITE: LatencyClass(DELAY_MIN_MS),
            LatencyKind.KEY_READ: self._key_reads,
            LatencyKind.QUORUM_READ: self._quorum_reads,
            LatencyKind.SCAN: LatencyClass(SCAN_DELAY_MIN_MS),
        }
        self._last_hedge_at = -math.inf
        self._budget_after_hedge = 0.0
        self._responses_since_hedge = COMPARISON_INTERVAL_RESPONSES

    def classify(self, kind: LatencyKind, consistency: str | None) -> LatencyClass:
        """Return the class of a request."""
        latency_class = self._class_by_kind[kind]
        if latency_class is self._key_reads and consistency == LINEARIZABLE:
            return self._quorum_reads
        return latency_class

    def select_delay_ms(self, latency_class: LatencyClass, now: float) -> float:
        """Return the hedge delay of a request that is sent now."""
        is_comparison_due = (
            self._responses_since_hedge >= COMPARISON_INTERVAL_RESPONSES
            and now - self._last_hedge_at >= COMPARISON_INTERVAL_MS
        )
        if is_comparison_due and latency_class.mean_ms is not None:
            return latency_class.min_delay_ms
        if now < latency_class.held_until:
            return min(latency_class.delay_ms, latency_class.held_delay_ms)
        return latency_class.delay_ms

    def record_latency(self, latency_class: LatencyClass, latency_ms: float) -> None:
        """Record how long the successful attempt of a request took."""
        mean_ms = latency_class.mean_ms
        latency_class.mean_ms = latency_ms if mean_ms is None else mean_ms + SAMPLE_WEIGHT * (latency_ms - mean_ms)
        self._responses_since_hedge += 1

    def try_spend(self, now: float, is_paced: bool) -> bool:
        """Count a hedge, if the budget and the pacing allow it."""
        elapsed_ms = now - self._last_hedge_at
        earned_hedges = self._responses_since_hedge / RESPONSES_PER_HEDGE + elapsed_ms / BUDGET_INTERVAL_MS
        budget = min(self._budget_after_hedge + earned_hedges, MAX_BUDGET) - 1
        min_budget = 0 if is_paced else PACED_RESERVE
        is_too_soon = is_paced and elapsed_ms < HEDGE_INTERVAL_MS
        if budget < min_budget or is_too_soon:
            return False

        self._budget_after_hedge = budget
        self._last_hedge_at = now
        self._responses_since_hedge = 0
        self.hedge_count += 1
        for latency_class in self._class_by_kind.values():
            latency_class.hold_delay(now)
        return True


def has_omitted_records(op_name: str, args: WireArray, values: WireArray) -> bool:
    """Whether the result of a write lacks records that were too large to cache for a duplicate (`kv/sessions.py`).

    `compare_and_swap` reads such a record again (`comparison.py`).
    """
    if op_name == "txn":
        return TxnOp.read_result(values).step_results is None

    op = OPERATIONS[op_name].parse(args)
    if isinstance(op, PutOp) and op.prev:
        put_result = op.read_result(values)
        return put_result.previous is None and put_result.version > 1
    if isinstance(op, PutWithTtlOp) and op.prev:
        ttl_result = op.read_result(values)
        return ttl_result.previous is None and (ttl_result.version > 1 or ttl_result.renewed)
    if isinstance(op, DeleteOp) and op.prev:
        delete_result = op.read_result(values)
        return delete_result.previous is None and delete_result.removed_count > 0
    return False
