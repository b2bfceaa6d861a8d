"""Authorization of lease operations. Admins may use every lease.

Access depends on the keys attached to the lease, as in etcd: attaching a key, renewing and revoking require write
permission on all of them, and listing them requires read permission.

A user who authenticates with an access key may in addition use only the leases that it granted. Other leases appear not
to exist.

Below feature level 4, the keys of a user's own lease are not checked if the user has an access key or write paths,
because replicas of older releases apply that rule. The receiving node checks them instead (`check_request`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

from danube_raft.errors import LeaseNotFound, PermissionDenied
from danube_raft.kv import limits
from danube_raft.kv.leases import Leases, LeaseState
from danube_raft.kv.results import LEASE_DENIED, LEASE_KEYS
from danube_raft.kv.sessions import Owner
from danube_raft.kv.users import Holder, Users
from danube_raft.wire.permissions import READ, WRITE, RequiredPermission

KEYS_LEVEL = 4
"""The feature level from which the keys of every lease are checked."""


class LeaseAccess:
    """A view of the leases, restricted to what the sender of one command may use."""

    __slots__ = ("_checks_own", "_holder", "_leases", "_progress")

    def __init__(self, leases: Leases, users: Users, session: Owner, level: int, progress: Callable[[], None]) -> None:
        self._checks_own = level >= KEYS_LEVEL
        self._progress = progress
        self._leases = leases
        holder = users.by_key[session[0]] if isinstance(session, tuple) else None
        self._holder: Holder | None = None if holder is None or holder.rights.admin else holder
        """None for an admin."""

    @property
    def owner(self) -> str:
        """The owner to record for a lease that the sender grants. Empty for an admin."""
        return "" if self._holder is None else self._holder.user

    def find(self, lease_id: int, right: str | None = WRITE) -> LeaseState | None:
        """Return the lease if it is visible to the sender.

        Raises PermissionDenied unless the sender has the permission `right` on all of the lease's keys. A `right` of
        None skips that check.
        """
        lease, holder = self._leases.get(lease_id), self._holder
        if lease is None or holder is None:
            return lease
        is_own = lease.owner == holder.user
        if not (is_own or holder.follows_etcd):
            return None
        is_exempt = is_own and not self._checks_own and (holder.rights.has_write_paths or not holder.follows_etcd)
        if right is not None and not is_exempt:
            self._check_keys(holder, lease, right)
        return lease

    def get(self, lease_id: int, right: str | None = WRITE) -> LeaseState:
        """Like `find`, but raises LeaseNotFound instead of returning None."""
        lease = self.find(lease_id, right)
        if lease is None:
            raise LeaseNotFound(details=lease_id)
        return lease

    def check_joinable(self, lease_id: int) -> None:
        """Raise an error unless the sender may attach keys to this lease. Call this before each such put."""
        lease = self.get(lease_id)
        if lease.private:
            raise LeaseNotFound(details=lease_id)
        if self._holder is None or lease.writable_with is not self._holder.rights:
            lease.writable_with = None

    def check_request(self, op: str, arguments: tuple[Any, ...]) -> None:
        """Raise PermissionDenied if the keys of a lease forbid renewing it, revoking it or listing them."""
        if op == "lease_keep_alive":
            for lease_id in arguments[0]:
                self.find(lease_id)
        elif op == "lease_revoke":
            self.find(arguments[0])
        elif op == "lease_time_to_live" and arguments[1]:
            self.find(arguments[0], READ)

    def page(self, first: int) -> Iterator[LeaseState]:
        """Yield one page of the leases that the sender may list, starting at ID `first`. Raises PermissionDenied."""
        holder = self._holder
        if holder is None or not holder.follows_etcd or holder.rights.has_write_paths:
            yield from islice(self._leases.since(first, self.owner), limits.LEASES_PAGE)
            return
        for lease in islice(self._leases.since(first, ""), limits.LEASES_PAGE):
            self._check_keys(holder, lease, READ)
            yield lease

    def _check_keys(self, holder: Holder, lease: LeaseState, right: str) -> None:
        """Check a permission on all keys of a lease. WRITE is cached, or attaching n keys would take O(n²) time."""
        if right == WRITE and lease.writable_with is holder.rights:
            return
        # A lease may have a million keys, and one entry may check many leases.
        self._progress()
        if holder.rights.lacks(RequiredPermission(right, key) for key in lease.keys) is not None:
            raise PermissionDenied(LEASE_DENIED, LEASE_KEYS if self._checks_own else None)
        if right == WRITE:
            lease.writable_with = holder.rights
