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

from danube_raft.kv.accounts import ROOT, UNBOUNDED_END, Permission
from danube_raft.kv.spans import Span, intersect, prefix_span
from danube_raft.wire import permissions
from danube_raft.wire.arguments import READ_ACCESS, WRITE_ACCESS
from danube_raft.wire.byte_key import AnyKey, has_prefix, next_key, prefix_range, to_key
from danube_raft.wire.permissions import RequiredPermission

_SMALLEST_KEY = "\0"
_span_start = itemgetter(0)


class PathSet:
    """The set of keys that a list of paths covers."""

    __slots__ = ("_exact_keys", "_prefixes")

    def __init__(self, paths: Iterable[str]) -> None:
        prefixes = []
        keys = []
        for path in paths:
            if path.endswith("*"):
                prefixes.append(path[:-1])
            elif path.endswith("/"):
                prefixes.append(path)
            else:
                prefixes.append(path + "/")
                keys.append(path)
        self._prefixes = tuple(prefixes)
        self._exact_keys = frozenset(keys)

    def covers(self, requirement: RequiredPermission) -> bool:
        """Whether a single path covers the key, or the whole prefix, that `requirement` requires."""
        key = requirement.key
        is_under_prefix = key.startswith(self._prefixes) if isinstance(key, str) else has_prefix(key, self._prefixes)
        return is_under_prefix or (not requirement.is_prefix and key in self._exact_keys)

    def covers_path(self, path: str) -> bool:
        """Whether these paths cover every key that `path` covers."""
        other = PathSet([path])
        return all(prefix.startswith(self._prefixes) for prefix in other._prefixes) and all(
            key.startswith(self._prefixes) or key in self._exact_keys for key in other._exact_keys
        )

    def spans(self) -> Iterator[Span]:
        """Yield the covered keys as spans."""
        yield from map(prefix_range, self._prefixes)
        yield from ((key, next_key(key)) for key in self._exact_keys)


def permission_span(permission: Permission) -> Span:
    """Return the key span of a role's permission."""
    start = to_key(permission.key)
    if not permission.range_end:
        return start, next_key(start)
    if permission.range_end == UNBOUNDED_END:
        return start, None
    return start, to_key(permission.range_end)


def _spans_cover(spans: Sequence[Span], requirement: RequiredPermission) -> bool:
    """Whether `spans` cover a required permission. They must be sorted, disjoint and non-adjacent."""
    start: AnyKey = requirement.key
    if requirement.is_prefix:
        start, end = prefix_span(start, *(requirement.span or ()))

    next_span_index = bisect_right(spans, start or _SMALLEST_KEY, key=_span_start)
    if not next_span_index:
        return False
    _, span_end = spans[next_span_index - 1]
    if span_end is None:
        return True
    if requirement.is_prefix:
        return end is not None and end <= span_end
    return start < span_end


class EffectivePermissions:
    """The permissions of one user. `roles` is None below feature level 3."""

    def __init__(
        self,
        admin: bool = False,
        read: tuple[str, ...] = (),
        write: tuple[str, ...] = (),
        roles: Mapping[str, Sequence[Permission]] | None = None,
        snapshot: bool = False,
    ) -> None:
        self.admin = admin or (roles is not None and ROOT in roles)
        self.roles = roles
        self.snapshot = snapshot
        self.has_write_paths = bool(write)
        self.read = PathSet(read + write)
        self.write = PathSet(write)

    # The spans are merged on first use, because each change of a role replaces the permissions of all its users.

    @cached_property
    def _readable_spans(self) -> list[Span]:
        return self._merge_path_and_role_spans(self.read, WRITE_ACCESS)

    @cached_property
    def _writable_spans(self) -> list[Span]:
        return self._merge_path_and_role_spans(self.write, READ_ACCESS)

    def _merge_path_and_role_spans(self, paths: PathSet, excluded_access: str) -> list[Span]:
        role_spans = [
            permission_span(permission)
            for role in (self.roles or {}).values()
            for permission in role
            if permission.access != excluded_access
        ]
        return intersect([*paths.spans(), *role_spans], ("", None))

    def find_missing(
        self, requirements: Iterable[RequiredPermission], can_use_leases: bool = False
    ) -> RequiredPermission | None:
        """Return the first required permission that is missing.

        With `can_use_leases`, leases need no write permission.
        """
        for requirement in requirements:
            is_waived = can_use_leases and requirement.permission == permissions.ANY_WRITE
            if not self._is_granted(requirement) and not is_waived:
                return requirement
        return None

    def find_denied_key(self, permission: str, keys: Iterable[AnyKey]) -> AnyKey | None:
        """Return the first key on which READ or WRITE is missing. For many keys, this is faster than `find_missing`."""
        if self.admin:
            return None
        spans = self._readable_spans if permission == permissions.READ else self._writable_spans
        for key in keys:
            next_span_index = bisect_right(spans, key, key=_span_start)
            if not next_span_index:
                return key
            _, span_end = spans[next_span_index - 1]
            if span_end is not None and key >= span_end:
                return key
        return None

    def _is_granted(self, requirement: RequiredPermission) -> bool:
        if self.admin:
            return requirement.permission != permissions.NODE
        if requirement.permission == permissions.READ:
            return self.read.covers(requirement) or (
                self.roles is not None and _spans_cover(self._readable_spans, requirement)
            )
        if requirement.permission == permissions.WRITE:
            return self.write.covers(requirement) or (
                self.roles is not None and _spans_cover(self._writable_spans, requirement)
            )
        if requirement.permission == permissions.SNAPSHOT:
            return self.snapshot
        return requirement.permission == permissions.ANY_WRITE and (self.has_write_paths or bool(self._writable_spans))
