"""Generated from `aio/barrier.py` by `scripts/derive.py`. Do not edit: change the source and run `scripts/fix`.

The barrier.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from danube_raft import Key, Lease, Lock, MetadataStore, Record, when
from danube_raft.errors import Timeout
from danube_raft.recipes.arguments import check_integer
from danube_raft.recipes.deadline import Deadline
from danube_raft.recipes.sync.roster import Roster


class Barrier:
    """A distributed double barrier: a group of participants starts a block together, and leaves it together.

    The barrier is reusable. Participants form groups in arrival order, so a surplus participant waits for the next
    group. Threads and tasks can share the object.

    Args:
        store: The client.
        name: Name of the barrier, which is the prefix of its keys.
        count: Size of a group, at most the nodes' `max_txn_ops` (128 by default). All clients must pass the same count.
    """

    def __init__(self, store: MetadataStore, name: str, count: int) -> None:
        check_integer("count", count, minimum=1)
        self._roster = Roster(store, name, "barrier")
        self._name = name
        self._count = count

    @contextmanager
    def participant(
        self, *, ttl_ms: int | None = None, wait_ms: int | None = None, lease: Lease | None = None
    ) -> Iterator[Lock]:
        """Return a context manager whose block starts when `count` participants have arrived.

        The end of the block waits until the others have finished, failed or crashed. An exception skips that wait.

        Args:
            ttl_ms: TTL of the participant's own lease in milliseconds, 30,000 by default. If the client crashes, it
                counts as present for up to this long.
            wait_ms: How long to wait at the start, and again at the end, in milliseconds. None sets no limit.
            lease: An open lease of this client, instead of a lease of the participant's own.

        Yields:
            A lock, which has the participant's `fence` and reports its loss like any other lock. Do not call its
            `proclaim`, because the others might then not wait for this participant.

        Raises:
            Timeout: The group was incomplete after `wait_ms`, or had not finished `wait_ms` after the block.
            LeaseNotFound: The lease was lost before the end of the block.
        """
        deadline = Deadline(wait_ms)
        with self._roster.create_entry("participant", ttl_ms, wait_ms, lease) as lock:
            group_keys = self._wait_for_release(lock, deadline)
            if not group_keys:
                raise Timeout(f"the barrier {self._name} did not have {self._count} participants within {wait_ms} ms")
            yield lock

        def has_group_left(entries: list[Record]) -> bool:
            return group_keys.isdisjoint(entry.key for entry in entries)

        if self._roster.wait_until(has_group_left, Deadline(wait_ms)) is None:
            raise Timeout(f"the other participants of the barrier {self._name} did not finish within {wait_ms} ms")

    def _wait_for_release(self, lock: Lock, deadline: Deadline) -> set[str]:
        """Return the keys of the participant's group, or an empty set if it has withdrawn at the deadline."""

        def can_proceed(entries: list[Record]) -> bool:
            waiting_keys = _list_waiting_keys(entries)
            return lock.key not in waiting_keys or waiting_keys.index(lock.key) == self._count - 1

        while True:
            entries = self._roster.wait_until(can_proceed, deadline, lock)
            if entries is None:
                if self._stop_waiting([lock.key]):
                    return set()
                continue

            waiting_keys = _list_waiting_keys(entries)
            if lock.key not in waiting_keys:
                return _find_group_keys(entries, lock.key)
            group_keys = waiting_keys[: self._count]
            if self._stop_waiting(group_keys):
                return set(group_keys)

    def _stop_waiting(self, keys: list[str]) -> bool:
        """Rewrite the entries if all of them still wait, and return whether they did."""
        conditions = [Key(key).version == 1 for key in keys]
        steps = [Key(key).put(b"", keep_lease=True) for key in keys]
        outcome = self._roster.store.txn(when(*conditions).then(*steps))
        return outcome.held


def _list_waiting_keys(entries: list[Record]) -> list[str]:
    return [entry.key for entry in entries if entry.version == 1]


def _find_group_keys(entries: list[Record], own_key: str) -> set[str]:
    release_revision = next(entry.mod_revision for entry in entries if entry.key == own_key)
    return {entry.key for entry in entries if entry.mod_revision == release_revision}
