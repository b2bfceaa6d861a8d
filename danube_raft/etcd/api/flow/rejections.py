"""Counts the calls that the port has rejected with `too many requests`, and finds the host that sent most of them."""

from __future__ import annotations

from collections import Counter
from typing import Final

from danube_raft.wire.status import EtcdStatus

PERIOD_S: Final = 300.0
"""A rejection is recent in its own period and in the next."""
MAX_HOSTS: Final = 1_000
"""Beyond this, the hosts with the fewest rejections are forgotten."""


class Rejections:
    """The rejections since the process started."""

    def __init__(self) -> None:
        self._total_count = 0
        self._count_before_period = 0
        self._count_before_previous_period = 0
        self._count_by_host: Counter[str] = Counter()
        self._previous_count_by_host: Counter[str] = Counter()
        self._period_ends_at = 0.0

    def record(self, host: str, count: int = 1) -> None:
        """Count rejected calls of a host."""
        self._total_count += count
        self._count_by_host[host] += count
        if len(self._count_by_host) > MAX_HOSTS:
            self._count_by_host = Counter(dict(self._count_by_host.most_common(MAX_HOSTS // 2)))

    def report(self, now: float) -> EtcdStatus:
        """Return the counts. The periods advance only with these calls."""
        if now >= self._period_ends_at:
            self._period_ends_at = now + PERIOD_S
            self._count_before_previous_period = self._count_before_period
            self._count_before_period = self._total_count
            self._previous_count_by_host = self._count_by_host
            self._count_by_host = Counter()

        recent_count_by_host = self._previous_count_by_host + self._count_by_host
        ((busiest_host, host_count),) = recent_count_by_host.most_common(1) or [("", 0)]
        return {
            "etcd_rejected_calls": self._total_count,
            "etcd_recent_rejected_calls": self._total_count - self._count_before_previous_period,
            "etcd_busiest_host": busiest_host,
            "etcd_busiest_host_rejected_calls": host_count,
        }
