"""Accounts and roles: the user data that is stored outside the key space, from feature level 3 on.

A user exists if it has a record (`users.py`), an account, or both. The account holds the password hash, the secret from
which tokens are derived, and the names of the user's roles. A role holds permissions as etcd defines them.

Invariants:
- Accounts and roles are not keys, consume no revision and never appear in a command result. Hashes and secrets are
  persisted only in snapshots and the log.
- Every role of an account exists, except `root`, which needs no definition and makes its users admins.
- While authentication is enabled, the user `root` exists and has the role `root`.

A rejected command raises InvalidArgument before it changes anything. A successful command returns the names of the
users whose permissions may have changed.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

from danube_raft.errors import InvalidArgument
from danube_raft.kv import limits
from danube_raft.wire import user_operations as user_ops

ROOT = "root"
UNBOUNDED_END = b"\0"
"""The `range_end` of a permission that has no upper bound."""

NO_SUCH_USER = "no user"
USER_EXISTS = "user exists"
NO_SUCH_ROLE = "no role"
ROLE_EXISTS = "role exists"
ROLE_NOT_GRANTED = "role not granted"
PERMISSION_NOT_GRANTED = "permission not granted"
EMPTY_RANGE = "empty range"
NO_ROOT_USER = "no root user"
NO_ROOT_ROLE = "no root role"
ROOT_REQUIRED = "root needed"
MEMBER_ALLOWS_ANONYMOUS_ACCESS = "exposed"
ACCOUNT_LIMIT_REACHED = "too many accounts, roles or permissions"
"""Rejection details. They are part of the replicated state and must never change.

