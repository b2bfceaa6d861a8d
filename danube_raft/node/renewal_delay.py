"""How long a lease renewal may wait for other renewals, because a log entry costs far more than a command in it.

    delay ≤ idle time / 10          since the previous renewal on its connection
    delay ≤ remaining time / 4      until the request's deadline, or until half of the TTL has passed

A client that renews in a closed loop is never idle, so it never waits, even if it cycles through many leases. A renewal
waits before it is proposed, and gets its response after it is applied, so a delay never shortens a lease.

The etcd port applies the rule to its clients (`etcd/api/lease.py`), which the kv-server cannot distinguish. The
kv-server applies it to its own connections (`kv_server/data/renewals.py`).
"""

from __future__ import annotations

IDLE_TIME_DIVISOR = 10
REMAINING_TIME_DIVISOR = 4
MIN_SPARE_TIME_MS = 500
"""With less idle time or remaining time, a renewal does not wait at all."""
MAX_LONE_HOLDS = 2
"""Holding pauses after this many consecutive holds that no renewal has joined. A single one happens by chance."""
PAUSE_PER_HOLD = 10
"""The length of that pause, as a multiple of the last hold."""


def choose_renewal_delay_ms(idle_ms: float, remaining_ms: float) -> int:
    """Return the longest delay that a renewal tolerates."""
    if idle_ms < MIN_SPARE_TIME_MS or remaining_ms < MIN_SPARE_TIME_MS:
        return 0
    return int(min(idle_ms / IDLE_TIME_DIVISOR, remaining_ms / REMAINING_TIME_DIVISOR))


class HoldBackoff:
    """Stops holding renewals while no others join them.

    A closed loop over many connections looks idle on each of them, and every hold adds to the idle time of the others.
    """

    def __init__(self) -> None:
        self._lone_hold_count = 0
        self._paused_until = 0.0

    def try_hold(self, delay: float, now: float, *, joins_hold: bool) -> bool:
        """Record a renewal, and return whether it may wait for `delay`, which is in the unit of `now`."""
        if joins_hold:
            self._lone_hold_count = 0
            self._paused_until = 0.0
            return True
        if not delay or now < self._paused_until:
            return False
        self._lone_hold_count += 1
        if self._lone_hold_count >= MAX_LONE_HOLDS:
            self._paused_until = now + delay + PAUSE_PER_HOLD * delay
        return True
