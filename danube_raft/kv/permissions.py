"""A user's effective permissions: the union of its paths and the permissions of its roles.

    /a      the key /a, and every key with the prefix /a/
    /a/     every key with the prefix /a/
    /a*     every key with the prefix /a
    *       every key

A writable path is also readable. A role's permission grants read access, write access or both.

From feature level 3 on, a request may span adjacent or overlapping paths and permissions. Below that level, a single
path must cover the whole requested prefix, because replicas of older releases apply that rule.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from operator import itemgetter

from danube_raft.kv.accounts import NO_END, ROOT, Permission
from danube_raft.kv.spans import Span, overlap, span_of_prefix
from danube_raft.wire import permissions
from danube_raft.wire.arguments import READ_ACCESS, WRITE_ACCESS
from danube_raft.wire.byte_key import AnyKey, has_prefix, next_key, prefix_range, to_key
from danube_raft.wire.permissions import RequiredPermission

_FIRST_KEY = "\0"
_start = itemgetter(0)


class Paths:
    """The set of keys that a list of paths covers."""

    __slots__ = ("_keys", "_prefixes")

    def __init__(self, paths: Iterable[str]) -> None:
        prefixes, keys = [], []
        for path in paths:
            if path.endswith("*"):
                prefixes.append(path[:-1])
            elif path.endswith("/"):
                prefixes.append(path)
            else:
                prefixes.append(path + "/")
                keys.append(path)
        self._prefixes = tuple(prefixes)
        self._keys = frozenset(keys)

    def cover(self, need: RequiredPermission) -> bool:
        """Whether a single path covers the key, or the whole prefix, that `need` requires."""
        key = need.key
        is_below = key.startswith(self._prefixes) if isinstance(key, str) else has_prefix(key, self._prefixes)
        return is_below or (not need.is_prefix and key in self._keys)

    def spans(self) -> Iterator[Span]:
        """Yield the covered keys as spans."""
        yield from map(prefix_range, self._prefixes)
        yield from ((key, next_key(key)) for key in self._keys)


def span_of(permission: Permission) -> Span:
    """Return the key span of a role's permission."""
    start = to_key(permission.key)
    if not permission.range_end:
        return start, next_key(start)
    return start, None if permission.range_end == NO_END else to_key(permission.range_end)


def _covers(spans: Sequence[Span], need: RequiredPermission) -> bool:
    """Whether `spans` cover a required permission. They must be sorted, disjoint and non-adjacent."""
    start: AnyKey = need.key
    if need.is_prefix:
        start, end = span_of_prefix(start, *(need.span or ()))
    after = bisect_right(spans, start or _FIRST_KEY, key=_start)
    if not after:
        return False
    limit = spans[after - 1][1]
    if limit is None:
        return True
    return end is not None and end <= limit if need.is_prefix else start < limit


class Rights:
    """The permissions of one user. `roles` is None below feature level 3."""

    def __init__(
        self,
        admin: bool = False,
        read: tuple[str, ...] = (),
        write: tuple[str, ...] = (),
        roles: Mapping[str, Sequence[Permission]] | None = None,
    ) -> None:
        self.admin = admin or (roles is not None and ROOT in roles)
        self.roles = roles
        self.has_write_paths = bool(write)
        self.read = Paths(read + write)
        self.write = Paths(write)

    # The spans are merged on first use, because each change of a role replaces the permissions of all its users.

    @cached_property
    def _readable(self) -> list[Span]:
        return self._merged(self.read, WRITE_ACCESS)

    @cached_property
    def _writable(self) -> list[Span]:
        return self._merged(self.write, READ_ACCESS)

    def _merged(self, paths: Paths, excluded: str) -> list[Span]:
        if self.roles is None:
            return []
        granted = [span_of(each) for role in self.roles.values() for each in role if each.access != excluded]
        return overlap([*paths.spans(), *granted], ("", None))

    def lacks(self, wanted: Iterable[RequiredPermission], may_lease: bool = False) -> RequiredPermission | None:
        """Return the first required permission that is missing. With `may_lease`, leases need no write permission."""
        for need in wanted:
            if not self._cover(need) and not (may_lease and need.permission == permissions.ANY_WRITE):
                return need
        return None

    def _cover(self, need: RequiredPermission) -> bool:
        if self.admin:
            return need.permission != permissions.NODE
        if need.permission == permissions.READ:
            return self.read.cover(need) or _covers(self._readable, need)
        if need.permission == permissions.WRITE:
            return self.write.cover(need) or _covers(self._writable, need)
        return need.permission == permissions.ANY_WRITE and (self.has_write_paths or bool(self._writable))
