"""Bounded queues of client requests.

A `QueueLimit` bounds one or more queues, in total and per owner, which is an access key or a connection. A user with
several keys can therefore fill it, and its reserve then serves the other users (`kv/fair_share.py`).

`PendingRequests` is the queue of most services: its requests wait for an event or for their deadline. The storage quota
is unrelated, and is in `quota.py`.
"""

from __future__ import annotations

import heapq
import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from typing import Generic, Protocol, TypeVar

from danube_raft.config import NEVER, Config
from danube_raft.errors import Overloaded
from danube_raft.kv.fair_share import RequestHoldings
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.wire.commands import ANONYMOUS

OWNER_SHARE_DIVISOR = 4
"""A single owner may use at most 1/OWNER_SHARE_DIVISOR of a queue limit."""
LARGEST_REQUESTS_PER_OWNER = 4
"""An owner's share grows with `max_request_bytes`, or else one large request would shut out the owner's others."""


class RequestQueue(Protocol):
    """A queue of pending requests that counts towards a `QueueLimit`."""

    waiting_commands: int
    waiting_bytes: int

    def waiters(self) -> Iterable[ClientRequest]:
        """Return all pending requests."""


MAX_EXEMPT_REQUEST_BYTES = 4_096
"""An owner with no pending request may always queue one up to this size. So may an anonymous etcd client, within the
share that all of them have together. Such requests exceed the limits by at most one per connection, and that share."""


class QueueLimit:
    """Limits the requests in a set of queues, in total and per owner, so that no client can starve the others.

    While the total is below one owner's share, no owner can exceed its share. Per-owner counts are therefore built only
    above that level, and until then a caller may skip `check` and `release`. `noun` names the requests in the
    error message, in the plural.
    """

    def __init__(self, config: Config, noun: str, *queues: RequestQueue) -> None:
        self.queues = list(queues)
        self._overloaded_message = f"{{}} {noun} are already pending; retry shortly"
        self.max_commands = config.waiting_max_commands
        self._max_bytes = (
            config.waiting_max_bytes + OWNER_SHARE_DIVISOR * LARGEST_REQUESTS_PER_OWNER * config.added_request_bytes
        )
        self.max_commands_per_owner = self.max_commands // OWNER_SHARE_DIVISOR
        """One owner's share in requests. `bytes` is its share in bytes."""
        self.max_bytes_per_owner = self._max_bytes // OWNER_SHARE_DIVISOR
        self.usage_by_owner: dict[str | bytes, tuple[int, int]] | None = None
        """Request count and bytes per owner, or None while they are not tracked."""
        self._holdings: RequestHoldings | None = None
        """The same per user. They are tracked from when the queues are full, for as long as the owners are."""

    def check(self, request: ClientRequest, reserve: bool = True) -> None:
        """Raise Overloaded unless the request may be queued. `reserve` means that the caller queues it immediately."""
        if request.is_exempt:
            return
        pending_count = 0
        total_bytes = request.size
        for queue in self.queues:
            pending_count += queue.waiting_commands
            total_bytes += queue.waiting_bytes

        if self.usage_by_owner is None:
            if self._fits_owner_limit(pending_count, total_bytes):
                return
            self.usage_by_owner = {}
            self._holdings = None
            for pending_request in self._iter_counted_requests():
                self._add_usage(self.usage_by_owner, pending_request)

        owner_request_count, owner_bytes = self.usage_by_owner.get(request.owner, (0, 0))
        # A few owners can exhaust the limit together, so an owner's first request is still admitted if it is small.
        is_full = pending_count >= self.max_commands or total_bytes > self._max_bytes
        may_exceed_limit = request.size <= MAX_EXEMPT_REQUEST_BYTES and (
            not owner_request_count or request.key == ANONYMOUS
        )
        if is_full and not may_exceed_limit and not self._fits_reserve(request, pending_count, total_bytes):
            raise Overloaded(self._overloaded_message.format(pending_count))
        # The per-owner limit does not apply to an owner's first request, however large it is.
        if owner_request_count and not self._fits_owner_limit(owner_request_count, owner_bytes + request.size):
            raise Overloaded(self._overloaded_message.format(f"{owner_request_count} of your"))

        if reserve:
            self._add_usage(self.usage_by_owner, request)

    def _iter_counted_requests(self) -> Iterator[ClientRequest]:
        requests = itertools.chain.from_iterable(queue.waiters() for queue in self.queues)
        return itertools.filterfalse(attrgetter("is_exempt"), requests)

    def _fits_reserve(self, request: ClientRequest, pending_count: int, total_bytes: int) -> bool:
        """`total_bytes` includes the request."""
        if self._holdings is None:
            self._holdings = RequestHoldings(self.max_commands, self._max_bytes)
            for pending_request in self._iter_counted_requests():
                self._holdings.add(pending_request.user, pending_request.size)
        return self._holdings.has_room(request.user, request.size, pending_count, total_bytes - request.size)

    def count_by_key(self) -> Counter[str]:
        """Return the number of pending requests of each credential."""
        return Counter(map(attrgetter("key"), self._iter_counted_requests()))

    def _fits_owner_limit(self, count: int, size: int) -> bool:
        return count < self.max_commands_per_owner and size <= self.max_bytes_per_owner

    def _add_usage(self, usage_by_owner: dict[str | bytes, tuple[int, int]], request: ClientRequest) -> None:
        if not request.is_exempt:
            count, size = usage_by_owner.get(request.owner, (0, 0))
            usage_by_owner[request.owner] = (count + 1, size + request.size)
            if self._holdings is not None:
                self._holdings.add(request.user, request.size)

    def reserve(self, request: ClientRequest) -> None:
        """Account for a request that enters a queue without a reservation from `check`."""
        if self.usage_by_owner is not None:
            self._add_usage(self.usage_by_owner, request)

    def release(self, request: ClientRequest) -> None:
        """Account for a request that has left its queue."""
        if self.usage_by_owner is None or request.is_exempt:
            return
        if self._holdings is not None:
            self._holdings.remove(request.user, request.size)
        count, size = self.usage_by_owner.pop(request.owner)
        if count > 1:
            self.usage_by_owner[request.owner] = (count - 1, size - request.size)
        elif not self.usage_by_owner:
            self.usage_by_owner = None

    def invalidate_owner_usage(self) -> None:
        """Invalidate the per-owner counts after requests have left a queue."""
        self.usage_by_owner = None


