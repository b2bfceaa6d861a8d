"""Fetches the node's metrics from the supervisor, for `/metrics` on the etcd port.

Concurrent scrapes share one request, and its result is cached briefly. So the supervisor renders the metrics at most
once per CACHE_TTL_S, however many clients scrape.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic

from danube_raft.node.transport.local_edge import LocalEdge
from danube_raft.wire.local import MetricsReply, MetricsRequest

CACHE_TTL_S = 1.0
TIMEOUT_S = 2.0
"""The supervisor does not respond while it restarts the other processes."""
POLL_INTERVAL_S = 0.005
MAX_WAITING_SCRAPES = 1_000
"""Scrapes that wait for the supervisor. Further scrapes fail at once."""

OnMetrics = Callable[[bytes | None], None]


class MetricsFetcher:
    """Serves scrapes over the edge to the supervisor, on which nothing else arrives."""

    def __init__(self, edge: LocalEdge) -> None:
        self._supervisor_edge = edge
        self._waiting_callbacks: list[OnMetrics] = []
        self._cached_text: bytes | None = None
        self._cached_until = 0.0
        self._is_request_in_flight = False
        """Stays set after a timeout, so that requests do not pile up at a stalled supervisor."""

    def fetch(self, on_metrics: OnMetrics) -> None:
        """Call `on_metrics` with the metrics in the Prometheus text format, or with None if they are unavailable."""
        if monotonic() < self._cached_until:
            on_metrics(self._cached_text)
        elif len(self._waiting_callbacks) >= MAX_WAITING_SCRAPES:
            on_metrics(None)
        else:
            self._waiting_callbacks.append(on_metrics)
            if len(self._waiting_callbacks) == 1:
                self._request_metrics()

    def _request_metrics(self) -> None:
        self._receive()  # Discards a reply that came after its timeout.
        if not self._is_request_in_flight:
            self._is_request_in_flight = True
            self._supervisor_edge.send([MetricsRequest()])
        self._poll(monotonic() + TIMEOUT_S)

    def _receive(self) -> bytes | None:
        for message in self._supervisor_edge.receive() or ():
            if isinstance(message, MetricsReply):
                self._is_request_in_flight = False
                return message.text
        return None

    def _poll(self, deadline: float) -> None:
        loop = asyncio.get_running_loop()
        text = self._receive()
        if text is None and monotonic() < deadline:
            loop.call_later(POLL_INTERVAL_S, self._poll, deadline)
            return

        self._cached_text = text
        self._cached_until = monotonic() + CACHE_TTL_S
        callbacks = self._waiting_callbacks
        self._waiting_callbacks = []
        for on_metrics in callbacks:
            loop.call_soon(on_metrics, text)
