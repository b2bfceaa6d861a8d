"""Fair queuing: clients that wait for the same resource get equal shares of it, measured by cost.

Invariant: how long a client waits does not depend on how many requests other clients have queued.

This is weighted fair queuing with equal weights. *Virtual time* is the service that a client has received if it was
always waiting. Each client's next request has two tags, and the request with the lowest finish tag is served:

    start  = max(virtual time, start + cost of the client's previous request)
    finish = start + cost of the client's previous request

- A cost is known only afterwards, so the previous cost is the estimate. A client that turns from cheap to expensive
  requests gets ahead by one request, and pays for it before the next. For a new client, the caller may estimate.
- An idle client saves no credit.
- Virtual time advances with every request, so a stream of new clients cannot starve the others.

The caller chooses the unit of cost, and limits the number of requests.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterator
from heapq import heappop, heappush
from typing import Final, Generic, TypeVar

MIN_CLIENTS_TO_PRUNE: Final = 1_000

ItemT = TypeVar("ItemT")


class FairClock:
    """The virtual time and the tags. A caller that must pass over some clients uses it without `FairQueue`."""

    def __init__(self) -> None:
        self._virtual_time = 0.0
        self._charges: dict[Hashable, tuple[float, float]] = {}
        """By client: the virtual time until which it has been served, and its last cost."""
        self._prune_at_count = MIN_CLIENTS_TO_PRUNE

    def assign_tags(self, client: Hashable, first_cost: float = 0.0) -> tuple[float, float]:
        """Return the finish tag and the start tag for a request that has become the first of its client."""
        served_until, last_cost = self._charges.get(client, (0.0, first_cost))
        start_tag = max(self._virtual_time, served_until)
        return start_tag + last_cost, start_tag

    def charge(self, client: Hashable, start_tag: float, cost: float, client_count: int) -> None:
        """Record a request that was served while `client_count` clients were waiting, including its own."""
        self._charges[client] = start_tag + cost, cost
        self._virtual_time = max(self._virtual_time + cost / client_count, start_tag)
        if len(self._charges) >= self._prune_at_count:
            self._charges = {each: charge for each, charge in self._charges.items() if charge[0] > self._virtual_time}
            self._prune_at_count = max(MIN_CLIENTS_TO_PRUNE, 2 * len(self._charges))


class FairQueue(Generic[ItemT]):
    """A first-in, first-out queue for each client. `charge` must follow each `pop`, and `push` may come in between."""

    def __init__(self) -> None:
        self.items_by_client: dict[Hashable, deque[ItemT]] = {}
        """The clients that wait or are being served."""
        self._clock = FairClock()
        self._heap: list[tuple[float, float, int, Hashable]] = []
        """For each waiting client: the finish tag, the start tag, a sequence number and the client."""
        self._sequence_number = 0
        self._uncharged: tuple[Hashable, float] | None = None

    def __iter__(self) -> Iterator[ItemT]:
        for items in self.items_by_client.values():
            yield from items

    def push(self, client: Hashable, item: ItemT, first_cost: float = 0.0, overtakes: bool = False) -> None:
        """Add an item behind the other items of its client. `first_cost` is the estimate if the client is new.

        An item that `overtakes` goes before those items, or if there are none, before the other clients.
        """
        if client not in self.items_by_client:
            self.items_by_client[client] = deque()
            self._schedule(client, first_cost, overtakes)
        if overtakes:
            self.items_by_client[client].appendleft(item)
        else:
            self.items_by_client[client].append(item)

    def peek(self) -> ItemT:
        """Return the item that `pop` would return."""
        *_, client = self._heap[0]
        return self.items_by_client[client][0]

    def pop(self) -> ItemT:
        """Remove and return the item to serve next."""
        assert self._uncharged is None
        _, start_tag, _, client = heappop(self._heap)
        self._uncharged = client, start_tag
        return self.items_by_client[client].popleft()

    def charge(self, cost: float) -> None:
        """Record the cost of the item that `pop` has returned."""
        assert self._uncharged is not None
        client, start_tag = self._uncharged
        self._uncharged = None
        self._clock.charge(client, start_tag, cost, len(self.items_by_client))
        if self.items_by_client[client]:
            self._schedule(client)
        else:
            del self.items_by_client[client]

    def _schedule(self, client: Hashable, first_cost: float = 0.0, overtakes: bool = False) -> None:
        self._sequence_number += 1
        number = self._sequence_number
        finish_tag, start_tag = self._clock.assign_tags(client, first_cost)
        # No finish tag is negative, so an item that overtakes goes before all others.
        priority = -number if overtakes else finish_tag
        heappush(self._heap, (priority, start_tag, number, client))
