"""Locks, implemented as queues of keys.

The key `NAME/LEASE` is a lease's entry (a *waiter*) in the queue of the lock NAME. The oldest entry holds the
lock, and its `create_revision` is the fencing token. An entry leaves the queue when its key is deleted, by a client or
together with its lease. A lock therefore needs no state of its own, and works with `get`, `watch` and transactions.

Native clients and etcd clients share the queue. `wire/lock_keys.py` defines which keys are waiters.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from operator import itemgetter

from danube_raft.errors import InvalidArgument
from danube_raft.kv import limits
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases
from danube_raft.kv.results import TOO_MANY_LOCK_KEYS, error_message
from danube_raft.wire.byte_key import AnyKey, has_prefix, prefix_range
from danube_raft.wire.lease_operations import LockRow
from danube_raft.wire.lock_keys import ends_with_lease_id, is_waiter
from danube_raft.wire.records import CREATE_REVISION, KEY, LEASE

MAX_LOCK_LIST_WORK_UNITS = 100_000
"""Maximum leases and keys that a listing visits to find locks, and again to read their queues (about 50 ms each)."""


waiter_sort_key = itemgetter(CREATE_REVISION, KEY)
"""Sort key of a lock's queue entries."""


def waiter_key(name: str, lease: int) -> str:
    """Return the key of a lease's entry in a lock's queue."""
    return f"{name}/{lease}"


def check_queue_capacity(history: History, name: str) -> None:
    """Raise InvalidArgument if the number of keys under the lock's name has reached the limit."""
    if history.count(*prefix_range(name + "/")) >= limits.MAX_KEYS_PER_LOCK:
        raise InvalidArgument(error_message(InvalidArgument.code, TOO_MANY_LOCK_KEYS), TOO_MANY_LOCK_KEYS)


def list_held_locks(history: History, leases: Leases, prefix: AnyKey, now_ms: int) -> tuple[list[LockRow], int]:
    """Return the held locks whose keys all start with `prefix`, sorted by name, and the number of keys visited.

    If that number exceeds `MAX_LOCK_LIST_WORK_UNITS`, the list may be incomplete, but each listed lock is accurate.
    """
    names, work_units = _find_lock_names(history, leases, prefix)
    held_locks = []
    keys_visited = 0
    for name in sorted(names):
        # Read the whole queue, not only the entries found through leases, because the holder's key may have no lease.
        keys = list(islice(history.keys(*prefix_range(name + "/")), MAX_LOCK_LIST_WORK_UNITS + 1 - keys_visited))
        keys_visited += len(keys)
        if keys_visited > MAX_LOCK_LIST_WORK_UNITS:
            break

        records = [history.records[key] for key in keys]
        waiters = [record for record in records if is_waiter(name + "/", record[KEY], record[LEASE])]
        if waiters:
            holder = min(waiters, key=waiter_sort_key)
            lease = leases.get(holder[LEASE])
            remaining_ms = 0 if lease is None else max(0, lease.deadline_ms - now_ms)
            held_locks.append(LockRow(name, holder, remaining_ms, len(waiters) - 1))
    return held_locks, work_units + keys_visited


def _find_lock_names(history: History, leases: Leases, prefix: AnyKey) -> tuple[set[str], int]:
    """Return the names of the locks under a prefix, and the work done to find them.

    Lock names are not indexed. A lock is found by a waiter whose key ends with the ID of its own lease.
    """
    names = set()
    work_units = 0
    for key, lease in islice(_iter_leased_keys(history, leases, prefix), MAX_LOCK_LIST_WORK_UNITS + 1):
        work_units += 1
        if lease and isinstance(key, str) and ends_with_lease_id(key, lease):
            name = key.rpartition("/")[0]
            if has_prefix(name + "/", prefix):
                names.add(name)
    return names, work_units


def _iter_leased_keys(history: History, leases: Leases, prefix: AnyKey) -> Iterator[tuple[AnyKey, int]]:
    """Yield (key, ID of its non-private lease or 0), scanning the prefix or all leases, whichever is smaller."""
    if history.count(*prefix_range(prefix)) <= len(leases):
        for key in history.keys(*prefix_range(prefix)):
            key_lease = leases.get(history.records[key][LEASE])
            if key_lease is None or key_lease.private:
                yield key, 0
            else:
                yield key, key_lease.id
        return

    for lease in leases.iter_from(0, ""):
        if lease.private or not lease.keys:
            yield "", 0
        else:
            yield from ((key, lease.id) for key in lease.keys)
