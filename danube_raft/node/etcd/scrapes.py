"""Fetches the node's metrics from the supervisor, for `/metrics` on the etcd port.

Concurrent scrapes share one request, and its result is cached briefly. So the supervisor renders the metrics at most
once per CACHE_S, however many clients scrape.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic

from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import MetricsReply, MetricsRequest

CACHE_S = 1.0
TIMEOUT_S = 2.0
"""The supervisor does not respond while it restarts the other processes."""
POLL_S = 0.005
WAITING_MAX = 1_000
"""Scrapes that wait for the supervisor. Further scrapes fail at once."""

OnMetrics = Callable[[bytes | None], None]


class MetricsFetcher:
    """Serves scrapes over the edge to the supervisor, on which nothing else arrives."""

    def __init__(self, edge: LocalEdge) -> None:
        self._edge = edge
        self._waiting: list[OnMetrics] = []
        self._text: bytes | None = None
        self._cached_until = 0.0
        self._in_flight = False
        """Stays set after a timeout, so that requests do not pile up at a stalled supervisor."""

    def fetch(self, on_metrics: OnMetrics) -> None:
        """Call `on_metrics` with the metrics in the Prometheus text format, or with None if they are unavailable."""
        if monotonic() < self._cached_until:
            on_metrics(self._text)
        elif len(self._waiting) >= WAITING_MAX:
            on_metrics(None)
        else:
            self._waiting.append(on_metrics)
            if len(self._waiting) == 1:
                self._request()

    def _request(self) -> None:
        self._receive()  # Discards a reply that came after its timeout.
        if not self._in_flight:
            self._in_flight = True
            self._edge.send([MetricsRequest()])
        self._poll(monotonic() + TIMEOUT_S)

    def _receive(self) -> bytes | None:
        for message in self._edge.receive() or ():
            if isinstance(message, MetricsReply):
                self._in_flight = False
                return message.text
        return None

    def _poll(self, deadline: float) -> None:
        loop, text = asyncio.get_running_loop(), self._receive()
        if text is None and monotonic() < deadline:
            loop.call_later(POLL_S, self._poll, deadline)
            return
        self._text, self._cached_until = text, monotonic() + CACHE_S
        waiting, self._waiting = self._waiting, []
        for on_metrics in waiting:
            loop.call_soon(on_metrics, text)
