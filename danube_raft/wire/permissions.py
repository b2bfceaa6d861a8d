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

from danube_raft.wire.arguments import COUNTERS_PREFIX
from danube_raft.wire.byte_key import AnyKey, key_bytes, next_key, to_key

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


class RequiredPermission(NamedTuple):
    """A permission, and the key for which it is needed; with `is_prefix`, every key with that prefix."""

    permission: str
    key: AnyKey = ""
    is_prefix: bool = False
    span: tuple[AnyKey, AnyKey | None] | None = None
    """The start and the end of the keys, if the operation reaches only a part of the prefix."""


Arguments: TypeAlias = tuple[Any, ...]
Needs: TypeAlias = Callable[[Arguments], tuple[RequiredPermission, ...]]


def _always(*needed: RequiredPermission) -> Needs:
    """Require `needed` regardless of the arguments."""
    return lambda _: needed


def _first(permission: str, *, below: bool = False) -> Needs:
    """Require the permission `permission` on the first argument, which is a key or, with `below`, a prefix."""
    return lambda arguments: (RequiredPermission(permission, arguments[0], below),)


nothing = _always()
admin = _always(RequiredPermission(ADMIN))
node = _always(RequiredPermission(NODE))
write_anything = _always(RequiredPermission(ANY_WRITE))
"""Requires write permission on at least one key.

Every operation that goes through the log needs at least this, because it costs time on every node.
"""
read_key, read_prefix = _first(READ), _first(READ, below=True)
write_prefix = _first(WRITE, below=True)


def write_key_with_prev(place: int) -> Needs:
    """The first argument is a key. The flag at `place`, which a step may omit, requests the key's previous record."""

    def needed(arguments: Arguments) -> tuple[RequiredPermission, ...]:
        if len(arguments) > place and arguments[place]:
            return change_key(arguments)
        return (RequiredPermission(WRITE, arguments[0]),)

    return needed


def change_key(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first argument is a key, and the result depends on its value."""
    return RequiredPermission(WRITE, arguments[0]), RequiredPermission(READ, arguments[0])


def admin_unless_named(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first argument names a user or role, or is empty for all. The node checks that a name is the sender's own."""
    return () if arguments[0] else admin(arguments)


def write_lock(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first argument is the name of a lock, whose keys are below it."""
    return RequiredPermission(WRITE, arguments[0] + "/", is_prefix=True), RequiredPermission(
        READ, arguments[0] + "/", is_prefix=True
    )


def write_counter(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first argument is the counter's name."""
    return (RequiredPermission(WRITE, COUNTERS_PREFIX + arguments[0]),)


def read_children(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first argument is the parent path of the keys."""
    return (RequiredPermission(READ, children_prefix(arguments[0]), is_prefix=True),)


def span(permission: str, start: AnyKey, end: AnyKey | None, prefix: AnyKey = "") -> tuple[RequiredPermission, ...]:
    """Require `permission` on the keys with `prefix` in [start, end).

    None is unbounded. An empty range needs nothing.
    """
    if end is not None:
        if end <= start:
            return ()
        if end == next_key(start):
            # This is how etcd's transactions read one key.
            return (RequiredPermission(permission, start),)
        prefix = max(prefix, shared_prefix(start, end), key=len)
    return (RequiredPermission(permission, prefix, is_prefix=True, span=(start, end)),)


def read_span(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first two arguments are the start and the end of a range."""
    return span(READ, *arguments[:2])


def read_range(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The arguments of the operation `range`."""
    return span(READ, arguments[7] or "", arguments[8], arguments[0])


def read_step(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The arguments of the step `range`, some of which may be left out."""
    start, end = (*arguments[3:5], None, None)[:2]
    return span(READ, start or "", end, arguments[0])


def write_span(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The arguments of the step `delete_range`, some of which may be left out."""
    start, end, prev = (*arguments, None, None)[:3]
    return span(WRITE, start, end) + (span(READ, start, end) if prev else ())


def read_prefixes(arguments: Arguments) -> tuple[RequiredPermission, ...]:
    """The first argument is one prefix or several."""
    prefixes = arguments[0]
    if type(prefixes) is not tuple:
        prefixes = (prefixes,)
    return tuple([RequiredPermission(READ, prefix, is_prefix=True) for prefix in prefixes])


def children_prefix(path: str | bytes) -> AnyKey:
    """The prefix of all keys under a path."""
    data = key_bytes(path)
    return to_key(data if data.endswith(b"/") else data + b"/")


def shared_prefix(start: AnyKey, end: AnyKey) -> AnyKey:
    """The longest common prefix of all keys in [start, end), where start < end."""
    # The next character is not always the next byte.
    return to_key(key_bytes(start)[: _shared_prefix_length(key_bytes(start), key_bytes(end))])


def _shared_prefix_length(start: bytes, end: bytes) -> int:
    size = 0
    while size < len(start) and start[size] == end[size]:
        size += 1
    # "/t/" to "/t0" is everything that begins with "/t/", because "0" follows "/".
    end_is_successor = size < len(start) and len(end) == size + 1 and end[size] == start[size] + 1
    return size + end_is_successor
