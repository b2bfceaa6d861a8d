"""Limits the bytes that a node has proposed and not yet applied, like the congestion window of TCP.

A proposal cannot be withdrawn. Without a limit, an overload would fill the links and the log with writes that commit
only after their clients have given up. The excess therefore waits in `batch_queue.py`, where it can still be rejected.

The window holds what the cluster completes within a *target latency*, which is a fraction of the writes' timeout.
Each applied batch measures that amount by Little's law, whether the bottleneck is a link, a disk or a CPU:

    bytes in flight when it was proposed × target latency / its latency

A light load measures too little, so only a batch that has missed its target shrinks the window.
"""

from __future__ import annotations

INITIAL_WINDOW_BYTES = 1 << 20
MIN_WINDOW_BYTES = 64 << 10
"""If so few bytes are late, their number is not the cause."""
MAX_GROWTH_FACTOR = 4
"""The window grows to at most this multiple of a proven load, because a shaped link passes short bursts unshaped."""
TIMEOUT_TO_TARGET_RATIO = 3
MIN_TARGET_LATENCY_MS = 500
"""Exceeds the round trip between continents, so that a client with a short timeout does not throttle the others."""


class ProposalWindow:
    """The bytes in flight, and their limit."""

    __slots__ = ("limit_bytes", "used_bytes")

    def __init__(self) -> None:
        self.limit_bytes = INITIAL_WINDOW_BYTES
        self.used_bytes = 0

    def has_space(self, size: int) -> bool:
        """Whether a batch of `size` bytes may be proposed. An empty window admits any batch."""
        return not self.used_bytes or self.used_bytes + size <= self.limit_bytes

    def adapt(self, load_bytes: int, latency_ms: int, timeout_ms: int) -> None:
        """Adapt to a batch that was applied `latency_ms` after it had brought the window to `load_bytes`."""
        target_ms = max(timeout_ms // TIMEOUT_TO_TARGET_RATIO, MIN_TARGET_LATENCY_MS)
        capacity_bytes = load_bytes * target_ms // max(latency_ms, 1)
        if latency_ms <= target_ms:
            self.limit_bytes = max(self.limit_bytes, min(capacity_bytes, MAX_GROWTH_FACTOR * load_bytes))
        elif load_bytes > MIN_WINDOW_BYTES:
            self.limit_bytes = max(capacity_bytes, MIN_WINDOW_BYTES)
