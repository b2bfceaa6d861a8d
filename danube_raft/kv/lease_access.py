"""Authorization of lease operations. Admins may use every lease.

Access depends on the keys attached to the lease, as in etcd: attaching a key, renewing and revoking require write
permission on all of them, and listing them requires read permission.

A user who authenticates with an access key may in addition use only the leases that it granted, and read the private
lease of a key whose TTL it was the last to set. Other leases appear not to exist.

A put that names the private lease of its own key attaches nothing, so it needs only the permission for that key.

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
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.kv.results import LEASE_DENIED_MESSAGE, LEASE_KEYS_DENIED
from danube_raft.kv.users import UserCredential, Users
from danube_raft.wire import features
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.commands import SESSION_PUBLIC_KEY, SessionId
from danube_raft.wire.declarations import Operation
from danube_raft.wire.lease_operations import LeaseKeepAliveOp, LeaseRevokeOp, LeaseTimeToLiveOp
from danube_raft.wire.permissions import READ, WRITE


class LeaseAccess:
    """A view of the leases, restricted to what the sender of one command may use."""

    __slots__ = ("_can_puts_keep_ttl", "_credential", "_leases", "_report_progress", "_should_check_keys_of_own_leases")

    def __init__(
        self, leases: Leases, users: Users, session: SessionId, feature_level: int, report_progress: Callable[[], None]
    ) -> None:
        self._should_check_keys_of_own_leases = feature_level >= features.LEASE_KEY_PERMISSIONS
        self._can_puts_keep_ttl = feature_level >= features.PUTS_KEEP_TTL
        self._report_progress = report_progress
        self._leases = leases

        credential = users.by_key[session[SESSION_PUBLIC_KEY]] if isinstance(session, tuple) else None
        is_admin = credential is None or credential.permissions.admin
        self._credential: UserCredential | None = None if is_admin else credential
        """None for an admin."""

    @property
    def owner(self) -> str:
        """The owner to record for a lease that the sender grants, or whose TTL it sets. Empty for an admin."""
        return "" if self._credential is None else self._credential.user

    def find(self, lease_id: int, access: str | None = WRITE, *, is_read_only: bool = False) -> LeaseState | None:
        """Return the lease if it is visible to the sender.

        Raises PermissionDenied unless the sender has the permission `access` on all of the lease's keys. A `access` of
        None skips that check. `is_read_only` also makes the sender's private leases visible.
        """
        lease = self._leases.get(lease_id)
        credential = self._credential
        if lease is None or credential is None:
            return lease

        is_own_lease = lease.owner == credential.user and (is_read_only or not lease.private)
        if not (is_own_lease or credential.has_etcd_lease_rules):
            return None

        should_skip_key_permissions = (
            is_own_lease
            and not self._should_check_keys_of_own_leases
            and (credential.permissions.has_write_paths or not credential.has_etcd_lease_rules)
        )
        if access is not None and not should_skip_key_permissions:
            self._check_key_permissions(credential, lease, access)
        return lease

    def get(self, lease_id: int, access: str | None = WRITE, *, is_read_only: bool = False) -> LeaseState:
        """Like `find`, but raises LeaseNotFound instead of returning None."""
        lease = self.find(lease_id, access, is_read_only=is_read_only)
        if lease is None:
            raise LeaseNotFound(details=lease_id)
        return lease

    def check_can_put(self, key: AnyKey, lease_id: int) -> None:
        """Raise an error unless the sender may put this key with this lease. Call this before each such put."""
        lease = self._leases.get(lease_id)
        keeps_ttl = self._can_puts_keep_ttl and lease is not None and lease.private and key in lease.keys
        if not keeps_ttl:
            self.check_can_attach_keys(lease_id)

    def check_can_attach_keys(self, lease_id: int) -> None:
        """Raise an error unless the sender may attach keys to this lease."""
        lease = self.get(lease_id)
        if lease.private:
            raise LeaseNotFound(details=lease_id)
        if self._credential is None or lease.verified_write_permissions is not self._credential.permissions:
            lease.verified_write_permissions = None

    def check_request(self, op: Operation[Any]) -> None:
        """Raise PermissionDenied if the keys of a lease forbid renewing it, revoking it or listing them."""
        if isinstance(op, LeaseKeepAliveOp):
            for lease_id in op.leases:
                self.find(lease_id)
        elif isinstance(op, LeaseRevokeOp):
            self.find(op.lease)
        elif isinstance(op, LeaseTimeToLiveOp) and op.keys:
            self.find(op.lease, READ)

    def list_page(self, first_id: int) -> Iterator[LeaseState]:
        """Yield one page of the leases that the sender may list, starting at ID `first_id`. Raises PermissionDenied."""
        credential = self._credential
        if credential is None or not credential.has_etcd_lease_rules or credential.permissions.has_write_paths:
            yield from islice(self._leases.iter_from(first_id, self.owner), limits.LEASE_PAGE_SIZE)
            return
        for lease in islice(self._leases.iter_from(first_id, ""), limits.LEASE_PAGE_SIZE):
            self._check_key_permissions(credential, lease, READ)
            yield lease

    def _check_key_permissions(self, credential: UserCredential, lease: LeaseState, access: str) -> None:
        """Raise PermissionDenied unless the credential has a permission on all keys of a lease."""
        permissions = credential.permissions
        if access == WRITE and lease.verified_write_permissions is permissions:
            return

        # A lease may have a million keys, and one entry may check many leases.
        self._report_progress()
        if access == WRITE:
            is_permitted = _can_write_all_keys(permissions, lease)
        else:
            is_permitted = permissions.find_denied_key(READ, lease.keys) is None
        if not is_permitted:
            details = LEASE_KEYS_DENIED if self._should_check_keys_of_own_leases else None
            raise PermissionDenied(LEASE_DENIED_MESSAGE, details)


def _can_write_all_keys(permissions: EffectivePermissions, lease: LeaseState) -> bool:
    """The lease remembers either outcome, or else every put and renewal would visit all of its keys."""
    denied_key = lease.denied_key
    if denied_key is not None and denied_key in lease.keys and permissions.find_denied_key(WRITE, (denied_key,)):
        return False

    lease.denied_key = permissions.find_denied_key(WRITE, lease.keys)
    if lease.denied_key is not None:
        return False
    lease.verified_write_permissions = permissions
    return True
