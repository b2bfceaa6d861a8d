"""Pauses between long computations, during which the requests of other users complete.

A request needs several event-loop iterations. If each of them ran a long computation, fair queuing alone would make a
light user wait for as many computations. So a heavy user pauses after each, but only while a light user is active.

Invariant: a user who is alone never pauses.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

PAUSE_FRACTION: Final = 0.2
"""The usual pause, relative to the computation before it."""
HEAVY_FOR_MS: Final = 30_000
"""A user counts as heavy for this time after a long computation."""
ACTIVE_FOR_MS: Final = 2_000
"""A light user counts as active for this time after a request."""


class Pauses:
    """The pauses of one process. All times are monotonic milliseconds."""

    def __init__(self) -> None:
        self.heavy_users: dict[Hashable, float] = {}
        """Until when each counts as heavy. While there is none, the caller may skip `record_request`."""
        self.pause_ends_at = 0.0
        self._light_user_active_until = 0.0

    def record_work(self, user: Hashable, ended_at: float, pause_ms: float) -> None:
        """Record a long computation for `user`."""
        self.heavy_users = {each: until for each, until in self.heavy_users.items() if until > ended_at}
        self.heavy_users[user] = ended_at + HEAVY_FOR_MS
        self.pause_ends_at = ended_at + pause_ms

    def record_request(self, user: Hashable, now: float) -> None:
        """Record a small request."""
        if now >= self.pause_ends_at + HEAVY_FOR_MS:
            self.heavy_users.clear()
        elif user not in self.heavy_users:
            self._light_user_active_until = now + ACTIVE_FOR_MS

    def must_wait(self, user: Hashable, now: float) -> bool:
        """Whether the next computation for `user` must wait until `pause_ends_at`."""
        return now < self.pause_ends_at and now < self._light_user_active_until and user in self.heavy_users
