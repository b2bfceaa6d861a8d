"""Requests that wait for specific keys to change: long polls and lock requests.

Each new event is looked up once in a prefix table, so the cost of a write does not depend on unrelated waiters.

Invariant: no event between a waiter's arrival and revision `scanned_revision` has a key that matches one of its
prefixes.
"""

from __future__ import annotations

from typing import TypeAlias, TypeVar

from danube_raft.kv.history import History
from danube_raft.kv.prefixes import PrefixTable
from danube_raft.node.kv_server.clients.queues import PendingRequests, QueueLimit
from danube_raft.node.kv_server.clients.requests import ClientRequest
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import KEY

K = TypeVar("K")
Prefixes: TypeAlias = tuple[AnyKey, ...]

MAX_EVENT_LOOKUPS = 10_000
"""With more new events than this, all waiters are returned without lookups, to avoid delaying other clients."""


class KeyWaiters(PendingRequests[K]):
    """Pending requests, each with the key prefixes that it waits on. Add requests with `wait`."""

    def __init__(self, limit: QueueLimit) -> None:
        super().__init__(limit)
        self.scanned_revision = 0
        """The revision up to which events have been looked up."""
        self._waiter_ids_by_prefix: PrefixTable[int] = PrefixTable()
        self._prefixes_by_waiter_id: dict[int, Prefixes] = {}
        """Prefixes by request number."""

    def wait(self, key: K, request: ClientRequest, prefixes: Prefixes, revision: int) -> None:
        """Add a request that has seen the current `revision`. The prefixes must be distinct. Raises Overloaded."""
        if not self:
            self.scanned_revision = revision
        self.add(key, request)
        self._prefixes_by_waiter_id[self._last_waiter_id] = prefixes
        self._waiter_ids_by_prefix.add(self._last_waiter_id, prefixes)

    def pop_waiters_of_changed_keys(self, history: History) -> list[tuple[K, ClientRequest]]:
        """Remove and return the requests whose keys may have changed after `scanned_revision`, in arrival order.

        Advances `scanned_revision`.
        """
        scanned_revision = self.scanned_revision
        self.scanned_revision = history.revision
        if scanned_revision == history.revision or not self:
            return []

        first_event_position = history.event_position(scanned_revision + 1)
        has_compacted_events = scanned_revision < history.compaction_revision
        if has_compacted_events or len(history.events) - first_event_position > MAX_EVENT_LOOKUPS:
            return self.pop_matching(lambda _: True)

        matched_waiters: list[tuple[int, tuple[K, ClientRequest]]] = []
        for event in history.events[first_event_position:]:
            waiter_ids = set(self._waiter_ids_by_prefix.find(event[KEY]))
            matched_waiters += [(waiter_id, self._pop(waiter_id)) for waiter_id in waiter_ids]
        return [waiter for _, waiter in sorted(matched_waiters)]

    def _pop(self, waiter_id: int) -> tuple[K, ClientRequest]:
        self._waiter_ids_by_prefix.remove(waiter_id, self._prefixes_by_waiter_id.pop(waiter_id))
        return super()._pop(waiter_id)
