"""Limits the calls that the port has started and not completed, like the congestion window of TCP.

A started call has cost its CPU time, and delays every later call in the node. The window therefore holds what the node
completes within a *target latency*. One call at a time measures that amount by Little's law:

    load when it started × target latency / its latency

Invariant: the window has no limit unless the port is *congested*, which means that many calls are waiting or that calls
were lost. It then shrinks to what the node accepts, and further only if a call is late because of the calls before it:

- While this process has CPU time to spare, a late call is waiting for a disk, a link or an election. The node's own
  window handles those (`proposal_window.py`), so this one stays open.
- A node that is short of CPU needs large batches, and fewer calls would not complete sooner. Late calls therefore
  leave the window at least `MIN_BATCH_LIMIT`.
- The *base latency* is the latency without a load. The target is a multiple of it.
- If a call is as late in the smaller window, the load was not the cause. Its latency then counts as the base.

A connection that has less than an equal share of the window may always start a call. Its cheap calls would otherwise
run at the pace of another connection's expensive calls. The load can thus reach twice the limit.
"""

from __future__ import annotations

import math
from typing import Final

from danube_raft.etcd.grpc.exchange import Exchange
from danube_raft.node.system.host import cpu_times

BYTES_PER_LOAD_UNIT: Final = 8 << 10
"""A call is a load of 1, plus 1 for each such part of its message. The node's queue has about this ratio of limits."""
MIN_LIMIT: Final = 4
MIN_BATCH_LIMIT: Final = 256
TIMING_CHOICE_S: Final = 0.1
"""Calls often start in a group. The last one is timed, because it has the whole load before it."""
TARGET_LATENCY_S: Final = 0.6
"""With less, the batches get too small for nodes that are short of CPU."""
MIN_TARGET_LATENCY_S: Final = 0.25
PATIENCE_DIVISOR: Final = 4
"""Once calls are lost, the target is at most this fraction of their patience (`patience.py`)."""
BASE_LATENCY_FACTOR: Final = 2.5
LATE_FACTOR: Final = 1.5
"""Between the target and this multiple of it, the window stays as it is."""
MAX_BUSY_FRACTION: Final = 0.3
"""The process has CPU time to spare if it runs, or waits for a CPU, for less than this fraction of the time."""
CPU_SAMPLE_INTERVAL_S: Final = 0.25
IMPROVED_LATENCY_FRACTION: Final = 0.8
MAX_GROWTH_FACTOR: Final = 3
OVERLOAD_GROWTH_FACTOR: Final = 1.1
"""Applies after calls were lost, and for `FULL_NODE_MEMORY_S` after the node has rejected a call."""
FULL_NODE_MEMORY_S: Final = 5.0


class Slot:
    """A started call in the window."""

    __slots__ = ("exchange", "load", "load_before", "started_at")

    exchange: Exchange
    load: int
    load_before: int
    """The load of the other calls when it started."""
    started_at: float


