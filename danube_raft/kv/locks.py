"""Locks: queues of keys.

The key `NAME/LEASE` is the place of a lease in the queue for the lock NAME. The oldest key holds the lock, and its
`create_revision` is the fencing token. A place ends with its key: when somebody deletes it, or when the lease ends. So a lock needs
no state of its own, and `get`, `watch` and transactions work on it.

Whether a key is a place depends on its name alone. If it depended on the lease in its record, a put without a lease would pass the
lock on, and a put with the lease would bring the old place back: two clients would hold the lock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from danube_raft.errors import InvalidArgument
from danube_raft.kv import limits
from danube_raft.kv.history import History
from danube_raft.kv.leases import Leases
from danube_raft.kv.record import CREATE_REVISION, KEY, LEASE, Record
from danube_raft.kv.results import TOO_MANY_KEYS, explain
from danube_raft.wire.byte_key import AnyKey, begins, below

LIST_WORK = 100_000
"""Leases and keys that one listing of the locks looks at to find them, and again to read their queues: some 50 ms each time."""

age = itemgetter(CREATE_REVISION, KEY)
"""What the places of a lock are sorted by."""


def place_of(name: str, lease: int) -> str:
    """The key of a lease in the queue for this lock."""
    return f"{name}/{lease}"


def check_room(history: History, name: str) -> None:
    """Raise InvalidArgument unless there may be one more key below the name."""
    if history.count(*below(name + "/")) >= limits.MAX_LOCK_KEYS:
        raise InvalidArgument(explain(InvalidArgument.code, TOO_MANY_KEYS), TOO_MANY_KEYS)


def queue(history: History, name: str) -> Sequence[Record]:
    """The places of a lock, the holder's first. Keys that are no places do not count. Raises InvalidArgument if there are
    more than `MAX_LOCK_KEYS` keys below the name."""
    keys = _keys(history, name)
    if len(keys) > limits.MAX_LOCK_KEYS:
        raise InvalidArgument(explain(InvalidArgument.code, TOO_MANY_KEYS), TOO_MANY_KEYS)
    start = len(name) + 1
    places = [key for key in keys if isinstance(key, str) and key[start:].isascii() and key[start:].isdigit()]
    return sorted([history.records[key] for key in places], key=age)


class Held(NamedTuple):
    """A lock that somebody holds."""

    name: str
    holder: Record
    left_ms: int
    """Of the holder's lease; 0 if its key has none."""
    waiting: int


def all_held(history: History, leases: Leases, prefix: AnyKey, now_ms: int) -> tuple[list[Held], int]:
    """The locks whose keys all begin with a prefix, sorted by name, and how many keys were looked at.

    With more than `LIST_WORK`, locks may be missing. Those that are listed are right.
    """
    names, work = _names(history, leases, prefix)
    found, spent = [], 0
    for name in sorted(names):
        # Not only the places that were found: the holder's key may have lost its lease.
        keys = list(islice(history.keys(*below(name + "/")), LIST_WORK + 1 - spent))
        spent += len(keys)
        if spent > LIST_WORK:
            break
        records = [history.records[key] for key in keys]
        places = [each for each in records if _is_place(each, name)]
        if places:
            holder = min(places, key=age)
            lease = leases.get(holder[LEASE])
            left_ms = 0 if lease is None else max(0, lease.deadline_ms - now_ms)
            found.append(Held(name, holder, left_ms, len(places) - 1))
    return found, work + spent


def _names(history: History, leases: Leases, prefix: AnyKey) -> tuple[set[str], int]:
    """The names of the locks below a prefix, and the work of finding them.

    No index has the locks, but a place is a key of its lease and ends with that lease's id: in decimal digits, or in hexadecimal ones as
    etcd's clients write it.
    """
    names, work = set(), 0
    for key, lease in islice(_leased(history, leases, prefix), LIST_WORK + 1):
        work += 1
        if lease and isinstance(key, str) and key.endswith((f"/{lease}", f"/{lease:x}")):
            name = key.rpartition("/")[0]
            if begins(name + "/", prefix):
                names.add(name)
    return names, work


def _leased(history: History, leases: Leases, prefix: AnyKey) -> Iterator[tuple[AnyKey, int]]:
    """Keys with the lease that a client has granted, or 0: those below the prefix or those of all leases, whichever are fewer."""
    if history.count(*below(prefix)) <= len(leases):
        for key in history.keys(*below(prefix)):
            own = leases.get(history.records[key][LEASE])
            yield key, 0 if own is None or own.private else own.id
        return
    for lease in leases.since(0, ""):
        if lease.private or not lease.keys:
            yield "", 0
        else:
            yield from ((key, lease.id) for key in lease.keys)


def _is_place(record: Record, name: str) -> bool:
    """Whether a record below the name is a place, of this store's clients or of etcd's."""
    end = record[KEY][len(name) + 1 :]
    return isinstance(end, str) and ((end.isascii() and end.isdigit()) or end == f"{record[LEASE]:x}")


def _keys(history: History, name: str) -> list[AnyKey]:
    """The keys below the name, up to one more than the limit."""
    return list(islice(history.keys(*below(name + "/")), limits.MAX_LOCK_KEYS + 1))
