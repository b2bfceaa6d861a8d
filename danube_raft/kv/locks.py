"""Locks: queues of keys.

The key `NAME/LEASE` is the place of a lease in the queue for the lock NAME. The oldest key holds the lock, and its
`create_revision` is the fencing token. A place ends with its key: when somebody deletes it, or when the lease ends. So a lock needs
no state of its own, and `get`, `watch` and transactions work on it.

Whether a key is a place depends on its name alone. If it depended on the lease in its record, a put without a lease would pass the
lock on, and a put with the lease would bring the old place back: two clients would hold the lock.
"""

from __future__ import annotations

from collections.abc import Sequence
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
"""Leases and keys that one listing of the locks looks at: some 30 ms."""

age = itemgetter(CREATE_REVISION, KEY)
"""What the places of a lock are sorted by."""


def place_of(name: str, lease: int) -> str:
    """The key of a lease in the queue for this lock."""
    return f"{name}/{lease}"


def check_room(history: History, name: str) -> None:
    """Raise InvalidArgument unless there may be one more key below the name."""
    if len(_keys(history, name)) >= limits.MAX_LOCK_KEYS:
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
    """Of the holder's lease."""
    waiting: int


def all_held(history: History, leases: Leases, prefix: AnyKey, now_ms: int) -> tuple[list[Held], int]:
    """The locks below a prefix, sorted by name, and how many keys were looked at; with more than `LIST_WORK`, some may be missing.

    No index has the locks, but each place is a key of its lease and ends with that lease's id: in decimal digits, or in hexadecimal ones as
    etcd's clients write it.
    """
    queues: dict[str, list[Record]] = {}
    work = 0
    for lease in leases.since(0, ""):
        ends = f"/{lease.id}", f"/{lease.id:x}"
        keys = [] if lease.private else list(islice(lease.keys, LIST_WORK + 1 - work))
        for key in keys:
            if isinstance(key, str) and key.endswith(ends) and begins(key, prefix):
                queues.setdefault(key.rpartition("/")[0], []).append(history.records[key])
        work += 1 + len(keys)
        if work > LIST_WORK:
            break
    found = []
    for name, places in sorted(queues.items()):
        holder = min(places, key=age)
        own = leases.get(holder[LEASE])
        assert own is not None, "the key was found by its lease"
        found.append(Held(name, holder, max(0, own.deadline_ms - now_ms), len(places) - 1))
    return found, work


def _keys(history: History, name: str) -> list[AnyKey]:
    """The keys below the name, up to one more than the limit."""
    return list(islice(history.keys(*below(name + "/")), limits.MAX_LOCK_KEYS + 1))
