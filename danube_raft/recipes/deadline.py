"""The time limit of a wait."""

from __future__ import annotations

import math
import time

CHECK_INTERVAL_MS = 100
"""How often a wait checks for a lost lease or a stop. A check sends no request."""


class Deadline:
    """The time `wait_ms` from now. None sets no limit."""

    def __init__(self, wait_ms: int | None) -> None:
        self._expires_at = math.inf if wait_ms is None else time.monotonic() + wait_ms / 1_000

    def has_passed(self) -> bool:
        """Whether the wait must stop."""
        return time.monotonic() >= self._expires_at

    def next_check_ms(self) -> int:
        """Return how long the wait may block before its next check."""
        remaining_ms = (self._expires_at - time.monotonic()) * 1_000
        return math.ceil(max(1, min(remaining_ms, CHECK_INTERVAL_MS)))
