"""The requests that wait in this process because a queue of the node was full.

The node rejects a request with Overloaded before it has any effect, and native clients then retry. etcd's clients do
not, and expect a burst to be served. The link therefore sends such a request again when there is room:

- Each response to a request frees its slot in the node, and releases the oldest waiting request of the same kind.
- Other clients free slots too, so a timer also releases requests: one after a rejection, then twice as many each time.
- Urgent requests go first, so that a burst of writes lets no lease expire and fails no probe.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final

RELEASE_INTERVAL_S: Final = 0.05


class Backlog:
    """Decides when each rejected request is sent again. `resend` returns False if the request no longer waits."""

    def __init__(self, resend: Callable[[int], bool]) -> None:
        self._resend = resend
        self.heaps: defaultdict[str, list[tuple[bool, int]]] = defaultdict(list)
        """By the kind of operation, and never empty: (whether the request can wait, its ID)."""
        self._timed_release_count = 1
        self._timer: asyncio.TimerHandle | None = None

    def add(self, kind: str, request_id: int, is_urgent: bool) -> None:
        """Add a request that the node has just rejected."""
        heappush(self.heaps[kind], (not is_urgent, request_id))
        self._timed_release_count = 1
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(RELEASE_INTERVAL_S, self._release_on_timer)

    def release(self, kind: str, count: int = 1) -> None:
        """Send up to `count` requests of this kind again."""
        while count and kind in self.heaps:
            _, request_id = heappop(self.heaps[kind])
            if not self.heaps[kind]:
                del self.heaps[kind]
            count -= self._resend(request_id)

    def _release_on_timer(self) -> None:
        for kind in list(self.heaps):
            self.release(kind, self._timed_release_count)
        self._timed_release_count *= 2
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(RELEASE_INTERVAL_S, self._release_on_timer) if self.heaps else None
