"""Adaptive LIFO: a queue is first in, first out until its clients give up, and then new requests go first.

In a lasting overload, the oldest request is always about to expire, so a FIFO queue spends its capacity on responses
that arrive too late. Deadlines cannot prevent that, because an HTTP client sends none and just disconnects. A LIFO
queue, however, would starve the old requests of a burst that FIFO serves completely.

So each *lost* request, which has expired or was cancelled, lets a few new requests overtake. The order changes only
within the lost request's connection. If that connection has no other request in the queue, as with HTTP/1.1, the queue
is one of connections, and new connections overtake.

This is the order of the lanes, the reply queue and the backlog. Their requests have been parsed already, so an early
rejection (`patience.py`) would save little. It would also hit the light requests that have waited, and still have time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping, Sized
from typing import Any, Final

OVERTAKES_PER_LOSS: Final = 16
"""A request that is cancelled during its service is a loss too, so few requests are served in vain."""
_NEW_CLIENTS: Final = object()


class AdaptiveLifo:
    """Decides where a request enters `requests_by_client`, which the caller maintains."""

    def __init__(self, requests_by_client: Mapping[Any, Sized]) -> None:
        self._requests_by_client = requests_by_client
        self._overtakes_left: Counter[Hashable] = Counter()

    def record_loss(self, client: Hashable) -> None:
        """Record a lost request of this client."""
        requests = self._requests_by_client.get(client)
        if requests:
            key = client
            length = len(requests)
        else:
            key = _NEW_CLIENTS
            length = len(self._requests_by_client)
        if length:
            self._overtakes_left[key] = min(self._overtakes_left[key], length) + OVERTAKES_PER_LOSS

    def try_overtake(self, client: Hashable) -> bool:
        """Whether a new request goes before the others of its client, or if there are none, before other clients."""
        key = client if client in self._requests_by_client else _NEW_CLIENTS
        if not self._overtakes_left.get(key):
            return False
        self._overtakes_left[key] -= 1
        return True

    def forget(self, client: Hashable) -> None:
        """Record that a client has left the queue."""
        self._overtakes_left.pop(client, None)
        if not self._requests_by_client:
            self._overtakes_left.clear()