Each needs a message in `results.py`. `AUTH_ERRORS` in `etcd/api/records.py` maps those that etcd also reports.
"""


class Account(NamedTuple):
    """The password and the roles of a user."""

    password_hash: bytes | None = None
    """A bcrypt hash, or None if the user has no password."""
    secret: bytes = b""
    """Random bytes, replaced on every password change."""
    roles: tuple[str, ...] = ()
    """Sorted."""


class Permission(NamedTuple):
    """Access to a range of keys."""

    key: bytes
    range_end: bytes
    """Empty if the permission covers only `key`."""
    access: str
    """One of `arguments.ACCESS_TYPES`."""


AffectedUsers = Iterable[str]


def _require(condition: object, error_details: str) -> None:
    if not condition:
        raise InvalidArgument(details=error_details)


class Accounts:
    """All accounts and roles, and whether the etcd port requires credentials."""

    def __init__(self, users_with_record: Container[str] = ()) -> None:
        self.by_name: dict[str, Account] = {}
        self.roles: dict[str, tuple[Permission, ...]] = {}
        """Sorted permissions by role name."""
        self.is_enabled = False
        self.revision = 1
        """Counts the changes, as etcd's auth revision does."""
        self.exposed_members: set[int] = set()
        """Members that other hosts can reach without an access key, which would bypass authentication."""
        self.users_with_record = users_with_record
        """The names of the users that have a record."""

    def _get_account(self, name: str) -> Account:
        """Return the account of an existing user, or an empty account if the user has only a record."""
        _require(name in self.by_name or name in self.users_with_record, NO_SUCH_USER)
        return self.by_name.get(name, Account())

    def _store_account(self, name: str, account: Account) -> AffectedUsers:
        _require(name in self.by_name or len(self.by_name) < limits.MAX_ACCOUNTS, ACCOUNT_LIMIT_REACHED)
        self.by_name[name] = account
        self.revision += 1
        return (name,)

    def _create_user(self, name: str, password_hash: bytes | None, secret: bytes) -> AffectedUsers:
        _require(name not in self.by_name and name not in self.users_with_record, USER_EXISTS)
        return self._store_account(name, Account(password_hash, secret))

    def _set_password(self, name: str, password_hash: bytes | None, secret: bytes) -> AffectedUsers:
        return self._store_account(name, Account(password_hash, secret, self._get_account(name).roles))

    def remove(self, name: str) -> bool:
        """Remove the account of a user. Returns whether there was one."""
        _require(not (self.is_enabled and name == ROOT), ROOT_REQUIRED)
        account_existed = self.by_name.pop(name, None) is not None
        if account_existed:
            self.revision += 1
        return account_existed

    def _grant_role(self, name: str, role: str) -> AffectedUsers:
        account = self._get_account(name)
        _require(role == ROOT or role in self.roles, NO_SUCH_ROLE)
        if role in account.roles:
            return ()
        _require(len(account.roles) < limits.MAX_USER_ROLES, ACCOUNT_LIMIT_REACHED)
        return self._store_account(name, account._replace(roles=tuple(sorted((*account.roles, role)))))

    def _revoke_role(self, name: str, role: str) -> AffectedUsers:
        _require(not (self.is_enabled and name == role == ROOT), ROOT_REQUIRED)
        account = self._get_account(name)
        _require(role in account.roles, ROLE_NOT_GRANTED)
        return self._store_account(name, _without_role(account, role))

    def _add_role(self, role: str) -> AffectedUsers:
        _require(role not in self.roles, ROLE_EXISTS)
        _require(len(self.roles) < limits.MAX_ROLES, ACCOUNT_LIMIT_REACHED)
        return self._store_role(role, ())

    def _store_role(self, role: str, permissions: Iterable[Permission]) -> AffectedUsers:
        self.roles[role] = tuple(sorted(permissions))
        self.revision += 1
        return [name for name, account in self.by_name.items() if role in account.roles]

    def _remove_role(self, role: str) -> AffectedUsers:
        _require(not (self.is_enabled and role == ROOT), ROOT_REQUIRED)
        _require(role in self.roles, NO_SUCH_ROLE)
        # Storing the role increments the revision and finds its users.
        affected_users = self._store_role(role, ())
        del self.roles[role]
        for name in affected_users:
            self.by_name[name] = _without_role(self.by_name[name], role)
        return affected_users

    def _permissions_except_range(self, role: str, key: bytes, range_end: bytes) -> list[Permission]:
        _require(role in self.roles, NO_SUCH_ROLE)
        return [
            permission for permission in self.roles[role] if (permission.key, permission.range_end) != (key, range_end)
        ]

    def _grant_permission(self, role: str, key: bytes, range_end: bytes, access: str) -> AffectedUsers:
        is_end_valid = range_end in (b"", UNBOUNDED_END) or key < range_end
        _require(key and is_end_valid, EMPTY_RANGE)
        other_permissions = self._permissions_except_range(role, key, range_end)
        _require(len(other_permissions) < limits.MAX_PERMISSIONS_PER_ROLE, ACCOUNT_LIMIT_REACHED)
        return self._store_role(role, (*other_permissions, Permission(key, range_end, access)))

    def _revoke_permission(self, role: str, key: bytes, range_end: bytes) -> AffectedUsers:
        other_permissions = self._permissions_except_range(role, key, range_end)
        _require(len(other_permissions) < len(self.roles[role]), PERMISSION_NOT_GRANTED)
        return self._store_role(role, other_permissions)

    def _enable_auth(self) -> AffectedUsers:
        if not self.is_enabled:
            _require(ROOT in self.by_name or ROOT in self.users_with_record, NO_ROOT_USER)
            _require(ROOT in self._get_account(ROOT).roles, NO_ROOT_ROLE)
            _require(not self.exposed_members, MEMBER_ALLOWS_ANONYMOUS_ACCESS)
            self.is_enabled = True
        return ()

    def _disable_auth(self) -> AffectedUsers:
        if self.is_enabled:
            self.revision += 1
        self.is_enabled = False
        return ()

    def apply(self, op: user_ops.AccountOp) -> AffectedUsers:
        """Apply an operation, and return the users whose permissions may have changed. Raises InvalidArgument."""
        match op:
            case user_ops.UserCreateOp():
                return self._create_user(name=op.name, password_hash=op.password_hash, secret=op.secret)
            case user_ops.UserPasswordOp():
                return self._set_password(name=op.name, password_hash=op.password_hash, secret=op.secret)
            case user_ops.UserGrantRoleOp():
                return self._grant_role(name=op.name, role=op.role)
            case user_ops.UserRevokeRoleOp():
                return self._revoke_role(name=op.name, role=op.role)
            case user_ops.RoleAddOp():
                return self._add_role(op.role)
            case user_ops.RoleRemoveOp():
                return self._remove_role(op.role)
            case user_ops.RoleGrantOp():
                return self._grant_permission(role=op.role, key=op.key, range_end=op.range_end, access=op.access)
            case user_ops.RoleRevokeOp():
                return self._revoke_permission(role=op.role, key=op.key, range_end=op.range_end)
            case user_ops.AuthEnableOp():
                return self._enable_auth()
            case user_ops.AuthDisableOp():
                return self._disable_auth()
        raise AssertionError(f"{op.declaration.name} has no handler")


def _without_role(account: Account, role: str) -> Account:
    return account._replace(roles=tuple([name for name in account.roles if name != role]))