K = TypeVar("K")

DEADLINE_HEAP_REBUILD_MARGIN = 64
"""The deadline heap is rebuilt when it has more entries than twice the pending requests plus this number."""


class PendingRequests(Generic[K]):
    """Pending requests, each with a key that identifies what it waits for. `limit` bounds their count and bytes."""

    def __init__(self, limit: QueueLimit) -> None:
        self._limit = limit
        limit.queues.append(self)
        self.waiting_commands = 0
        self.waiting_bytes = 0
        self._requests: OrderedDict[int, tuple[K, ClientRequest]] = OrderedDict()
        """Requests by waiter ID, in arrival order. Scanning a plain dict would cost as much as the last burst."""
        self._deadline_heap: list[tuple[int, int]] = []
        """A heap of (deadline, waiter ID). Entries of removed requests are discarded lazily."""
        self._last_waiter_id = 0

    def __len__(self) -> int:
        return len(self._requests)

    def waiters(self) -> list[ClientRequest]:
        return [request for _, request in self._requests.values()]

    def add(self, key: K, request: ClientRequest) -> None:
        """Add a request. Raises Overloaded."""
        self._limit.check(request)
        if not request.is_exempt:
            self.waiting_commands += 1
            self.waiting_bytes += request.size

        self._last_waiter_id += 1
        self._requests[self._last_waiter_id] = (key, request)
        if len(self._deadline_heap) > 2 * len(self._requests) + DEADLINE_HEAP_REBUILD_MARGIN:
            self._deadline_heap = [(pending.deadline, waiter_id) for waiter_id, (_, pending) in self._requests.items()]
            heapq.heapify(self._deadline_heap)
        else:
            heapq.heappush(self._deadline_heap, (request.deadline, self._last_waiter_id))

    def pop_matching(self, predicate: Callable[[K], bool]) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose key is ready."""
        waiter_ids = [waiter_id for waiter_id, (key, _) in self._requests.items() if predicate(key)]
        return [self._pop(waiter_id) for waiter_id in waiter_ids]

    def _pop(self, waiter_id: int) -> tuple[K, ClientRequest]:
        key, request = self._requests.pop(waiter_id)
        if not request.is_exempt:
            self.waiting_commands -= 1
            self.waiting_bytes -= request.size
        self._limit.release(request)
        return key, request

    def pop_overdue(self, now: int) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose deadline has passed."""
        overdue_requests = []
        while self._deadline_heap and self._deadline_heap[0][0] <= now:
            _, waiter_id = heapq.heappop(self._deadline_heap)
            if waiter_id in self._requests:
                overdue_requests.append(self._pop(waiter_id))
        return overdue_requests

    def keys(self) -> list[K]:
        """Return the distinct keys of the pending requests."""
        return list(dict.fromkeys(key for key, _ in self._requests.values()))

    @property
    def deadline(self) -> int:
        """The earliest deadline, or NEVER if no request is pending."""
        while self._deadline_heap and self._deadline_heap[0][1] not in self._requests:
            heapq.heappop(self._deadline_heap)
        return self._deadline_heap[0][0] if self._deadline_heap else NEVER
