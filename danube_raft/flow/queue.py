"""Fair queuing: users get equal shares of a resource, measured by cost, and so do the connections of each user.

Invariant: how long a user waits depends neither on how many requests others have queued, nor on their connections.

Each level is weighted fair queuing with equal weights. *Virtual time* is the service that a client has received if it
was always waiting. Each client's next request has two tags, and the request with the lowest finish tag is served:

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


class _Level:
    """The order of the clients on one level. A client is scheduled, taken, charged, and perhaps scheduled again."""

    __slots__ = ("_charges", "_prune_at_count", "_sequence_number", "_virtual_time", "heap")

    def __init__(self) -> None:
        self.heap: list[tuple[float, float, int, Hashable]] = []
        """For each waiting client: the finish tag, the start tag, a sequence number and the client."""
        self._sequence_number = 0
        self._virtual_time = 0.0
        self._charges: dict[Hashable, tuple[float, float]] = {}
        """By client: the virtual time until which it has been served, and its last cost."""
        self._prune_at_count = MIN_CLIENTS_TO_PRUNE

    def schedule(self, client: Hashable, first_cost: float = 0.0) -> None:
        served_until, last_cost = self._charges.get(client, (0.0, first_cost))
        start_tag = max(self._virtual_time, served_until)
        self._sequence_number += 1
        heappush(self.heap, (start_tag + last_cost, start_tag, self._sequence_number, client))

    def charge(self, client: Hashable, start_tag: float, cost: float) -> None:
        self._charges[client] = start_tag + cost, cost
        self._virtual_time = max(self._virtual_time + cost / (len(self.heap) + 1), start_tag)
        if len(self._charges) >= self._prune_at_count:
            self._charges = {each: charge for each, charge in self._charges.items() if charge[0] > self._virtual_time}
            self._prune_at_count = max(MIN_CLIENTS_TO_PRUNE, 2 * len(self._charges))


class FairQueue(Generic[ItemT]):
    """A first-in, first-out queue for each connection. `charge` must follow each `pop`. `push` may come in between."""

    def __init__(self) -> None:
        self.items_by_user: dict[Hashable, dict[Hashable, deque[ItemT]]] = {}
        """By user and connection, for those that wait or are being served. It is empty if the queue is."""
        self._users = _Level()
        self._connections_by_user: dict[Hashable, _Level] = {}
        self._uncharged: tuple[Hashable, float, Hashable, float] | None = None

    def __iter__(self) -> Iterator[ItemT]:
        for items_by_connection in self.items_by_user.values():
            for items in items_by_connection.values():
                yield from items

    def push(self, user: Hashable, connection: Hashable, item: ItemT, first_cost: float = 0.0) -> None:
        """Add an item behind the others of its connection. `first_cost` is the estimate for a new client."""
        items_by_connection = self.items_by_user.get(user)
        if items_by_connection is None:
            items_by_connection = self.items_by_user[user] = {}
            self._connections_by_user[user] = _Level()
            self._users.schedule(user, first_cost)
        if connection not in items_by_connection:
            items_by_connection[connection] = deque()
            self._connections_by_user[user].schedule(connection, first_cost)
        items_by_connection[connection].append(item)

    def peek(self) -> ItemT:
        """Return the item that `pop` would return."""
        *_, user = self._users.heap[0]
        *_, connection = self._connections_by_user[user].heap[0]
        return self.items_by_user[user][connection][0]

    def pop(self) -> ItemT:
        """Remove and return the item to serve next."""
        assert self._uncharged is None
        _, user_tag, _, user = heappop(self._users.heap)
        _, connection_tag, _, connection = heappop(self._connections_by_user[user].heap)
        self._uncharged = user, user_tag, connection, connection_tag
        return self.items_by_user[user][connection].popleft()

    def put_back(self, item: ItemT) -> None:
        """Between `pop` and `charge`, make an unfinished item the next of its connection again."""
        assert self._uncharged is not None
        user, _, connection, _ = self._uncharged
        self.items_by_user[user][connection].appendleft(item)

    def charge(self, cost: float) -> None:
        """Record the cost of the item that `pop` has returned."""
        assert self._uncharged is not None
        user, user_tag, connection, connection_tag = self._uncharged
        self._uncharged = None
        items_by_connection = self.items_by_user[user]
        connections = self._connections_by_user[user]

        connections.charge(connection, connection_tag, cost)
        if items_by_connection[connection]:
            connections.schedule(connection)
        else:
            del items_by_connection[connection]

        self._users.charge(user, user_tag, cost)
        if items_by_connection:
            self._users.schedule(user)
        else:
            del self.items_by_user[user], self._connections_by_user[user]
