"""Latency statistics: a histogram for Prometheus, and recent samples for `diagnostics`.

Handlers do not read clocks, so the owner measures durations with an injected stopwatch. It records one observation per
fsync or per batch, not per request.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable

from danube_raft.wire.status import HistogramCounts

Stopwatch = Callable[[], int]
"""Returns nanoseconds since an arbitrary origin. Only differences are meaningful."""

Durations = tuple[int, float, float]
"""A summary of durations: (count, sum in ms, maximum in ms)."""

BUCKET_BOUNDS_S = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
"""Upper bounds of the buckets in seconds. One more bucket counts longer durations."""

_BUCKET_BOUNDS_NS = tuple(round(bound * 1_000_000_000) for bound in BUCKET_BOUNDS_S)


def null_stopwatch() -> int:
    """A stopwatch that does not run, for tests and the simulator: durations mean nothing in virtual time."""
    return 0


class Histogram:
    """Counts durations of one kind in buckets."""

    def __init__(self) -> None:
        self._bucket_counts = [0] * (len(BUCKET_BOUNDS_S) + 1)
        self._sum_ns = 0
        self._max_ns = 0
        self._totals_at_last_summary = (0, 0)
        """The count and the sum at the last `summarize_recent`."""

    def observe(self, duration_ns: int, count: int = 1) -> None:
        """Record a duration `count` times. The upper bound of a bucket is inclusive."""
        self._bucket_counts[bisect_left(_BUCKET_BOUNDS_NS, duration_ns)] += count
        self._sum_ns += duration_ns * count
        if duration_ns > self._max_ns:  # noqa: PLR1730 -- without a call
            self._max_ns = duration_ns

    def summarize_recent(self) -> Durations:
        """Summarise the durations recorded since the last call."""
        total_count = sum(self._bucket_counts)
        previous_count, previous_sum_ns = self._totals_at_last_summary
        recent_sum_ns = self._sum_ns - previous_sum_ns
        recent_max_ns = self._max_ns

        self._totals_at_last_summary = (total_count, self._sum_ns)
        self._max_ns = 0
        return total_count - previous_count, round(recent_sum_ns / 1e6, 2), round(recent_max_ns / 1e6, 2)

    def report(self) -> HistogramCounts:
        """For the status report: the count of each bucket (one more than there are bounds) and the sum in seconds."""
        return {"counts": list(self._bucket_counts), "sum_s": self._sum_ns / 1_000_000_000}


SAMPLE_INTERVAL_MS = 5_000
MAX_SAMPLES = 120


class Samples:
    """Ten minutes of samples, one row every few seconds, so that the web UI can show a fault after the fact."""

    def __init__(self) -> None:
        self._timestamped_samples: deque[tuple[int, tuple[float, ...]]] = deque(maxlen=MAX_SAMPLES)

    def is_due(self, now: int) -> bool:
        """Whether it is time for another row."""
        if not self._timestamped_samples:
            return True
        sampled_at, _ = self._timestamped_samples[-1]
        return now - sampled_at >= SAMPLE_INTERVAL_MS

    def add(self, now: int, *values: float) -> None:
        self._timestamped_samples.append((now, values))

    def report(self, now: int) -> list[tuple[float, ...]]:
        """Return the rows, oldest first. The first field of each row is its age in ms."""
        return [(now - sampled_at, *values) for sampled_at, values in self._timestamped_samples]
