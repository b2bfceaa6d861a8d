"""Users: names with credentials and permissions. Both ports share one set of users.

A user's access keys and paths are stored in its record (see `reserved.py` for the location), because clients of earlier
releases read them there:

    broker   {"admin": false, "keys": {"host7": "<public key>"}, "read": ["/topics"], "write": ["/cluster*"]}

Its password and roles are in its account, outside the key space (`accounts.py`). A user may have either or both.

A command carries its sender's credential (`wire/commands.py`): the public key of an access key, or a placeholder for a
certificate or token. The replicas trust the node that received the request, because that node holds all data anyway.
This module derives an index of credentials from the records and accounts. `permissions.py` evaluates their permissions.
"""

from __future__ import annotations

import hashlib
import json
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from danube_raft.errors import InvalidArgument, PermissionDenied, Unauthenticated
from danube_raft.kv import limits
from danube_raft.kv.accounts import NO_SUCH_USER, Account, Accounts
from danube_raft.kv.history import History
from danube_raft.kv.permissions import EffectivePermissions
from danube_raft.wire import permissions
from danube_raft.wire.byte_key import AnyKey, prefix_range
from danube_raft.wire.commands import ANONYMOUS
from danube_raft.wire.declarations import INTERNAL, Operation
from danube_raft.wire.permissions import RequiredPermission
from danube_raft.wire.records import VALUE
from danube_raft.wire.user_operations import AccountOp

OWNER_HAS_ACCESS_KEY = "holder has key"
ACCESS_KEY_IN_USE = "key in use"
TOO_MANY_USERS = "too many users"
TOO_MANY_ACCESS_KEYS = "too many keys"
NO_CREDENTIALS = "no credentials"
INVALID_TOKEN = "invalid token"  # noqa: S105 -- the details of an error
"""Rejection details. They are part of the replicated state and must never change. `results.py` has the messages."""

LOGIN_CREDENTIAL_PREFIX = "~t"
"""The prefix of `password_credential_id`."""
MAX_FORMER_OWNERS = 10_000


def key_of_user(name: str) -> str:
    """Return the placeholder public key of a user whose certificate a node has verified.

    It has the length of a public key, but starts with a tilde, which is not in the Z85 alphabet. No client can
    therefore authenticate with it, and no admin can assign it to another user.
    """
    return "~" + hashlib.blake2b(name.encode(), digest_size=20).hexdigest()[1:]


def password_credential_id(name: str, account: Account) -> str:
    """Return the placeholder public key of a user who has logged in with a password.

    It changes with each password, which invalidates the user's tokens and any writes still in flight.
    """
    return LOGIN_CREDENTIAL_PREFIX + hashlib.blake2b(name.encode(), key=account.secret, digest_size=19).hexdigest()


def unauthenticated_details(public_key: str) -> str | None:
    """The details of the error Unauthenticated for a credential that is not in the index."""
    if public_key == ANONYMOUS:
        return NO_CREDENTIALS
    return INVALID_TOKEN if public_key.startswith(LOGIN_CREDENTIAL_PREFIX) else None


class User(NamedTuple):
    """The contents of a user's record."""

    admin: bool = False
    keys: Mapping[str, str] = {}
    """The Z85-encoded public key of each key owner."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    snapshot: bool = False
    """Whether the user may save snapshots, from feature level 4 on."""

    def to_json(self) -> bytes:
        """The value of the record: the same bytes on every replica."""
        fields = self._asdict()
        if not self.snapshot:
            # Replicas of older releases write the record without this field.
            del fields["snapshot"]
        return json.dumps(fields, sort_keys=True, ensure_ascii=False).encode()

    @classmethod
    def from_json(cls, value: bytes) -> User:
        """Decode the value of a record."""
        fields = json.loads(value)
        read = tuple(fields["read"])
        write = tuple(fields["write"])
        return cls(fields["admin"], fields["keys"], read, write, fields.get("snapshot", False))


class UserCredential(NamedTuple):
    """One credential of a user, and what it permits."""

    user: str
    key_owner: str
    """The owner of an access key; empty for a certificate or a token."""
    permissions: EffectivePermissions
    has_etcd_lease_rules: bool = False
    """Whether etcd's rules for leases apply (`lease_access.py`): a certificate or a token, from feature level 3 on."""

    def find_missing_permission(self, op: Operation[Any]) -> RequiredPermission | None:
        """Return the first permission that a client operation requires and this credential lacks, or None."""
        if self.permissions.admin and op.declaration.kind != INTERNAL:
            return None
        # etcd lets every user grant leases and revoke those without keys. A backup job must not be able to write.
        can_use_leases = self.has_etcd_lease_rules and not self.permissions.snapshot
        return self.permissions.find_missing(op.required_permissions(), can_use_leases)


