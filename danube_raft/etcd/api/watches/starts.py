"""Paces the starts of watches at the node.

After a failover, clients resume thousands of watches at once. If all those requests went to the node together, the
requests of other clients would wait behind them, in the node and again in this process. So only `MAX_STARTS_IN_FLIGHT`
starts are in flight, and the calls are served round-robin.

A start is in flight until its first response, which may be an error, or until its watch is closed.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from danube_raft.etcd.api.watches.shares import WatchShares

MAX_STARTS_IN_FLIGHT: Final = 100


class StartableWatch(Protocol):
    """A watch whose start can be queued."""

    def send_start(self) -> None:
        """Send the request that starts the watch."""


class WatchStarts:
    """The starts on one link to the node, queued and in flight."""

    def __init__(self) -> None:
        self._starting_watches: set[StartableWatch] = set()
        self._queues_by_call: OrderedDict[object, OrderedDict[StartableWatch, None]] = OrderedDict()
        """By call, and never empty. The first call is next."""
        self.shares = WatchShares()
        """The watches of all calls, which the calls count."""

    def add(self, call: object, watch: StartableWatch) -> None:
        """Start a watch now, or queue it if the window is full."""
        if len(self._starting_watches) < MAX_STARTS_IN_FLIGHT:
            self._send(watch)
        else:
            self._queues_by_call.setdefault(call, OrderedDict())[watch] = None

    def drop_queued_watches(self, call: object) -> None:
        """Forget the queued starts of a call that has ended."""
        self._queues_by_call.pop(call, None)

    def finish(self, call: object, watch: StartableWatch) -> None:
        """Forget the start of this watch, if there is one, and send the next start."""
        if watch in self._starting_watches:
            self._starting_watches.remove(watch)
            self._send_next()
        elif watch in self._queues_by_call.get(call, ()):
            del self._queues_by_call[call][watch]
            if not self._queues_by_call[call]:
                del self._queues_by_call[call]

    def _send_next(self) -> None:
        if self._queues_by_call:
            call, queue = self._queues_by_call.popitem(last=False)
            watch, _ = queue.popitem(last=False)
            if queue:
                self._queues_by_call[call] = queue
            self._send(watch)

    def _send(self, watch: StartableWatch) -> None:
        self._starting_watches.add(watch)
        watch.send_start()


_START_LIMITER_BY_LINK: Final[WeakKeyDictionary[object, WatchStarts]] = WeakKeyDictionary()


def start_limiter_for_link(link: object) -> WatchStarts:
    """The starts of all clients that share this link."""
    if link not in _START_LIMITER_BY_LINK:
        _START_LIMITER_BY_LINK[link] = WatchStarts()
    return _START_LIMITER_BY_LINK[link]
