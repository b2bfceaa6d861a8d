"""Requests that wait for specific keys to change: long polls and lock requests.

Each new event is looked up once in a prefix table, so the cost of a write does not depend on unrelated waiters.

Invariant: no event between a waiter's arrival and revision `seen` has a key that matches one of its prefixes.
"""

from __future__ import annotations

from typing import TypeAlias, TypeVar

from danube_raft.kv.history import History
from danube_raft.kv.prefixes import PrefixTable
from danube_raft.kv.record import KEY
from danube_raft.node.kv_server.requests import ClientRequest
from danube_raft.node.kv_server.service import Quota, Waiting
from danube_raft.wire.byte_key import AnyKey

K = TypeVar("K")
Prefixes: TypeAlias = tuple[AnyKey, ...]

MAX_EVENTS = 10_000
"""With more new events than this, all waiters are returned without lookups, to avoid delaying other clients."""


class KeyWaiters(Waiting[K]):
    """Pending requests, each with the key prefixes that it waits on. Add requests with `wait`."""

    def __init__(self, quota: Quota) -> None:
        super().__init__(quota)
        self.seen = 0
        """The revision up to which events have been looked up."""
        self._table: PrefixTable[int] = PrefixTable()
        self._prefixes: dict[int, Prefixes] = {}
        """Prefixes by request number."""

    def wait(self, key: K, request: ClientRequest, prefixes: Prefixes, revision: int) -> None:
        """Add a request that has seen the current `revision`. The prefixes must be distinct. Raises Overloaded."""
        if not self:
            self.seen = revision
        self.add(key, request)
        self._prefixes[self._last] = prefixes
        self._table.add(self._last, prefixes)

    def changed(self, history: History) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose keys may have changed after `seen`, in the order of their arrival.

        Advances `seen`.
        """
        seen, self.seen = self.seen, history.revision
        if seen == history.revision or not self:
            return []
        first = history.event_position(seen + 1)
        if seen < history.compaction_revision or len(history.events) - first > MAX_EVENTS:
            return self.take(lambda _: True)
        found: list[tuple[int, tuple[K, ClientRequest]]] = []
        for event in history.events[first:]:
            found += [(number, self._pop(number)) for number in set(self._table.find(event[KEY]))]
        return [waiter for _, waiter in sorted(found)]

    def _pop(self, number: int) -> tuple[K, ClientRequest]:
        self._table.remove(number, self._prefixes.pop(number))
        return super()._pop(number)
