"""Generated from `aio/locks.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The semaphore and the read-write lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from danube_raft import Lease, Lock, MetadataStore, Record
from danube_raft.errors import Timeout
from danube_raft.recipes.arguments import check_integer
from danube_raft.recipes.deadline import Deadline
from danube_raft.recipes.sync.roster import Roster


class Semaphore:
    """A distributed semaphore, whose slots are granted in request order.

    Threads and tasks can share the object. Each `slot` block takes one slot, even inside another.

    Args:
        store: The client.
        name: Name of the semaphore, which is the prefix of its keys.
        limit: Maximum number of holders. While clients pass different limits, the highest is the maximum.
    """

    def __init__(self, store: MetadataStore, name: str, limit: int) -> None:
        check_integer("limit", limit, minimum=1)
        self._roster = Roster(store, name, "semaphore")
        self._name = name
        self._limit = limit

    @contextmanager
    def slot(
        self, *, ttl_ms: int | None = None, wait_ms: int | None = None, lease: Lease | None = None
    ) -> Iterator[Lock]:
        """Return a context manager that waits for a slot, and holds it during the block.

        Args:
            ttl_ms: TTL of the slot's own lease in milliseconds, 30,000 by default. If the client crashes, its slot
                stays taken for up to this long.
            wait_ms: How long to wait, in milliseconds. None sets no limit.
            lease: An open lease of this client, instead of a lease of the slot's own.

        Yields:
            A lock, which has the slot's `fence` and reports its loss like any other lock.

        Raises:
            Timeout: No slot was free within `wait_ms`.
            LeaseNotFound: The lease was lost during the wait or the block.
        """
        deadline = Deadline(wait_ms)
        with self._roster.create_entry("slot", ttl_ms, wait_ms, lease) as lock:
            if not _wait_for_turn(self._roster, lock, deadline, self._limit):
                raise Timeout(f"the semaphore {self._name} had no free slot within {wait_ms} ms")
            yield lock


class ReadWriteLock:
    """A distributed lock for many readers or one writer, granted in request order.

    Threads and tasks can share the object. The lock is not reentrant, and a reader cannot upgrade: a holder that
    requests the lock again can wait for itself.

    Args:
        store: The client.
        name: Name of the lock, which is the prefix of its keys. It does not exclude `store.lock(name)`.
    """

    def __init__(self, store: MetadataStore, name: str) -> None:
        self._roster = Roster(store, name, "read-write-lock")
        self._name = name

    @contextmanager
    def reader(
        self, *, ttl_ms: int | None = None, wait_ms: int | None = None, lease: Lease | None = None
    ) -> Iterator[Lock]:
        """Return a context manager that waits for all earlier writers, and shares the lock during the block.

        The arguments, the result and the errors are as in `Semaphore.slot`.
        """
        deadline = Deadline(wait_ms)
        with self._roster.create_entry("reader", ttl_ms, wait_ms, lease) as lock:
            if not _wait_for_turn(self._roster, lock, deadline, is_conflict=self._is_writer):
                raise Timeout(f"{self._name} was not free for reading within {wait_ms} ms")
            yield lock

    @contextmanager
    def writer(
        self, *, ttl_ms: int | None = None, wait_ms: int | None = None, lease: Lease | None = None
    ) -> Iterator[Lock]:
        """Return a context manager that waits for all earlier clients, and holds the lock alone during the block.

        The arguments, the result and the errors are as in `Semaphore.slot`. The `token` increases with each writer.
        """
        deadline = Deadline(wait_ms)
        with self._roster.create_entry("writer", ttl_ms, wait_ms, lease) as lock:
            if not _wait_for_turn(self._roster, lock, deadline):
                raise Timeout(f"{self._name} was not free for writing within {wait_ms} ms")
            yield lock

    def _is_writer(self, entry: Record) -> bool:
        return self._roster.has_role(entry, "writer")


def _wait_for_turn(
    roster: Roster,
    lock: Lock,
    deadline: Deadline,
    limit: int = 1,
    is_conflict: Callable[[Record], bool] = lambda _: True,
) -> bool:
    """Wait until fewer than `limit` older entries conflict with the lock. Return False at the deadline."""

    def has_turn(entries: list[Record]) -> bool:
        older_entries = [entry for entry in entries if entry.create_revision < lock.token]
        return sum(map(is_conflict, older_entries)) < limit

    return roster.wait_until(has_turn, deadline, lock) is not None
