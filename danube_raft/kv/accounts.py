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

from collections.abc import Callable, Container, Iterable
from typing import ClassVar, NamedTuple

from danube_raft.errors import InvalidArgument
from danube_raft.kv import limits

ROOT = "root"
NO_END = b"\0"
"""The `range_end` of a permission that has no upper bound."""

NO_USER = "no user"
USER_EXISTS = "user exists"
NO_ROLE = "no role"
ROLE_EXISTS = "role exists"
ROLE_NOT_GRANTED = "role not granted"
NOT_PERMITTED = "permission not granted"
EMPTY_RANGE = "empty range"
NO_ROOT_USER = "no root user"
NO_ROOT_ROLE = "no root role"
ROOT_NEEDED = "root needed"
EXPOSED = "exposed"
TOO_MANY = "too many accounts, roles or permissions"
"""Rejection details. They are part of the replicated state and must never change. `results.py` has the messages."""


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


Names = Iterable[str]


def _require(condition: object, details: str) -> None:
    if not condition:
        raise InvalidArgument(details=details)


class Accounts:
    """All accounts and roles, and whether the etcd port requires credentials."""

    def __init__(self, recorded: Container[str] = ()) -> None:
        self.by_name: dict[str, Account] = {}
        self.roles: dict[str, tuple[Permission, ...]] = {}
        """Sorted permissions by role name."""
        self.is_enabled = False
        self.revision = 1
        """Counts the changes, as etcd's auth revision does."""
        self.exposed: set[int] = set()
        """Members that other hosts can reach without an access key, which would bypass authentication."""
        self.recorded = recorded
        """The names of the users that have a record."""

    def _account(self, name: str) -> Account:
        """Return the account of an existing user, or an empty account if the user has only a record."""
        _require(name in self.by_name or name in self.recorded, NO_USER)
        return self.by_name.get(name, Account())

    def _store(self, name: str, account: Account) -> Names:
        _require(name in self.by_name or len(self.by_name) < limits.MAX_ACCOUNTS, TOO_MANY)
        self.by_name[name] = account
        self.revision += 1
        return (name,)

    def _create(self, name: str, password_hash: bytes | None, secret: bytes) -> Names:
        _require(name not in self.by_name and name not in self.recorded, USER_EXISTS)
        return self._store(name, Account(password_hash, secret))

    def _set_password(self, name: str, password_hash: bytes | None, secret: bytes) -> Names:
        return self._store(name, Account(password_hash, secret, self._account(name).roles))

    def remove(self, name: str) -> bool:
        """Remove the account of a user. Returns whether there was one."""
        _require(not (self.is_enabled and name == ROOT), ROOT_NEEDED)
        existed = self.by_name.pop(name, None) is not None
        self.revision += existed
        return existed

    def _grant_role(self, name: str, role: str) -> Names:
        account = self._account(name)
        _require(role == ROOT or role in self.roles, NO_ROLE)
        if role in account.roles:
            return ()
        _require(len(account.roles) < limits.MAX_USER_ROLES, TOO_MANY)
        return self._store(name, account._replace(roles=tuple(sorted((*account.roles, role)))))

    def _revoke_role(self, name: str, role: str) -> Names:
        _require(not (self.is_enabled and name == role == ROOT), ROOT_NEEDED)
        account = self._account(name)
        _require(role in account.roles, ROLE_NOT_GRANTED)
        return self._store(name, _without(account, role))

    def _add_role(self, role: str) -> Names:
        _require(role not in self.roles, ROLE_EXISTS)
        _require(len(self.roles) < limits.MAX_ROLES, TOO_MANY)
        return self._store_role(role, ())

    def _store_role(self, role: str, permissions: Iterable[Permission]) -> Names:
        self.roles[role] = tuple(sorted(permissions))
        self.revision += 1
        return [name for name, account in self.by_name.items() if role in account.roles]

    def _remove_role(self, role: str) -> Names:
        _require(not (self.is_enabled and role == ROOT), ROOT_NEEDED)
        _require(role in self.roles, NO_ROLE)
        names = self._store_role(role, ())
        del self.roles[role]
        for name in names:
            self.by_name[name] = _without(self.by_name[name], role)
        return names

    def _other_permissions(self, role: str, key: bytes, range_end: bytes) -> list[Permission]:
        _require(role in self.roles, NO_ROLE)
        return [each for each in self.roles[role] if each[:2] != (key, range_end)]

    def _grant(self, role: str, key: bytes, range_end: bytes, access: str) -> Names:
        _require(key and (range_end in (b"", NO_END) or key < range_end), EMPTY_RANGE)
        others = self._other_permissions(role, key, range_end)
        _require(len(others) < limits.MAX_PERMISSIONS, TOO_MANY)
        return self._store_role(role, (*others, Permission(key, range_end, access)))

    def _revoke(self, role: str, key: bytes, range_end: bytes) -> Names:
        others = self._other_permissions(role, key, range_end)
        _require(len(others) < len(self.roles[role]), NOT_PERMITTED)
        return self._store_role(role, others)

    def _enable(self) -> Names:
        if not self.is_enabled:
            _require(ROOT in self.by_name or ROOT in self.recorded, NO_ROOT_USER)
            _require(ROOT in self._account(ROOT).roles, NO_ROOT_ROLE)
            _require(not self.exposed, EXPOSED)
            self.is_enabled = True
        return ()

    def _disable(self) -> Names:
        self.revision += self.is_enabled
        self.is_enabled = False
        return ()

    COMMANDS: ClassVar[dict[str, Callable[..., Names]]] = {
        "user_create": _create,
        "user_password": _set_password,
        "user_grant_role": _grant_role,
        "user_revoke_role": _revoke_role,
        "role_add": _add_role,
        "role_remove": _remove_role,
        "role_grant": _grant,
        "role_revoke": _revoke,
        "auth_enable": _enable,
        "auth_disable": _disable,
    }
    """The method that applies each operation."""


def _without(account: Account, role: str) -> Account:
    return account._replace(roles=tuple([each for each in account.roles if each != role]))
