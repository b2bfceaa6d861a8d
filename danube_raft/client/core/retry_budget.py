"""Bounds the retries and hedges that a client sends merely because a response is late. No I/O.

Like the retry budgets of Finagle and gRPC, it grows with successes, so duplicates remain a small share of the useful
work. It counts bytes, and starts with only enough for small requests, because every new client brings a new budget.

Some costs are known only afterwards, such as the size of a response, so the balance can be negative. The debt is
bounded, because it keeps the client at a slow node. Threads share the budget without a lock. A lost update costs or
saves one retry.
"""

from __future__ import annotations

import math

INITIAL_BALANCE_BYTES = 64 << 10
MAX_BALANCE_BYTES = 2 << 20
RETRY_SHARE = 1 / 20
"""The part of its cost that a successful request earns."""
REQUEST_OVERHEAD_BYTES = 512
"""A request costs this much more than its size, because even an empty request is work for a node."""
RECOVERY_HALF_LIFE_MS = 40_000
"""A balance below the initial balance recovers with time, for clients that send few requests."""


class RetryBudget:
    """The retry budget of one client."""

    def __init__(self) -> None:
        self._balance_bytes: float = INITIAL_BALANCE_BYTES
        self._recovered_at = -math.inf

    def deposit(self, size_bytes: float) -> None:
        """Add to the balance. The limit is applied when the balance is read."""
        self._balance_bytes += size_bytes

    def read_balance(self, now: float) -> float:
        """Return the bytes that may be spent now."""
        balance = min(self._balance_bytes, MAX_BALANCE_BYTES)
        if balance < INITIAL_BALANCE_BYTES:
            half_lives = max(0.0, now - self._recovered_at) / RECOVERY_HALF_LIFE_MS
            balance = INITIAL_BALANCE_BYTES - (INITIAL_BALANCE_BYTES - balance) * 0.5**half_lives
        self._balance_bytes = balance
        self._recovered_at = now
        return balance

    def spend(self, size_bytes: int, now: float) -> None:
        """Count a cost, even if the balance does not cover it."""
        self._balance_bytes = max(self.read_balance(now) - size_bytes, -INITIAL_BALANCE_BYTES)
