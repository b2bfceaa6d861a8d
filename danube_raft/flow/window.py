"""Limits the work in flight to what completes within a target latency, like the congestion window of TCP.

Each completion measures that amount by Little's law, whether the bottleneck is a CPU, a link or a disk:

    load when the work started × target latency / its latency

A light load measures too little, so only work that has missed its target shrinks the window.
"""

from __future__ import annotations

import math
from typing import Final

MAX_GROWTH_FACTOR: Final = 3
"""The window grows to at most this multiple of a proven load, because a short burst may pass a bottleneck unslowed."""


class Window:
    """The owner adds to `used`, subtracts from it, and starts work while it is below `limit`."""

    __slots__ = ("limit", "maximum", "minimum", "used")

    def __init__(self, initial: float, minimum: float, maximum: float = math.inf) -> None:
        self.used = 0
        self.minimum = minimum
        self.maximum = maximum
        self.limit = min(initial, maximum)

    def adapt(self, load: float, latency: float, target: float) -> None:
        """Record that work has taken `latency`, which is positive, with `load` in flight at its start."""
        capacity = load * target / latency
        if latency <= target:
            capacity = max(self.limit, min(capacity, MAX_GROWTH_FACTOR * load))
        self.limit = min(max(capacity, self.minimum), self.maximum)
