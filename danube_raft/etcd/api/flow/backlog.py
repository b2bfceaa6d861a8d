"""The requests that wait in this process because a queue of the node was full.

The node rejects a request with Overloaded before it has any effect, and native clients then retry. etcd's clients do
not, and expect a burst to be served. An overload waits in `call_queue.py`, whose window shrinks to what the node
accepts. But only the node knows its limits, which depend on the user, on native clients and on its free memory. Other
requests pass no window at all, such as revocations and the later steps of locks. The link therefore sends a rejected
request again when there is room:

- Each response to a request frees its slot in the node, and releases a waiting request of the same kind. Connections
  get the slots in turn, and the oldest request goes first unless clients are giving up (`adaptive_lifo.py`).
- Other clients free slots too, so a timer also releases requests: one after a rejection, then twice as many each time.
- Urgent requests go first, so that a burst of writes lets no lease expire and fails no probe.

A read also waits here while its connection has replies in a full `ReplyQueue`.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left, insort
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from random import uniform
from typing import Final

from danube_raft.etcd.api.flow.adaptive_lifo import AdaptiveLifo
from danube_raft.etcd.api.flow.pending_request import PendingRequest

RELEASE_INTERVAL_S: Final = 0.05


class _WaitingRequests:
    """The IDs of the waiting requests of one kind. They are sorted, because a request may be rejected again."""

    def __init__(self) -> None:
        self._urgent_ids: OrderedDict[int, None] = OrderedDict()
        self._ranks_by_client: OrderedDict[int | None, list[int]] = OrderedDict()
        """A rank is the request's ID, which is negated if the request overtakes."""
        self.lifo = AdaptiveLifo(self._ranks_by_client)
        self.count = 0

    def push(self, request_id: int, client_id: int | None, is_urgent: bool) -> None:
        self.count += 1
        if is_urgent:
            self._urgent_ids[request_id] = None
            return
        overtakes = self.lifo.try_overtake(client_id)
        if client_id not in self._ranks_by_client:
            self._ranks_by_client[client_id] = []
            self._ranks_by_client.move_to_end(client_id, last=not overtakes)
        insort(self._ranks_by_client[client_id], -request_id if overtakes else request_id)

    def select_next(self) -> int:
        if self._urgent_ids:
            return next(iter(self._urgent_ids))
        client_id, ranks = next(iter(self._ranks_by_client.items()))
        self._ranks_by_client.move_to_end(client_id)
        return abs(ranks[0])

    def remove(self, request_id: int, client_id: int | None) -> None:
        self.count -= 1
        if request_id in self._urgent_ids:
            del self._urgent_ids[request_id]
            return

        ranks = self._ranks_by_client[client_id]
        # The rank is negative only if the request has overtaken.
        position = bisect_left(ranks, -request_id)
        if ranks[position] != -request_id:
            position = bisect_left(ranks, request_id)
        del ranks[position]
        if not ranks:
            del self._ranks_by_client[client_id]
            self.lifo.forget(client_id)


class RequestBacklog:
    """Decides when each rejected request is sent again. `resend` must `remove` the request."""

    def __init__(self, resend: Callable[[int], None]) -> None:
        self._resend = resend
        self.queues: defaultdict[str, _WaitingRequests] = defaultdict(_WaitingRequests)
        """By the kind of operation, and never empty."""
        self._timed_release_count = 1
        self._timer: asyncio.TimerHandle | None = None

    def add(self, request: PendingRequest) -> None:
        """Add a request for which there was no room just now."""
        self.queues[request.kind].push(request.id, request.client_id, request.is_urgent)
        self._timed_release_count = 1
        if self._timer is None:
            self._start_timer()

    def _start_timer(self) -> None:
        # In step with the responses, the timer would always release the same connection, into a full queue.
        delay_s = RELEASE_INTERVAL_S * uniform(0.2, 1.8)  # noqa: S311 -- jitter
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._release_on_timer)

    def remove(self, request: PendingRequest) -> None:
        """Remove a waiting request."""
        kind = request.kind
        self.queues[kind].remove(request.id, request.client_id)
        if not self.queues[kind].count:
            del self.queues[kind]

    def record_loss(self, request: PendingRequest) -> None:
        """Record that a request has expired or was cancelled, here or in the node."""
        if request.kind in self.queues:
            self.queues[request.kind].lifo.record_loss(request.client_id)

    def release(self, kind: str, count: int = 1) -> None:
        """Send up to `count` requests of this kind again."""
        while count and kind in self.queues:
            self._resend(self.queues[kind].select_next())
            count -= 1

    def _release_on_timer(self) -> None:
        for kind in list(self.queues):
            self.release(kind, self._timed_release_count)
        self._timed_release_count *= 2
        self._timer = None
        if self.queues:
            self._start_timer()
