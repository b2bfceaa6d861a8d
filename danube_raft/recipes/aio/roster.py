"""The clients that hold or wait for a semaphore, a read-write lock or a barrier.

Each client holds an ordinary lock with a unique name under the recipe's prefix, so no client waits for that lock. The
lock provides the lease, the fence, the detection of a loss and the release. Its key is the client's *entry*:

    PREFIX/ROLE-UNIQUE/LEASE

Entries are ordered by `create_revision`, which is the lock's token. No entry can appear before an existing entry.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from operator import attrgetter
from uuid import uuid4

from danube_raft import AsyncLease, AsyncLock, AsyncMetadataStore, Record
from danube_raft.errors import Compacted, LeaseNotFound
from danube_raft.recipes.arguments import build_prefix, check_client
from danube_raft.recipes.deadline import Deadline
from danube_raft.recipes.events import apply_events


class AsyncRoster:
    """The entries of one recipe."""

    def __init__(self, store: AsyncMetadataStore, name: str, kind: str) -> None:
        check_client(store, AsyncMetadataStore)
        self.store = store.with_options(raw=True, consistency="linearizable")
        self._prefix = build_prefix(name, kind)

    def create_entry(self, role: str, ttl_ms: int | None, wait_ms: int | None, lease: AsyncLease | None) -> AsyncLock:
        """Return a lock that has an entry while it is open."""
        return self.store.lock(f"{self._prefix}{role}-{uuid4().hex}", ttl_ms=ttl_ms, wait_ms=wait_ms, lease=lease)

    def has_role(self, entry: Record, role: str) -> bool:
        """Whether an entry was created with this role."""
        return entry.key.startswith(f"{self._prefix}{role}-")

    async def wait_until(
        self, is_ready: Callable[[list[Record]], bool], deadline: Deadline, lock: AsyncLock | None = None
    ) -> list[Record] | None:
        """Return the entries, oldest first, once they satisfy `is_ready`. Return None at the deadline.

        Raises:
            LeaseNotFound: `lock` was lost. `is_ready` therefore always receives its entry.
        """
        while True:
            records, _, watch = await self.store.list_and_watch(self._prefix, keys_only=True)
            entry_by_key = {record.key: record for record in sorted(records, key=attrgetter("create_revision"))}
            with suppress(Compacted):
                async with watch:
                    while not watch.closed:
                        if lock is not None:
                            _check_entry(lock, entry_by_key)
                        entries = list(entry_by_key.values())
                        if is_ready(entries):
                            return entries
                        if deadline.has_passed():
                            return None
                        events = await watch.changes(timeout_ms=deadline.next_check_ms())
                        apply_events(events, entry_by_key)


def _check_entry(lock: AsyncLock, entry_by_key: dict[str, Record]) -> None:
    lock.check()
    if lock.key not in entry_by_key:
        raise LeaseNotFound(f"lost {lock.key}: it expired or was deleted during the wait")
