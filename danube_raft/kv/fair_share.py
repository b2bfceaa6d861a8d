"""The one rule by which users share a bounded table: sessions, queues, watches, polls and connections.

Up to its limit, a table serves whoever comes first, so a user who is alone may fill it. Beyond the limit it has a
reserve, which serves only users who hold little: no more than half of what is still free.

    total ≤ limit,  or  2 · held by the user ≤ limit + reserve - total

A user who has filled the table gets none of the reserve. However many others then take all that they can, each leaves
twice its own holding free, which serves any user who holds less. No table exceeds `limit + reserve`.

The session table applies this rule in the state machine, so a change to it needs a feature level.
"""

from __future__ import annotations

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
    if total + amount <= limit:
        return True
    free = limit_with_reserve(limit) - total - amount
    return FREE_PER_HELD * (held + amount) <= free
