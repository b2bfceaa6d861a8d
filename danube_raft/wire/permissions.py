"""The permissions that each operation needs, and on which keys.

Every operation declares a function from its validated arguments to its needs (`operations.py`). The function depends
only on the arguments, so it returns the same result on the node that receives a request and on every replica that
applies the command. `kv/users.py` compares the needs with a user's permissions.

A user's permissions must cover the whole range of an operation, so a wide request reveals nothing that a narrow request
would not. A need specifies both the exact range and the longest prefix that its keys share, because only the prefix is
checked below feature level 3.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, TypeAlias

from danube_raft.wire.arguments import COUNTERS
from danube_raft.wire.byte_key import AnyKey, bytes_of, key_of, next_key

READ = "read"
WRITE = "write"
"""A path that a user may write is also readable.

A role may permit writing alone, so a write that reveals a value needs READ as well.
"""
ANY_WRITE = "any write"
"""Permission to write at least one key, no matter which."""
ADMIN = "admin"
NODE = "node"
"""Required for operations that only a node issues. No user has this permission."""


class Need(NamedTuple):
    """A permission, and the key for which it is needed; with `below`, every key with that prefix."""

    right: str
    key: AnyKey = ""
    below: bool = False
    span: tuple[AnyKey, AnyKey | None] | None = None
    """The start and the end of the keys, if the operation reaches only a part of the prefix."""


Arguments: TypeAlias = tuple[Any, ...]
Needs: TypeAlias = Callable[[Arguments], tuple[Need, ...]]


def _always(*needed: Need) -> Needs:
    """Require `needed` regardless of the arguments."""
    return lambda _: needed


def _first(right: str, *, below: bool = False) -> Needs:
    """Require the permission `right` on the first argument, which is a key or, with `below`, a prefix."""
    return lambda arguments: (Need(right, arguments[0], below),)


nothing = _always()
admin = _always(Need(ADMIN))
node = _always(Need(NODE))
write_anything = _always(Need(ANY_WRITE))
"""Requires write permission on at least one key.

Every operation that goes through the log needs at least this, because it costs time on every node.
"""
read_key, read_prefix = _first(READ), _first(READ, below=True)
write_prefix = _first(WRITE, below=True)


def write_key_with_prev(place: int) -> Needs:
    """The first argument is a key. The flag at `place`, which a step may omit, requests the key's previous record."""

    def needed(arguments: Arguments) -> tuple[Need, ...]:
        if len(arguments) > place and arguments[place]:
            return change_key(arguments)
        return (Need(WRITE, arguments[0]),)

    return needed


def change_key(arguments: Arguments) -> tuple[Need, ...]:
    """The first argument is a key, and the result depends on its value."""
    return Need(WRITE, arguments[0]), Need(READ, arguments[0])


def admin_unless_named(arguments: Arguments) -> tuple[Need, ...]:
    """The first argument names a user or role, or is empty for all. The node checks that a name is the sender's own."""
    return () if arguments[0] else admin(arguments)


def write_lock(arguments: Arguments) -> tuple[Need, ...]:
    """The first argument is the name of a lock, whose keys are below it."""
    return Need(WRITE, arguments[0] + "/", below=True), Need(READ, arguments[0] + "/", below=True)


def write_counter(arguments: Arguments) -> tuple[Need, ...]:
    """The first argument is the counter's name."""
    return (Need(WRITE, COUNTERS + arguments[0]),)


def read_children(arguments: Arguments) -> tuple[Need, ...]:
    """The first argument is the parent path of the keys."""
    return (Need(READ, children_prefix(arguments[0]), below=True),)


def span(right: str, start: AnyKey, end: AnyKey | None, prefix: AnyKey = "") -> tuple[Need, ...]:
    """Require `right` on the keys with `prefix` in [start, end). None is unbounded. An empty range needs nothing."""
    if end is not None:
        if end <= start:
            return ()
        if end == next_key(start):
            # This is how etcd's transactions read one key.
            return (Need(right, start),)
        prefix = max(prefix, shared_prefix(start, end), key=len)
    return (Need(right, prefix, below=True, span=(start, end)),)


def read_span(arguments: Arguments) -> tuple[Need, ...]:
    """The first two arguments are the start and the end of a range."""
    return span(READ, *arguments[:2])


def read_range(arguments: Arguments) -> tuple[Need, ...]:
    """The arguments of the operation `range`."""
    return span(READ, arguments[7] or "", arguments[8], arguments[0])


def read_step(arguments: Arguments) -> tuple[Need, ...]:
    """The arguments of the step `range`, some of which may be left out."""
    start, end = (*arguments[3:5], None, None)[:2]
    return span(READ, start or "", end, arguments[0])


def write_span(arguments: Arguments) -> tuple[Need, ...]:
    """The arguments of the step `delete_range`, some of which may be left out."""
    start, end, prev = (*arguments, None, None)[:3]
    return span(WRITE, start, end) + (span(READ, start, end) if prev else ())


def read_prefixes(arguments: Arguments) -> tuple[Need, ...]:
    """The first argument is one prefix or several."""
    prefixes = arguments[0]
    if type(prefixes) is not tuple:
        prefixes = (prefixes,)
    return tuple([Need(READ, prefix, below=True) for prefix in prefixes])


def children_prefix(path: str | bytes) -> AnyKey:
    """The prefix of all keys under a path."""
    data = bytes_of(path)
    return key_of(data if data.endswith(b"/") else data + b"/")


def shared_prefix(start: AnyKey, end: AnyKey) -> AnyKey:
    """The longest common prefix of all keys in [start, end), where start < end."""
    # The next character is not always the next byte.
    return key_of(bytes_of(start)[: _shared(bytes_of(start), bytes_of(end))])


def _shared(start: bytes, end: bytes) -> int:
    size = 0
    while size < len(start) and start[size] == end[size]:
        size += 1
    # "/t/" to "/t0" is everything that begins with "/t/", because "0" follows "/".
    is_next = size < len(start) and len(end) == size + 1 and end[size] == start[size] + 1
    return size + is_next
