"""Bounds the sockets that one event-loop iteration serves, and sends its output at its end.

asyncio serves every ready socket before it returns to any. With thousands of them, the node's replies would get one
turn per second. The clients would repeat their renewals meanwhile, so their sockets would stay ready.

`call_soon` would send the output in the next iteration, which doubles the iterations of a lone request.
"""

from __future__ import annotations

import asyncio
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
        self._last_events: list[tuple[selectors.SelectorKey, int]] = []
        """An event that follows those of the sockets, and whose handler is `_end_iteration`."""
        self._end_callbacks: list[Callable[[], None]] | None = None
        """None if that event is not pending."""

    def attach(self, idle_descriptor: int) -> None:
        """Enable `call_at_iteration_end` in the running loop, with a descriptor that never becomes readable."""
        asyncio.get_running_loop().add_reader(idle_descriptor, self._end_iteration)
        self._last_events = [(self.get_key(idle_descriptor), selectors.EVENT_READ)]

    def call_at_iteration_end(self, callback: Callable[[], None]) -> None:
        """Call back after the ready sockets have been served."""
        if self._end_callbacks is None:
            asyncio.get_running_loop().call_soon(callback)
        else:
            self._end_callbacks.append(callback)

    def _end_iteration(self) -> None:
        callbacks = self._end_callbacks or ()
        self._end_callbacks = None
        for callback in callbacks:
            try:
                callback()
            except Exception as error:  # noqa: BLE001 -- reported as for `call_soon`, and the others must still run
                asyncio.get_running_loop().call_exception_handler({"message": "a flush has failed", "exception": error})

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self._events:
            self.on_backlog()
            # The next poll reports a socket whose registration has changed, if it is still ready.
            keys = self.get_map()
            return [(key, mask) for key, mask in self._pop_events() if keys.get(key.fd) is key]

        events = super().select(timeout)
        if len(events) > MAX_SOCKETS_PER_ITERATION:
            self._events = events
            self.on_backlog()
            return self._pop_events()
        if events and self._last_events:
            self._end_callbacks = []
        return events and events + self._last_events

    def _pop_events(self) -> list[tuple[selectors.SelectorKey, int]]:
        events = self._events[:MAX_SOCKETS_PER_ITERATION]
        del self._events[:MAX_SOCKETS_PER_ITERATION]
        return events
