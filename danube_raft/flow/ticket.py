"""What the queues and windows know about a request."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Final, NamedTuple

REQUEST_OVERHEAD_BYTES: Final = 2 << 10
"""A request without content takes about as much memory on its way, and as much CPU time, as this many bytes."""


class Ticket(NamedTuple):
    """The identity of a request in flow control."""

    user: Hashable
    """The name in its credentials. A connection without credentials counts as a user."""
    connection: int
    deadline: float
    cost: int
    """In bytes: its size, plus `REQUEST_OVERHEAD_BYTES`."""

    def for_second_line(self) -> Ticket:
        """The ticket of a request that must not wait behind the others of its connection, whose IDs are odd."""
        return self._replace(connection=self.connection + self.connection % 2)
