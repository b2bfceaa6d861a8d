"""Bounded queues of client requests.

A `QueueLimit` bounds one or more queues, in total and per owner, which is an access key or a connection. One host of a
user therefore cannot shut out its others. A user with several keys can fill the queues, and their reserve then serves
the other users (`kv/fair_share.py`).

Invariant: an *exempt* request is never rejected, and causes no other's rejection. All requests of the internal port are
exempt, because the node's own processes bound what they send.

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

OWNER_SHARE_DIVISOR = 4
"""A single owner may use at most 1/OWNER_SHARE_DIVISOR of a queue limit."""
LARGEST_REQUESTS_PER_OWNER = 4
"""An owner's share grows with `max_request_bytes`, or else one large request would shut out the owner's others."""


class RequestQueue(Protocol):
    """A queue of pending requests that counts towards a `QueueLimit`. Its totals include exempt requests."""

    waiting_commands: int
    waiting_bytes: int

    def waiters(self) -> Iterable[ClientRequest]:
        """Return all pending requests."""


MAX_EXEMPT_REQUEST_BYTES = 4_096
"""An owner with no pending request may always queue one up to this size."""


class QueueLimit:
    """Limits the requests in a set of queues, in total and per owner, so that no client can starve the others.

    While the queues hold less than one owner's share, no limit can be reached. Requests are therefore counted only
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
        self.max_bytes_per_owner = self._max_bytes // OWNER_SHARE_DIVISOR
        self.usage_by_owner: dict[str | bytes, tuple[int, int]] | None = None
        """Request count and bytes per owner, or None while the requests are not counted."""
        self._total_count = 0
        self._total_bytes = 0
        self._holdings: RequestHoldings | None = None
        """The same per user. They are tracked from when the queues are full, for as long as the owners are."""

    def check(self, request: ClientRequest, reserve: bool = True) -> None:
        """Raise Overloaded unless the request may be queued. `reserve` means that the caller queues it immediately."""
        if request.is_exempt:
            return
        queued_count = 0
        queued_bytes = request.size
        for queue in self.queues:
            queued_count += queue.waiting_commands
            queued_bytes += queue.waiting_bytes

        if self.usage_by_owner is None:
            if queued_count < self.max_commands_per_owner and queued_bytes <= self.max_bytes_per_owner:
                return
            self.usage_by_owner = self._count_requests()
        elif 2 * queued_count < self.max_commands_per_owner and 2 * queued_bytes <= self.max_bytes_per_owner:
            # A recount visits every pending request, so the counts are kept for as long as the queues are long.
            self.usage_by_owner = None
            return

        owner_count, owner_bytes = self.usage_by_owner.get(request.owner, (0, 0))
        # A few owners can exhaust the limit together, so an owner's first request is still admitted if it is small.
        is_full = self._total_count >= self.max_commands or self._total_bytes + request.size > self._max_bytes
        may_exceed_limit = request.size <= MAX_EXEMPT_REQUEST_BYTES and not owner_count
        if is_full and not may_exceed_limit and not self._fits_reserve(request):
            raise Overloaded(self._overloaded_message.format(self._total_count))
        # The per-owner limit does not apply to an owner's first request, however large it is.
        fits_share = (
            owner_count < self.max_commands_per_owner and owner_bytes + request.size <= self.max_bytes_per_owner
        )
        if owner_count and not fits_share:
            raise Overloaded(self._overloaded_message.format(f"{owner_count} of your"))

        if reserve:
            self._add_usage(self.usage_by_owner, request)

    def _iter_counted_requests(self) -> Iterator[ClientRequest]:
        requests = itertools.chain.from_iterable(queue.waiters() for queue in self.queues)
        return itertools.filterfalse(attrgetter("is_exempt"), requests)

    def _count_requests(self) -> dict[str | bytes, tuple[int, int]]:
        self._total_count = 0
        self._total_bytes = 0
        self._holdings = None
        usage_by_owner: dict[str | bytes, tuple[int, int]] = {}
        for request in self._iter_counted_requests():
            self._add_usage(usage_by_owner, request)
        return usage_by_owner

    def _fits_reserve(self, request: ClientRequest) -> bool:
        if self._holdings is None:
            self._holdings = RequestHoldings(self.max_commands, self._max_bytes)
            for pending_request in self._iter_counted_requests():
                self._holdings.add(pending_request.user, pending_request.size)
        return self._holdings.has_room(request.user, request.size, self._total_count, self._total_bytes)

    def count_by_key(self) -> Counter[str]:
        """Return the number of pending requests of each credential."""
        return Counter(map(attrgetter("key"), self._iter_counted_requests()))

    def _add_usage(self, usage_by_owner: dict[str | bytes, tuple[int, int]], request: ClientRequest) -> None:
        count, size = usage_by_owner.get(request.owner, (0, 0))
        usage_by_owner[request.owner] = (count + 1, size + request.size)
        self._total_count += 1
        self._total_bytes += request.size
        if self._holdings is not None:
            self._holdings.add(request.user, request.size)

    def reserve(self, request: ClientRequest) -> None:
        """Account for a request that enters a queue without a reservation from `check`."""
        if self.usage_by_owner is not None and not request.is_exempt:
            self._add_usage(self.usage_by_owner, request)

    def release(self, request: ClientRequest) -> None:
        """Account for a request that has left its queue."""
        if self.usage_by_owner is None or request.is_exempt:
            return
        self._total_count -= 1
        self._total_bytes -= request.size
        if self._holdings is not None:
            self._holdings.remove(request.user, request.size)
        count, size = self.usage_by_owner.pop(request.owner)
        if count > 1:
            self.usage_by_owner[request.owner] = (count - 1, size - request.size)

    def invalidate_owner_usage(self) -> None:
        """Discard the counts, after requests have entered a queue without `check` or `reserve`."""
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
        return self.waiting_commands

    def waiters(self) -> list[ClientRequest]:
        return [request for _, request in self._requests.values()]

    def add(self, key: K, request: ClientRequest) -> None:
        """Add a request. Raises Overloaded."""
        if not request.is_exempt:
            self._limit.check(request)
        self.waiting_commands += 1
        self.waiting_bytes += request.size

        self._last_waiter_id += 1
        self._requests[self._last_waiter_id] = (key, request)
        if len(self._deadline_heap) > 2 * self.waiting_commands + DEADLINE_HEAP_REBUILD_MARGIN:
            self._deadline_heap = [(pending.deadline, waiter_id) for waiter_id, (_, pending) in self._requests.items()]
            heapq.heapify(self._deadline_heap)
        else:
            heapq.heappush(self._deadline_heap, (request.deadline, self._last_waiter_id))

    def peek_oldest(self) -> ClientRequest:
        _, request = next(iter(self._requests.values()))
        return request

    def remove_oldest(self) -> None:
        self._pop(next(iter(self._requests)))

    def pop_matching(self, predicate: Callable[[K], bool]) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose key is ready."""
        waiter_ids = [waiter_id for waiter_id, (key, _) in self._requests.items() if predicate(key)]
        return [self._pop(waiter_id) for waiter_id in waiter_ids]

    def _pop(self, waiter_id: int) -> tuple[K, ClientRequest]:
        key, request = self._requests.pop(waiter_id)
        self.waiting_commands -= 1
        self.waiting_bytes -= request.size
        if not request.is_exempt:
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