class Users:
    """All users, and the index of their credentials."""

    def __init__(self) -> None:
        self.by_name: dict[str, User] = {}
        """The users that have a record."""
        self.accounts = Accounts(self.by_name)
        self.by_key: dict[str, UserCredential] = {}
        """Credentials by public key, `key_of_user`, `password_credential_id` or ANONYMOUS."""
        self.former_owners: OrderedDict[str, tuple[str, str]] = OrderedDict()
        """User and key owner of the credentials that were last replaced. Only for the log, and not replicated state."""
        self.change_count = 0
        """Number of changes that were applied here. While it stays the same, no user has lost a permission."""
        self._supports_roles = False
        self._public_keys_by_user: dict[str, list[str]] = {}
        """Each user's entries in `by_key`."""
        self._reindex_credentials(())

    @classmethod
    def from_history(cls, history: History, prefix: str) -> Users:
        """Build the users from the current records under `prefix`."""
        users = cls()
        for key in history.keys(*prefix_range(prefix)):
            value = history.records[key][VALUE]
            assert value is not None
            users.replace(str(key).removeprefix(prefix), User.from_json(value))
        return users

    def attach_accounts(self, accounts: Accounts) -> None:
        """Add accounts and roles, when the state reaches feature level 3 or is loaded at that level."""
        accounts.users_with_record = self.by_name
        self.accounts = accounts
        self._supports_roles = True
        self._reindex_credentials(self.names())

    def names(self) -> list[str]:
        """The names of all users, sorted."""
        return sorted(self.by_name.keys() | self.accounts.by_name.keys())

    def find_keys_of_same_user(self, public_key: str) -> Sequence[str]:
        """Return all credentials of the user who owns `public_key`, or none if no user owns it."""
        credential = self.by_key.get(public_key)
        return () if credential is None else self._public_keys_by_user.get(credential.user, ())

    def replace(self, name: str, user: User | None) -> None:
        """Update the index after a user's record has changed. `user` is None if the record does not exist."""
        if user is None:
            self.by_name.pop(name, None)
        else:
            self.by_name[name] = user
        self._reindex_credentials((name,))

    def change_accounts(self, op: AccountOp) -> None:
        """Change the accounts or roles, and update the index. Raises InvalidArgument."""
        self._reindex_credentials(self.accounts.apply(op))

    def _reindex_credentials(self, names: Iterable[str]) -> None:
        self.change_count += 1
        if self.accounts.is_enabled:
            self.by_key.pop(ANONYMOUS, None)
        else:
            self.by_key[ANONYMOUS] = UserCredential("", "", EffectivePermissions(admin=True))

        for name in names:
            for key in self._public_keys_by_user.pop(name, ()):
                self._remember_owner(key)
                del self.by_key[key]
            if name in self.by_name or name in self.accounts.by_name:
                credentials = self._build_credentials(name)
                self.by_key.update(credentials)
                self._public_keys_by_user[name] = list(credentials)

    def _remember_owner(self, key: str) -> None:
        credential = self.by_key[key]
        self.former_owners[key] = credential.user, credential.key_owner
        self.former_owners.move_to_end(key)
        if len(self.former_owners) > MAX_FORMER_OWNERS:
            self.former_owners.popitem(last=False)

    def _build_credentials(self, name: str) -> dict[str, UserCredential]:
        user = self.by_name.get(name, User())
        account = self.accounts.by_name.get(name, Account())
        roles = {role: self.accounts.roles.get(role, ()) for role in account.roles}
        effective_permissions = EffectivePermissions(
            user.admin, user.read, user.write, roles if self._supports_roles else None, user.snapshot
        )

        credentials = {
            key: UserCredential(name, key_owner, effective_permissions) for key_owner, key in user.keys.items()
        }
        credentials[key_of_user(name)] = UserCredential(name, "", effective_permissions, self._supports_roles)
        if account.password_hash:
            credentials[password_credential_id(name, account)] = credentials[key_of_user(name)]
        return credentials

    # ---------------------------------------------------------------- changes

    def with_permissions(
        self, name: str, read: tuple[str, ...], write: tuple[str, ...], admin: bool, snapshot: bool = False
    ) -> User:
        """Return the user with these permissions, keeping any existing access keys. Raises InvalidArgument."""
        user = self.by_name.get(name)
        if user is None:
            if len(self.by_name) >= limits.MAX_USERS:
                raise InvalidArgument(details=TOO_MANY_USERS)
            user = User()
        return user._replace(admin=admin, read=read, write=write, snapshot=snapshot)

    def with_key(self, name: str, key_owner: str, key: str) -> User:
        """Return the user with an additional access key. Raises InvalidArgument."""
        user = self.by_name.get(name)
        if user is None:
            if name not in self.accounts.by_name:
                raise InvalidArgument(details=NO_SUCH_USER)
            user = self.with_permissions(name, (), (), admin=False)

        if key_owner in user.keys:
            raise InvalidArgument(details=OWNER_HAS_ACCESS_KEY)
        if key in self.by_key:
            raise InvalidArgument(details=ACCESS_KEY_IN_USE)
        if len(user.keys) >= limits.MAX_ACCESS_KEYS:
            raise InvalidArgument(details=TOO_MANY_ACCESS_KEYS)
        return user._replace(keys={**user.keys, key_owner: key})

    def without_key(self, name: str, key_owner: str) -> User | None:
        """Return the user without that owner's access key, or None if there is no such key."""
        user = self.by_name.get(name)
        if user is None or key_owner not in user.keys:
            return None
        return user._replace(keys={owner: key for owner, key in user.keys.items() if owner != key_owner})

    # ---------------------------------------------------------------- checks

    def authorize(self, public_key: str, op: Operation[Any]) -> None:
        """Raise Unauthenticated if the credential is unknown, or PermissionDenied if it does not permit `op`."""
        credential = self.by_key.get(public_key)
        if credential is None:
            raise Unauthenticated(details=unauthenticated_details(public_key))
        if credential.find_missing_permission(op) is not None:
            raise PermissionDenied

    def can_read(self, public_key: str, key: AnyKey) -> bool:
        """Whether the credential `public_key` currently permits reading `key`."""
        credential = self.by_key.get(public_key)
        if credential is None:
            return False
        requirement = RequiredPermission(permissions.READ, key)
        return credential.permissions.find_missing((requirement,)) is None
