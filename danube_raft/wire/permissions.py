"""The permissions that an operation can require, and on which keys.

Every operation declares its required permissions (`declarations.py`). `kv/permissions.py` compares them with a user's.

A user's permissions must cover the whole range of an operation, so a wide request reveals nothing that a narrow request
would not. A requirement specifies both the exact range and the longest prefix that its keys share, because only the
prefix is checked below feature level 3.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from danube_raft.wire.byte_key import AnyKey, key_bytes, next_key, to_key

READ = "read"
WRITE = "write"
"""A path that a user may write is also readable.

A role may permit writing alone, so a write that reveals a value needs READ as well.
"""
ANY_WRITE = "any write"
"""Permission to write at least one key, no matter which."""
SNAPSHOT = "snapshot"
"""Permission to take and download snapshots."""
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


RequiredPermissions: TypeAlias = tuple[RequiredPermission, ...]

ANY_USER: RequiredPermissions = ()
ADMIN_ONLY: RequiredPermissions = (RequiredPermission(ADMIN),)
NODE_ONLY: RequiredPermissions = (RequiredPermission(NODE),)
ANY_WRITER: RequiredPermissions = (RequiredPermission(ANY_WRITE),)
"""Every operation that goes through the log needs at least this, because it costs time on every node."""


def read_prefix(prefix: AnyKey) -> RequiredPermissions:
    """Require READ on all keys with a prefix."""
    return (RequiredPermission(READ, prefix, is_prefix=True),)


def write_key(key: AnyKey, *, reveals_value: bool) -> RequiredPermissions:
    """Require WRITE on a key, and READ too if the result of the write reveals or depends on the key's value."""
    if reveals_value:
        return RequiredPermission(WRITE, key), RequiredPermission(READ, key)
    return (RequiredPermission(WRITE, key),)


def for_range(permission: str, *, start: AnyKey, end: AnyKey | None, prefix: AnyKey = "") -> RequiredPermissions:
    """Require a permission on the keys with `prefix` in [start, end). None is unbounded. An empty range needs none."""
    if end is not None:
        if end <= start:
            return ()
        if end == next_key(start):
            # This is how etcd's transactions read one key.
            return (RequiredPermission(permission, start),)
        prefix = max(prefix, shared_prefix(start, end), key=len)
    return (RequiredPermission(permission, prefix, is_prefix=True, span=(start, end)),)


def children_prefix(path: str | bytes) -> AnyKey:
    """The prefix of all keys under a path."""
    path_bytes = key_bytes(path)
    return to_key(path_bytes if path_bytes.endswith(b"/") else path_bytes + b"/")


def shared_prefix(start: AnyKey, end: AnyKey) -> AnyKey:
    """The longest common prefix of all keys in [start, end), where start < end."""
    # The next character is not always the next byte.
    low = key_bytes(start)
    high = key_bytes(end)
    length = 0
    while length < len(low) and low[length] == high[length]:
        length += 1

    # "/t/" to "/t0" is everything that begins with "/t/", because "0" follows "/".
    is_end_next_prefix = length < len(low) and len(high) == length + 1 and high[length] == low[length] + 1
    if is_end_next_prefix:
        length += 1
    return to_key(low[:length])
