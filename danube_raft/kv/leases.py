"""Leases: keys with a TTL expire unless their client renews them.

A lease has a deadline in cluster time, and a generation that every renewal increments. Expiry always goes through the
log: the leader's kv-server calls `find_expired` and proposes an `expire` command for the returned leases. Applying the
command checks the generation and the deadline again, so a renewal that is committed before the expiry wins. The keys of
an overdue lease stay readable until the command is applied.

A client grants a lease and attaches any number of keys to it. They are deleted together when the lease expires or is
revoked. A lease belongs to the user who granted it.

A *private* lease is created by a write with a TTL and belongs to that one key. It is removed when the key is deleted or
written with neither a TTL nor this lease. No other key can be attached to it. Its owner is the user who last set the
TTL, and may only read it.

The leases and the next ID are replicated. Each node derives a heap of deadlines from them:

- A heap entry is stale unless its time equals the `heap_deadline_ms` of its lease.
- `heap_deadline_ms ≤ deadline_ms` always holds, so a renewal that extends a lease does not touch the heap. The entry is
  moved to the new deadline when it reaches the top.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from typing import Any, TypeAlias

from sortedcontainers import SortedDict

from danube_raft.kv.capture import Capture
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.limits import MAX_INTEGER

LeaseRow: TypeAlias = tuple[int, int, int, bool, str, int, tuple[AnyKey, ...]]
"""An immutable copy of a lease: (id, ttl_ms, deadline_ms, private, owner, generation, keys)."""

_MAX_TABLE_BYTES_PER_KEY = 160
"""A dict does not shrink when keys are removed, so the keys of a lease are copied once their table is this sparse."""


class LeaseState:
    """One lease."""

    __slots__ = (
        "deadline_ms",
        "denied_key",
        "generation",
        "heap_deadline_ms",
        "id",
        "keys",
        "owner",
        "private",
        "ttl_ms",
        "verified_write_permissions",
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
        """The user who granted the lease, or who last set the TTL of a private lease. Empty for an admin."""
        self.keys: dict[AnyKey, None] | tuple[AnyKey, ...] = ()
        """An ordered set. Most leases have at most one key, for which a tuple takes a quarter of a dict's memory."""
        self.heap_deadline_ms = deadline_ms
        self.verified_write_permissions: object = None
        """Permissions known to cover all keys. A cache for `lease_access.py`, not part of the replicated state."""
        self.denied_key: AnyKey | None = None
        """The key on which a check of write permissions failed last. A cache like the previous field."""

    def add_key(self, key: AnyKey) -> None:
        """Add a key that the lease does not have."""
        if isinstance(self.keys, dict):
            self.keys[key] = None
        elif self.keys:
            self.keys = dict.fromkeys((*self.keys, key))
        else:
            self.keys = (key,)

    def remove_key(self, key: AnyKey) -> None:
        """Remove a key that the lease has."""
        keys = self.keys
        if isinstance(keys, tuple):
            assert keys == (key,)
            self.keys = ()
            return

        del keys[key]
        if len(keys) == 1:
            self.keys = tuple(keys)
        elif keys.__sizeof__() > _MAX_TABLE_BYTES_PER_KEY * len(keys):
            self.keys = dict.fromkeys(iter(keys))


