"""Batching for the etcd process: requests wait for each other, but only while the host is short of CPU.

However small it is, each batch of writes or linearizable reads costs about a dozen event-loop iterations across the
cluster. With idle CPUs, small batches are fastest because they keep all processes busy. On an overloaded host that
overhead takes CPU time from the requests, so larger batches are faster. Writes and reads have separate windows.

- Each request that was in flight with the last batch counts as one client, which will probably send again.
- A batch is sent when most of these clients have sent their next request.
- Requests may be stuck, so the client count is capped below twice the size of the last batch. After a batch of one
  request, nothing waits.
- The wait grows with the number of clients and with the CPU contention, up to `max_wait_s`.
- Larger batches shorten only the time that requests spend in queues, not the network round trip or the fsync. The *base
  latency* is the lowest latency of a request. Above `FAST_NETWORK_LATENCY_S`, the clients in flight return only after a
  round trip, and waiting for them would leave the CPUs idle. The wait is then capped at a fraction of the base latency.
- The leader or the network can change, so the base is measured again in each term and with each request that is alone
  in flight. It does not expire otherwise, because under sustained load every sample includes queueing.
- The wait is measured from the last batch, so the first request after an idle period is sent immediately.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

CPU_CONTENTION_THRESHOLD: Final = 0.3
"""Below this contention, batches do not wait."""
WAIT_PER_CLIENT_S: Final = 0.004
"""The wait per additional client, which is multiplied by the contention in excess of `CPU_CONTENTION_THRESHOLD`."""
CLIENT_FRACTION_TO_WAIT_FOR: Final = 0.6
"""The share of the clients that a batch waits for. The last ones may not return."""
CPU_SAMPLE_INTERVAL_S: Final = 0.1
FAST_NETWORK_LATENCY_S: Final = 0.02
SLOW_NETWORK_WRITE_WAIT_FRACTION: Final = 0.5
"""With less, per-batch overhead keeps the CPUs saturated. With more, the wait exceeds the queueing that it saves."""
SLOW_NETWORK_READ_WAIT_FRACTION: Final = 0.0
"""A batch of reads needs no log entry, so it saves too little to be worth any wait on a slow network."""

CpuTimes = Callable[[], tuple[int, int]]
"""Returns this thread's CPU time and its run-queue wait time."""


class BatchWindow:
    """Decides how long the next batch waits, and for how many requests."""

    def __init__(self, max_wait_s: float, slow_network_wait_fraction: float, cpu_times: CpuTimes) -> None:
        self.target_size = 0
        """The number of requests at which the next batch is sent immediately."""
        self.closes_at = 0.0
        """The deadline for sending the next batch."""
        self._max_wait_s = max_wait_s
        self._slow_network_wait_fraction = slow_network_wait_fraction
        self._read_cpu_times = cpu_times
        self._client_count = 0
        self._cpu_contention = 0.0
        self._last_cpu_times = cpu_times()
        self._next_measurement_at = 0.0
        self._base_latency_s = 0.0
        self._base_latency_term = -1

    def record_latency(self, latency_s: float, term: int, was_alone: bool = False) -> None:
        """Record the time from sending a batch to the response to one of its requests."""
        if latency_s < self._base_latency_s or was_alone or term != self._base_latency_term:
            self._base_latency_s = latency_s
            self._base_latency_term = term

    def record_in_flight(self, in_flight_count: int) -> None:
        """Record the number of requests in flight. The maximum between two batches is used."""
        self._client_count = max(self._client_count, in_flight_count)

    def record_batch(self, batch_size: int, now: float) -> None:
        """Record that a batch of `batch_size` requests was sent, and open the window for the next batch."""
        client_count = min(self._client_count, 2 * batch_size - 1)
        self._client_count = 0

        wait_s = 0.0
        if client_count > 1:
            excess_contention = self._measure_cpu_contention(now) - CPU_CONTENTION_THRESHOLD
            wait_s = min(self._max_wait_s, WAIT_PER_CLIENT_S * (client_count - 1) * excess_contention)
            if self._base_latency_s > FAST_NETWORK_LATENCY_S:
                wait_s = min(wait_s, self._slow_network_wait_fraction * self._base_latency_s)

        self.target_size = math.ceil(CLIENT_FRACTION_TO_WAIT_FOR * client_count) if wait_s > 0 else 0
        self.closes_at = now + wait_s

    def _measure_cpu_contention(self, now: float) -> float:
        """Return the contention: the fraction of this thread's runnable time that it spent waiting for a CPU."""
        if now >= self._next_measurement_at:
            self._next_measurement_at = now + CPU_SAMPLE_INTERVAL_S
            last_run_ns, last_wait_ns = self._last_cpu_times
            self._last_cpu_times = self._read_cpu_times()
            total_run_ns, total_wait_ns = self._last_cpu_times
            run_ns = total_run_ns - last_run_ns
            wait_ns = total_wait_ns - last_wait_ns
            self._cpu_contention = wait_ns / (run_ns + wait_ns) if min(run_ns, wait_ns) > 0 else 0.0
        return self._cpu_contention
