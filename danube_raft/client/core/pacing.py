"""Keeps a fleet of clients from overloading its nodes with timers and reconnects. No I/O.

- A node with many clients announces a longer heartbeat interval. The excess is the *slack*, which the client adds to
  the timers of its watches. A quarter of it is the *grace*, by which a response may be later than usual.
- An *outage* lasts from when every endpoint has failed until any responds. All requests and watches then take turns to
  connect, after a random delay that grows with the outage. A failover is no outage, and takes no turn.
- Turns are not fair, so every response must end the outage, even a rejection of the access key. Otherwise the
  waiters that get no turn would never learn of it.
- Shortly before its deadline, a request has a *last turn*, which lasts until every endpoint has failed again.

Threads share this state without a lock. A race costs one more connection attempt, or one more delay.
"""

from __future__ import annotations

import math
from random import Random
from typing import NamedTuple

from danube_raft.wire.watch_operations import HEARTBEAT_INTERVAL_MS, MAX_HEARTBEAT_INTERVAL_MS

ANNOUNCEMENT_LIFETIME_MS = 60_000
"""An announcement outlasts a failover, because the other clients move too."""
TURN_DELAY_MIN_MS = 200
MAX_TURN_DELAY_MS = 2_000
"""Bounds of the delay between turns, before the grace is added and jitter takes off up to half."""
TURN_DELAY_GROWTH_FRACTION = 0.5
"""The delay grows by this fraction of the time that the outage has lasted."""
LAST_TURN_MS = 450
"""The time from a last turn to the deadline, which covers the connect timeouts of two endpoints."""
TURN_POLL_INTERVAL_MS = 200
"""A waiter notices within this time that the turn of another has ended the outage."""
SHORTAGE_LOG_INTERVAL_MS = 60_000
"""A client logs a lack of descriptors at most this often, however many of its watches it affects."""


class Outage(NamedTuple):
    """The schedule of the connection attempts while no endpoint responds."""

    started_at: float
    previous_turn_at: float
    turn_delay_ms: float
    """The time from the previous turn to the next."""


class Pacing:
    """The slack and the outage of one client."""

    def __init__(self) -> None:
        self.outage: Outage | None = None
        self.failed_at_by_index: dict[int, float] = {}
        """When each endpoint last failed, since the last response of any endpoint."""
        self.announced_slack_ms = 0
        """The slack, even if it has expired. While this is 0, callers can skip `slack_ms` and `grace_ms`."""
        self._slack_expires_at = 0.0
        self._shortage_logged_at = -math.inf

    def try_log_shortage(self, now: float) -> bool:
        """Return whether the caller must log that it cannot open a socket."""
        if now < self._shortage_logged_at + SHORTAGE_LOG_INTERVAL_MS:
            return False
        self._shortage_logged_at = now
        return True

    def record_interval(self, interval_ms: int, now: float) -> None:
        """Record the heartbeat interval that a node has announced."""
        slack_ms = max(0, min(interval_ms, MAX_HEARTBEAT_INTERVAL_MS) - HEARTBEAT_INTERVAL_MS)
        # The first clients to arrive at a node must not lose their slack, because the others follow.
        if slack_ms >= self.slack_ms(now):
            self.announced_slack_ms = slack_ms
            self._slack_expires_at = now + ANNOUNCEMENT_LIFETIME_MS

    def slack_ms(self, now: float) -> int:
        """Return the slack, or 0 if it has expired."""
        return self.announced_slack_ms if now < self._slack_expires_at else 0

    def grace_ms(self, now: float) -> int:
        """Return how much longer than usual a response or a connection may take."""
        return self.slack_ms(now) // 4

    def record_failure(self, index: int, endpoint_count: int, rng: Random, now: float) -> None:
        """Record that a connection to an endpoint was refused or lost."""
        self.failed_at_by_index[index] = now
        if len(self.failed_at_by_index) >= endpoint_count and self.outage is None:
            self._start_turn(now, rng, now)

    def end_outage(self) -> None:
        """Forget all failures."""
        self.outage = None
        self.failed_at_by_index.clear()

    def take_turn(
        self, rng: Random, now: float, max_delay_ms: float = math.inf, deadline: float = math.inf
    ) -> float | None:
        """Return None if the caller may connect, or when to call again. `max_delay_ms` is for a short timeout."""
        outage = self.outage
        if outage is None:
            return None
        turn_at = self._next_turn_at(outage, now, max_delay_ms, deadline)
        if now < turn_at:
            return min(turn_at, now + TURN_POLL_INTERVAL_MS)

        if now > turn_at + MAX_TURN_DELAY_MS + self.grace_ms(now):
            # The client was idle, so its failures are outdated.
            self.end_outage()
        else:
            self._start_turn(outage.started_at, rng, now)
        return None

    def _next_turn_at(self, outage: Outage, now: float, max_delay_ms: float, deadline: float) -> float:
        """Return the time of the next regular turn, or of the caller's last turn if that is earlier."""
        turn_at = outage.previous_turn_at + min(outage.turn_delay_ms, max_delay_ms)
        last_turn_at = deadline - min(LAST_TURN_MS, max_delay_ms)
        # Another thread may change the failures, so this reads a copy.
        oldest_failure_at = min(self.failed_at_by_index.copy().values(), default=now)
        is_last_turn_over = oldest_failure_at >= last_turn_at
        if not is_last_turn_over:
            turn_at = min(turn_at, last_turn_at)
        return turn_at

    def _start_turn(self, outage_started_at: float, rng: Random, now: float) -> None:
        """Record that a turn starts now, and draw the delay of the next turn."""
        if now < self._slack_expires_at:
            # The slack outlasts the outage, because the whole fleet returns at its end.
            self._slack_expires_at = now + ANNOUNCEMENT_LIFETIME_MS
        outage_ms = now - outage_started_at
        growth_ms = TURN_DELAY_GROWTH_FRACTION * outage_ms
        delay_ms = min(MAX_TURN_DELAY_MS, TURN_DELAY_MIN_MS + growth_ms) + self.grace_ms(now)
        self.outage = Outage(outage_started_at, previous_turn_at=now, turn_delay_ms=delay_ms * rng.uniform(0.5, 1.0))