class CallWindow:
    """The load of the started calls, and its limit."""

    def __init__(self) -> None:
        self.limit = math.inf
        self.load = 0
        self._load_by_connection: dict[object, int] = {}
        self._node_full_until = 0.0

        self.timed_slot: Slot | None = None
        """The call whose latency is being measured."""
        self._timing_choice_ends_at = 0.0
        self._cpu_sampled_at = 0.0
        self._sampled_busy_ns = 0

        self._base_latency_s = 0.0
        self._late_latency_s = math.inf
        """The latency for which the window last shrank. It is infinite once a call has been in time."""
        self._late_load = 0
        """The load at that time."""

    def reset(self) -> None:
        """Forget what has made the window shrink."""
        self.limit = math.inf
        self._late_latency_s = math.inf

    def get_load(self, connection: object) -> int:
        """The load of a connection's calls."""
        return self._load_by_connection.get(connection, 0)

    def is_below_share(self, connection: object, waiting_connection_count: int) -> bool:
        """Whether another call would leave this connection within an equal share of the window."""
        own_load = self._load_by_connection.get(connection, 0)
        connection_count = max(len(self._load_by_connection), waiting_connection_count)
        if not own_load:
            connection_count += 1
        return (own_load + 1) * connection_count <= self.limit

    def enter(self, slot: Slot, exchange: Exchange, now: float) -> None:
        """Add a call that starts now, and fill in its new slot, which saves every call a constructor."""
        slot.exchange = exchange
        slot.load = load = 1 + exchange.message_bytes // BYTES_PER_LOAD_UNIT
        slot.load_before = load_before = self.load
        slot.started_at = now
        self.load = load_before + load
        connection = exchange.connection
        self._load_by_connection[connection] = self._load_by_connection.get(connection, 0) + load

        # A call that starts only because of its share is not typical of the load.
        timed_slot = self.timed_slot
        if timed_slot is None:
            if load_before < self.limit:
                self._start_timing(slot)
        elif now < self._timing_choice_ends_at and timed_slot.load_before < load_before < self.limit:
            self.timed_slot = slot

    def _start_timing(self, slot: Slot) -> None:
        now = slot.started_at
        self.timed_slot = slot
        self._timing_choice_ends_at = now + TIMING_CHOICE_S
        if now >= self._cpu_sampled_at + CPU_SAMPLE_INTERVAL_S:
            self._cpu_sampled_at = now
            self._sampled_busy_ns = sum(cpu_times())

    def has_spare_cpu(self, now: float) -> bool:
        """Whether this process has been mostly idle since about the start of the timed call."""
        busy_s = (sum(cpu_times()) - self._sampled_busy_ns) / 1e9
        return busy_s < MAX_BUSY_FRACTION * (now - self._cpu_sampled_at)

    def leave(self, slot: Slot, has_succeeded: bool, now: float) -> bool:
        """Remove a call. Returns whether it was the timed call, for which `adapt` may follow."""
        connection = slot.exchange.connection
        self.load -= slot.load
        if remaining_load := self._load_by_connection[connection] - slot.load:
            self._load_by_connection[connection] = remaining_load
        else:
            del self._load_by_connection[connection]

        # The first call of a burst shares its batch with the calls after it, so it was not alone.
        if has_succeeded and (now - slot.started_at < self._base_latency_s or not (self.load or slot.load_before)):
            self._base_latency_s = now - slot.started_at

        if slot is not self.timed_slot:
            return False
        self.timed_slot = None
        return True

    def record_node_full(self, backlog_load: int, now: float) -> None:
        """Shrink to what the node has accepted."""
        self.limit = max(MIN_LIMIT, min(self.limit, self.load - backlog_load))
        self._node_full_until = now + FULL_NODE_MEMORY_S

    def adapt(self, slot: Slot, patience_s: float, now: float, *, has_succeeded: bool) -> None:
        """Adapt to the timed call, while the port is congested. The latency of a lost call is only a lower bound."""
        latency_s = max(now - slot.started_at, 1e-6)
        load = slot.load_before + slot.load
        is_overloaded = patience_s < math.inf
        queue_target_s = max(MIN_TARGET_LATENCY_S, min(TARGET_LATENCY_S, patience_s / PATIENCE_DIVISOR))
        # Once calls are lost, a queue must add little to a base latency that takes much of their patience.
        max_base_target_s = max(LATE_FACTOR * self._base_latency_s, patience_s / 3)
        target_s = max(queue_target_s, min(BASE_LATENCY_FACTOR * self._base_latency_s, max_base_target_s))
        is_late = latency_s > LATE_FACTOR * target_s and slot.load_before > 0
        if not is_late and self.limit == math.inf:
            return

        is_node_full = now < self._node_full_until
        if self.has_spare_cpu(now):
            # The excess of an overload must stay here, where it can be rejected, and not move to the backlog.
            # Only where rounds are slow would another user wait long for the window to grow.
            is_capped = is_node_full and (is_overloaded or target_s == queue_target_s)
            self._grow(OVERLOAD_GROWTH_FACTOR * min(load, self.limit) if is_capped else math.inf)
        elif is_late and has_succeeded and latency_s >= IMPROVED_LATENCY_FRACTION * self._late_latency_s:
            self._base_latency_s = latency_s
            self._grow(self._late_load)
        elif is_late:
            # Lost calls leave the window sooner than they could have been served.
            capacity = load * target_s / latency_s / (1 if has_succeeded else 2)
            self._shrink(capacity, load, latency_s)
        elif has_succeeded:
            is_cautious = is_node_full or (is_overloaded and target_s == queue_target_s)
            max_growth = OVERLOAD_GROWTH_FACTOR if is_cautious else MAX_GROWTH_FACTOR
            self._grow(min(load, self.limit) * min(target_s / latency_s, max_growth))

    def _shrink(self, capacity: float, load: int, latency_s: float) -> None:
        self.limit = min(self.limit, max(capacity, MIN_BATCH_LIMIT))
        self._late_load = load
        self._late_latency_s = latency_s

    def _grow(self, capacity: float) -> None:
        self.limit = max(self.limit, capacity)
        self._late_latency_s = math.inf
