"""The requests that wait in this process because a queue of the node was full.

The node rejects a request with Overloaded before it has any effect, and native clients then retry. etcd's clients do
not, and expect a burst to be served. The link therefore sends such a request again when there is room:

- Each response to a request frees its slot in the node, and releases a waiting request of the same kind. Connections
  share the slots by fair queuing (`node/fair_queue.py`), and the oldest request of a connection goes first.
- Other clients free slots too, so a timer also releases requests: one after a rejection, then twice as many each time.
- Urgent requests go first, so that a burst of writes lets no lease expire and fails no probe.

A read also waits here while its connection has replies in a full `ReplyQueue`.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final

from danube_raft.node.fair_queue import FairQueue

RELEASE_INTERVAL_S: Final = 0.05


class _WaitingRequests:
    """The IDs of the waiting requests of one kind. They are in heaps, because a request may be rejected again."""

    def __init__(self) -> None:
        self._urgent_ids: list[int] = []
        self._ids_by_client: dict[int | None, list[int]] = {}
        self._clients: FairQueue[int | None] = FairQueue()

    def __bool__(self) -> bool:
        return bool(self._urgent_ids or self._ids_by_client)

    def push(self, request_id: int, client_id: int | None, is_urgent: bool) -> None:
        if is_urgent:
            heappush(self._urgent_ids, request_id)
        else:
            heappush(self._ids_by_client.setdefault(client_id, []), request_id)
            self._clients.push(client_id, client_id)

    def pop(self) -> int:
        if self._urgent_ids:
            return heappop(self._urgent_ids)
        client_id = self._clients.pop()
        self._clients.charge(1)
        request_id = heappop(self._ids_by_client[client_id])
        if not self._ids_by_client[client_id]:
            del self._ids_by_client[client_id]
        return request_id


class Backlog:
    """Decides when each rejected request is sent again. `resend` returns False if the request no longer waits."""

    def __init__(self, resend: Callable[[int], bool]) -> None:
        self._resend = resend
        self.queues: defaultdict[str, _WaitingRequests] = defaultdict(_WaitingRequests)
        """By the kind of operation, and never empty."""
        self._timed_release_count = 1
        self._timer: asyncio.TimerHandle | None = None

    def add(self, kind: str, request_id: int, client_id: int | None, is_urgent: bool) -> None:
        """Add a request for which there was no room just now."""
        self.queues[kind].push(request_id, client_id, is_urgent)
        self._timed_release_count = 1
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(RELEASE_INTERVAL_S, self._release_on_timer)

    def release(self, kind: str, count: int = 1) -> None:
        """Send up to `count` requests of this kind again."""
        while count and kind in self.queues:
            request_id = self.queues[kind].pop()
            if not self.queues[kind]:
                del self.queues[kind]
            count -= self._resend(request_id)

    def _release_on_timer(self) -> None:
        for kind in list(self.queues):
            self.release(kind, self._timed_release_count)
        self._timed_release_count *= 2
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(RELEASE_INTERVAL_S, self._release_on_timer) if self.queues else None
