"""Requests that wait for a change of certain keys: long polls, and requests for locks.

Each new event is looked up once in a table of the prefixes. So a write costs nothing for the requests that it does not concern.

Invariant: for every waiting request, no event between its arrival and the revision `seen` has a key with one of its prefixes.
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
"""After more new events than this, all requests are returned, so that the lookups never delay other clients."""


class KeyWaiters(Waiting[K]):
    """Waiting requests, each with the prefixes of the keys that it waits for. Add requests with `wait`."""

    def __init__(self, quota: Quota) -> None:
        super().__init__(quota)
        self.seen = 0
        """The revision up to which the events were looked up."""
        self._table: PrefixTable[int] = PrefixTable()
        self._prefixes: dict[int, Prefixes] = {}
        """By the number of the request."""

    def wait(self, key: K, request: ClientRequest, prefixes: Prefixes, revision: int) -> None:
        """Add a request that has seen the present `revision`. The prefixes must be distinct. Raises Overloaded."""
        if not self:
            self.seen = revision
        self.add(key, request)
        self._prefixes[self._last] = prefixes
        self._table.add(self._last, prefixes)

    def changed(self, history: History) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose keys may have changed after `seen`, in the order of their arrival. Advances `seen`."""
        seen, self.seen = self.seen, history.revision
        if seen == history.revision or not self:
            return []
        first = history.position(seen + 1)
        if seen < history.compaction_revision or len(history.events) - first > MAX_EVENTS:
            return self.take(lambda _: True)
        found: list[tuple[int, tuple[K, ClientRequest]]] = []
        for event in history.events[first:]:
            found += [(number, self._pop(number)) for number in set(self._table.find(event[KEY]))]
        return [waiter for _, waiter in sorted(found)]

    def _pop(self, number: int) -> tuple[K, ClientRequest]:
        self._table.remove(number, self._prefixes.pop(number))
        return super()._pop(number)
