"""Leases: keys with a TTL expire unless their client renews them.

A lease has a deadline in cluster time, and a generation that grows with every renewal. No lease expires by itself.
The leader's kv-server calls `due` and proposes an `expire` command for the leases that it gets. When a node applies
the command, it checks generation and deadline again. So if a renewal is committed before the expiry, the renewal
wins. Until the command is applied, the keys of an expired lease can be read.

A client grants a lease, and puts any number of keys under it. They are deleted together when it ends. A lease belongs to
the user who granted it.

A *private* lease belongs to one key. A write with a TTL creates it. It ends when the key is deleted, or written
without a TTL. No other key can join it.

The leases and the next id are replicated. The heap is an index of deadlines that each node derives from them:

- An entry of the heap is stale unless its time equals the `indexed_ms` of its lease.
- `indexed_ms ≤ deadline_ms` always holds. So a renewal that extends a lease does not touch the heap. The entry
  moves to the new deadline when it reaches the top.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Any

from sortedcontainers import SortedDict

from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.limits import MAX_INTEGER


class LeaseState:
    """One lease. `keys` is an ordered set: the values of the dict have no meaning."""

    __slots__ = (
        "deadline_ms",
        "generation",
        "id",
        "indexed_ms",
        "keys",
        "owner",
        "private",
        "ttl_ms",
        "writable_with",
    )

    def __init__(
        self,
        lease_id: int,
        ttl_ms: int,
        deadline_ms: int,
        private: bool,
        owner: str = "",
        generation: int = 0,
    ) -> None:
        self.id = lease_id
        self.ttl_ms = ttl_ms
        self.deadline_ms = deadline_ms
        self.generation = generation
        self.private = private
        self.owner = owner
        """The user who granted it; empty: an admin."""
        self.keys: dict[AnyKey, None] = {}
        self.indexed_ms = deadline_ms
        self.writable_with: object = None
        """A cache of `lease_access.py`, and no part of the state: permissions that cover all keys."""


class Leases:
    """All leases, with an index of their deadlines."""

    __slots__ = ("_by_id", "_by_owner", "_heap", "next_id")

    def __init__(self) -> None:
        self.next_id = 1
        self._by_id: Any = SortedDict()
        self._by_owner: dict[str, Any] = {}
        """Those of users, by id. So a user never looks through a million leases of others."""
        self._heap: list[tuple[int, int]] = []

    @classmethod
    def restore(cls, next_id: int, leases: list[LeaseState]) -> Leases:
        """The leases of a snapshot. Their ids are distinct."""
        restored = cls()
        restored.next_id = next_id
        restored._by_id = SortedDict((lease.id, lease) for lease in leases)
        for lease in leases:
            restored._own(lease)
        restored._heap = [(lease.indexed_ms, lease.id) for lease in leases]
        heapify(restored._heap)
        return restored

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, lease_id: int) -> LeaseState | None:
        """The lease with this id; None: there is none."""
        lease: LeaseState | None = self._by_id.get(lease_id)
        return lease

    def all(self) -> list[LeaseState]:
        """All leases, sorted by id."""
        return list(self._by_id.values())

    def since(self, first: int, owner: str) -> Iterator[LeaseState]:
        """The leases of this owner from the id `first` on, sorted by id; empty: all leases."""
        leases = self._by_owner.get(owner, SortedDict()) if owner else self._by_id
        return (leases[lease_id] for lease_id in leases.irange(first))

    def grant(self, ttl_ms: int, now_ms: int, owner: str, lease_id: int = 0) -> int:
        """Begin a lease without keys; returns its id: the one that is given, which must be free, or the next free one."""
        return self._begin(ttl_ms, now_ms, private=False, owner=owner, lease_id=lease_id).id

    def _begin(
        self, ttl_ms: int, now_ms: int, private: bool, owner: str = "", lease_id: int = 0
    ) -> LeaseState:
        if not lease_id:
            while self.next_id in self._by_id:
                self.next_id += 1
            lease_id = self.next_id
            self.next_id += 1
        lease = LeaseState(lease_id, ttl_ms, now_ms + ttl_ms, private, owner)
        self._by_id[lease.id] = lease
        self._own(lease)
        self._index(lease)
        return lease

    def _own(self, lease: LeaseState) -> None:
        if lease.owner:
            self._by_owner.setdefault(lease.owner, SortedDict())[lease.id] = lease

    def hold(self, key: AnyKey, lease_id: int, ttl_ms: int, now_ms: int) -> int:
        """Give `key` a private lease that ends `ttl_ms` from now; returns its id.

        `lease_id` is the current lease of the key (0: none). If it is private, it is renewed and keeps its id.
        Otherwise the key is detached from it and gets a new lease.
        """
        lease = self._by_id.get(lease_id)
        if lease is not None and lease.private:
            self.renew(lease, ttl_ms, now_ms)
            return lease_id
        if lease_id:
            self.detach(lease_id, key)
        lease = self._begin(ttl_ms, now_ms, private=True)
        lease.keys[key] = None
        return lease.id

    def renew(self, lease: LeaseState, ttl_ms: int, now_ms: int) -> None:
        """Move the deadline to `ttl_ms` from now. An expiry that was proposed before this is stale."""
        lease.ttl_ms = ttl_ms
        lease.deadline_ms = now_ms + ttl_ms
        lease.generation += 1
        if lease.deadline_ms < lease.indexed_ms:
            self._index(lease)

    def move(self, key: AnyKey, before: int, after: int) -> None:
        """Take `key` out of one lease and put it under another. 0: none."""
        if before != after:
            if before:
                self.detach(before, key)
            if after:
                self._by_id[after].keys[key] = None

    def detach(self, lease_id: int, key: AnyKey) -> None:
        """Remove `key` from the lease. If the lease is private, it ends."""
        lease = self._by_id[lease_id]
        del lease.keys[key]
        if lease.private:
            del self._by_id[lease_id]

    def drop(self, lease: LeaseState) -> None:
        """End a lease whose keys are deleted."""
        del self._by_id[lease.id]
        if lease.owner:
            del self._by_owner[lease.owner][lease.id]
            if not self._by_owner[lease.owner]:
                del self._by_owner[lease.owner]

    # ---------------------------------------------------------------- the index

    def due(self, now_ms: int, limit: int, max_keys: int = MAX_INTEGER) -> list[tuple[int, int]]:
        """(id, generation) of at most `limit` leases that are due, the earliest deadline first.

        Together they have no more than `max_keys` keys, unless the first one alone has more.
        """
        # If its deadline has moved, a lease may have two equal entries. Only one of them is put back.
        found: dict[int, LeaseState] = {}
        deadline = self.next_deadline()
        while deadline is not None and deadline <= now_ms and len(found) < limit:
            lease = self._by_id[self._heap[0][1]]
            if lease.id not in found:
                max_keys -= len(lease.keys)
                if found and max_keys < 0:
                    break
            heappop(self._heap)
            found[lease.id] = lease
            deadline = self.next_deadline()
        for lease in found.values():
            heappush(self._heap, (lease.indexed_ms, lease.id))
        return [(lease.id, lease.generation) for lease in found.values()]

    def next_deadline(self) -> int | None:
        """Cluster time at which the next lease is due; None: there is no lease."""
        heap = self._heap
        while heap:
            indexed_ms, lease_id = heap[0]
            lease = self._by_id.get(lease_id)
            if lease is None or lease.indexed_ms != indexed_ms:
                heappop(heap)
            elif lease.deadline_ms == indexed_ms:
                return indexed_ms
            else:
                assert lease.deadline_ms > indexed_ms
                heappop(heap)
                lease.indexed_ms = lease.deadline_ms
                heappush(heap, (lease.indexed_ms, lease_id))
        return None

    def _index(self, lease: LeaseState) -> None:
        lease.indexed_ms = lease.deadline_ms
        heappush(self._heap, (lease.indexed_ms, lease.id))
        # Leases that ended early leave stale entries behind. A rebuilt heap has exactly one entry for each lease.
        if len(self._heap) > 2 * len(self._by_id) + 1024:
            self._heap = [(each.indexed_ms, each.id) for each in self._by_id.values()]
            heapify(self._heap)
