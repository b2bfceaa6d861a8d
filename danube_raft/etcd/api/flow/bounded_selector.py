"""Bounds the sockets that one event-loop iteration serves.

asyncio serves every ready socket before it returns to any. With thousands of them, the node's replies would get one
turn per second. The clients would repeat their renewals meanwhile, so their sockets would stay ready.
"""

from __future__ import annotations

import selectors
from collections.abc import Callable

MAX_SOCKETS_PER_ITERATION = 256


class BoundedSelector(selectors.EpollSelector):
    """Spreads the result of one poll over several iterations."""

    def __init__(self) -> None:
        super().__init__()
        self.on_backlog: Callable[[], object] = lambda: None
        """Called at the start of an iteration that may omit a ready socket."""
        self._events: list[tuple[selectors.SelectorKey, int]] = []

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self._events:
            self.on_backlog()
            # The next poll reports a socket whose registration has changed, if it is still ready.
            keys = self.get_map()
            return [(key, mask) for key, mask in self._pop_events() if keys.get(key.fd) is key]

        events = super().select(timeout)
        if len(events) <= MAX_SOCKETS_PER_ITERATION:
            return events
        self._events = events
        self.on_backlog()
        return self._pop_events()

    def _pop_events(self) -> list[tuple[selectors.SelectorKey, int]]:
        events = self._events[:MAX_SOCKETS_PER_ITERATION]
        del self._events[:MAX_SOCKETS_PER_ITERATION]
        return events
