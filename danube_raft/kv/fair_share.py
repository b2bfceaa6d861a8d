"""The one rule by which users share a bounded table: sessions, queues, watches, polls and connections.

Up to its limit, a table serves whoever comes first, so a user who is alone may fill it. Beyond the limit it has a
reserve, which serves only users who hold little: no more than half of what is still free.

    total ≤ limit,  or  2 · held by the user ≤ limit + reserve - total

A user who has filled the table gets none of the reserve. However many others then take all that they can, each leaves
twice its own holding free, which serves any user who holds less. No table exceeds `limit + reserve`.

The session table applies this rule in the state machine, so a change to it needs a feature level.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final

RESERVE_DIVISOR: Final = 8
"""The reserve is the limit divided by this number."""
FREE_PER_HELD: Final = 2
"""In the reserve, a user must leave this multiple of its own holding free."""


def limit_with_reserve(limit: int) -> int:
    """Return the size that a table with this limit never exceeds."""
    return limit + limit // RESERVE_DIVISOR


def has_room(limit: int, total: int, held: int, amount: int = 1) -> bool:
    """Whether a user may add `amount` to a table that contains `total`, of which the user holds `held`.

    The unit is the caller's: entries or bytes.
    """
    return total + amount <= limit or can_use_reserve(limit_with_reserve(limit) - total, held, amount)


def can_use_reserve(free: int, held: int, amount: int = 1) -> bool:
    """Whether a user who holds `held` may take `amount` of a reserve, of which `free` is left."""
    return FREE_PER_HELD * (held + amount) <= free - amount


class RequestHoldings:
    """The pending requests of each user, in a queue that limits both their number and their bytes."""

    def __init__(self, max_count: int, max_bytes: int) -> None:
        self._max_count = max_count
        self._max_bytes = max_bytes
        self.by_user: dict[Hashable, tuple[int, int]] = {}
        """The number of requests, and their bytes."""
        self._user_above_limit: Hashable = None
        """Some requests cannot be rejected, so one user can exceed the limit. Its excess does not use the reserve."""

    def add(self, user: Hashable, size: int) -> None:
        """Count a request of `size` bytes."""
        count, held_bytes = self.by_user.get(user, (0, 0))
        self.by_user[user] = count + 1, held_bytes + size
        if count >= self._max_count or held_bytes + size > self._max_bytes:
            self._user_above_limit = user

    def remove(self, user: Hashable, size: int) -> None:
        """Undo an `add`."""
        count, held_bytes = self.by_user.pop(user)
        if count > 1:
            self.by_user[user] = count - 1, held_bytes - size

    def has_room(self, user: Hashable, size: int, total_count: int, total_bytes: int) -> bool:
        """Whether the user may add a request of `size` bytes to a queue with these totals."""
        largest_count, largest_bytes = self.by_user.get(self._user_above_limit, (0, 0))
        total_count -= max(0, largest_count - self._max_count)
        total_bytes -= max(0, largest_bytes - self._max_bytes)

        count, held_bytes = self.by_user.get(user, (0, 0))
        has_slot = has_room(self._max_count, total_count, count)
        return has_slot and has_room(self._max_bytes, total_bytes, held_bytes, size)