class Leases:
    """All leases, with an index of their deadlines."""

    __slots__ = ("_by_id", "_by_owner", "_captures", "_deadline_heap", "key_count", "next_id")

    def __init__(self) -> None:
        self.next_id = 1
        self.key_count = 0
        """The number of keys that are attached to a lease."""
        self._by_id: Any = SortedDict()
        self._by_owner: dict[str, Any] = {}
        """The leases that each user has granted, by ID, so that listing them never scans those of other users."""
        self._deadline_heap: list[tuple[int, int]] = []
        self._captures: list[Capture[LeaseRow]] = []
        """Every change to a lease must first call `_save_for_captures`."""

    @classmethod
    def restore(cls, next_id: int, leases: list[LeaseState]) -> Leases:
        """Build the lease table from the leases of a snapshot, whose IDs must be distinct."""
        lease_table = cls()
        lease_table.next_id = next_id
        lease_table._by_id = SortedDict((lease.id, lease) for lease in leases)
        for lease in leases:
            lease_table._index_by_owner(lease)
            lease_table.key_count += len(lease.keys)
        lease_table._deadline_heap = [(lease.heap_deadline_ms, lease.id) for lease in leases]
        heapify(lease_table._deadline_heap)
        return lease_table

    def __len__(self) -> int:
        return len(self._by_id)

    def get(self, lease_id: int) -> LeaseState | None:
        """Return the lease with this ID, or None."""
        lease: LeaseState | None = self._by_id.get(lease_id)
        return lease

    def all(self) -> list[LeaseState]:
        """Return all leases, sorted by ID."""
        return list(self._by_id.values())

    @contextmanager
    def capture(self) -> Iterator[Capture[LeaseRow]]:
        """Yield the leases as they are now. They may change within the block."""
        capture = Capture((self._by_id,), self._read_row)
        self._captures.append(capture)
        try:
            yield capture
        finally:
            self._captures.remove(capture)

    def _read_row(self, lease_id: int) -> LeaseRow | None:
        if (lease := self._by_id.get(lease_id)) is None:
            return None
        keys = tuple(lease.keys)
        return lease_id, lease.ttl_ms, lease.deadline_ms, lease.private, lease.owner, lease.generation, keys

    def _save_for_captures(self, lease_id: int) -> None:
        for capture in self._captures:
            capture.save((lease_id,))

    def iter_from(self, first_id: int, owner: str) -> Iterator[LeaseState]:
        """Iterate over an owner's leases in ID order, starting at `first_id`. An empty `owner` selects all leases."""
        leases = self._by_owner.get(owner, SortedDict()) if owner else self._by_id
        return (leases[lease_id] for lease_id in leases.irange(first_id))

    def grant(self, ttl_ms: int, now_ms: int, owner: str, lease_id: int = 0) -> int:
        """Create a lease without keys and return its ID: `lease_id`, which must be unused, or the next free ID if 0."""
        return self._create(ttl_ms, now_ms, private=False, owner=owner, lease_id=lease_id).id

    def _create(self, ttl_ms: int, now_ms: int, private: bool, owner: str = "", lease_id: int = 0) -> LeaseState:
        if not lease_id:
            while self.next_id in self._by_id:
                self.next_id += 1
            lease_id = self.next_id
            self.next_id += 1

        self._save_for_captures(lease_id)
        lease = LeaseState(lease_id, ttl_ms, now_ms + ttl_ms, private, owner)
        self._by_id[lease.id] = lease
        self._index_by_owner(lease)
        self._push_deadline(lease)
        return lease

    def _index_by_owner(self, lease: LeaseState) -> None:
        if lease.owner and not lease.private:
            self._by_owner.setdefault(lease.owner, SortedDict())[lease.id] = lease

    def set_key_ttl(self, key: AnyKey, lease_id: int, ttl_ms: int, now_ms: int) -> int:
        """Give `key` a private lease that expires `ttl_ms` from now, and return the lease's ID.

        `lease_id` is the key's current lease, or 0. If that lease is private, it is renewed and keeps its ID.
        Otherwise the key is detached from it and gets a new lease.
        """
        lease = self._by_id.get(lease_id)
        if lease is not None and lease.private:
            self.renew(lease, ttl_ms, now_ms)
            return lease_id

        if lease_id:
            self.detach(lease_id, key)
        lease = self._create(ttl_ms, now_ms, private=True)
        lease.add_key(key)
        self.key_count += 1
        return lease.id

    def set_private_owner(self, lease_id: int, owner: str) -> None:
        """Record the user who has set the TTL of a private lease."""
        lease = self._by_id[lease_id]
        assert lease.private
        self._save_for_captures(lease_id)
        lease.owner = owner

    def renew(self, lease: LeaseState, ttl_ms: int, now_ms: int) -> None:
        """Set the deadline to `ttl_ms` from now. This invalidates any expiry that was already proposed."""
        self._save_for_captures(lease.id)
        lease.ttl_ms = ttl_ms
        lease.deadline_ms = now_ms + ttl_ms
        lease.generation += 1
        if lease.deadline_ms < lease.heap_deadline_ms:
            self._push_deadline(lease)

    def move_key_between_leases(self, key: AnyKey, old_lease_id: int, new_lease_id: int) -> None:
        """Detach `key` from lease `old_lease_id` and attach it to lease `new_lease_id`. An ID of 0 means no lease."""
        if old_lease_id != new_lease_id:
            if old_lease_id:
                self.detach(old_lease_id, key)
            if new_lease_id:
                self._save_for_captures(new_lease_id)
                self._by_id[new_lease_id].add_key(key)
                self.key_count += 1

    def detach(self, lease_id: int, key: AnyKey) -> None:
        """Detach `key` from a lease. A private lease is removed."""
        self._save_for_captures(lease_id)
        lease = self._by_id[lease_id]
        lease.remove_key(key)
        self.key_count -= 1
        if lease.private:
            del self._by_id[lease_id]

    def drop(self, lease: LeaseState) -> None:
        """Remove a lease whose keys have been deleted."""
        self._save_for_captures(lease.id)
        del self._by_id[lease.id]
        self.key_count -= len(lease.keys)
        if lease.owner and not lease.private:
            del self._by_owner[lease.owner][lease.id]
            if not self._by_owner[lease.owner]:
                del self._by_owner[lease.owner]

    # ---------------------------------------------------------------- deadline index

    def find_expired(self, now_ms: int, limit: int, max_keys: int = MAX_INTEGER) -> list[tuple[int, int]]:
        """Return the (ID, generation) of up to `limit` overdue leases, earliest deadline first.

        Together they have at most `max_keys` keys, unless the first lease alone has more.
        """
        # If its deadline has moved, a lease may have two equal entries. Only one of them is put back.
        expired_leases: dict[int, LeaseState] = {}
        deadline = self.next_deadline()
        while deadline is not None and deadline <= now_ms and len(expired_leases) < limit:
            _, lease_id = self._deadline_heap[0]
            lease = self._by_id[lease_id]
            if lease.id not in expired_leases:
                max_keys -= len(lease.keys)
                if expired_leases and max_keys < 0:
                    break
            heappop(self._deadline_heap)
            expired_leases[lease.id] = lease
            deadline = self.next_deadline()

        # The leases stay in the index until their expiry is applied.
        for lease in expired_leases.values():
            heappush(self._deadline_heap, (lease.heap_deadline_ms, lease.id))
        return [(lease.id, lease.generation) for lease in expired_leases.values()]

    def next_deadline(self) -> int | None:
        """Return the earliest deadline in cluster time, or None if there are no leases."""
        heap = self._deadline_heap
        while heap:
            heap_deadline_ms, lease_id = heap[0]
            lease = self._by_id.get(lease_id)
            if lease is None or lease.heap_deadline_ms != heap_deadline_ms:
                heappop(heap)
            elif lease.deadline_ms == heap_deadline_ms:
                return heap_deadline_ms
            else:
                assert lease.deadline_ms > heap_deadline_ms
                heappop(heap)
                lease.heap_deadline_ms = lease.deadline_ms
                heappush(heap, (lease.heap_deadline_ms, lease_id))
        return None

    def _push_deadline(self, lease: LeaseState) -> None:
        lease.heap_deadline_ms = lease.deadline_ms
        heappush(self._deadline_heap, (lease.heap_deadline_ms, lease.id))
        # Leases that were removed early leave stale entries behind. A rebuilt heap has exactly one entry per lease.
        if len(self._deadline_heap) > 2 * len(self._by_id) + 1024:
            self._deadline_heap = [(live_lease.heap_deadline_ms, live_lease.id) for live_lease in self._by_id.values()]
            heapify(self._deadline_heap)
