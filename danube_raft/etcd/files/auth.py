"""Converts between etcd's users and roles and the accounts.

etcd has neither paths nor an admin flag. Writing gives such a user an equivalent role: a generated role for its paths,
and `root` for the flag. Reading reverses this for each role that the user still has unchanged. A permission that was
revoked in etcd stays revoked. The snapshot permission has no equivalent role. It has no effect in etcd, and reading
restores it unless the user was deleted.

Token secrets are never written. Reading generates new secrets, so clients log in again.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple, TypeVar

from danube_raft.errors import Corrupt
from danube_raft.etcd.files import buckets, protobuf
from danube_raft.etcd.files.bolt_reader import BoltReader
from danube_raft.kv import limits
from danube_raft.kv.accounts import ROOT, UNBOUNDED_END, Account, Accounts, Permission
from danube_raft.kv.permissions import PathSet
from danube_raft.kv.users import User, Users
from danube_raft.wire.arguments import (
    ACCESS_TYPES,
    FULL_ACCESS,
    MAX_ETCD_NAME_BYTES,
    MAX_PASSWORD_HASH_BYTES,
    READ_ACCESS,
    TOKEN_SECRET_BYTES,
)
from danube_raft.wire.byte_key import key_bytes, quote_name, to_key
from danube_raft.wire.limits import MAX_INTEGER, MAX_RANGE_BOUND_BYTES

T = TypeVar("T")
GENERATED_ROLE_PREFIX: Final = "danube-raft:"


class RecordedUser(NamedTuple):
    """A user with a record, and what writing has added to its account."""

    name: str
    record: bytes
    had_account: bool
    added_root: bool
    paths_role: str
    """Empty: the user has no paths."""


def _merge_permissions(permissions: Iterable[Permission]) -> tuple[Permission, ...]:
    """Sorted, with one permission for each range."""
    access_by_key_range: dict[tuple[bytes, bytes], str] = {}
    for key, end, access in permissions:
        if access_by_key_range.get((key, end), access) == access:
            access_by_key_range[key, end] = access
        else:
            access_by_key_range[key, end] = FULL_ACCESS
    return tuple(sorted(Permission(*key_range, access) for key_range, access in access_by_key_range.items()))


def _path_permissions(user: User) -> tuple[Permission, ...]:
    permissions = []
    for paths, access in ((user.read, READ_ACCESS), (user.write, FULL_ACCESS)):
        for start, end in PathSet(paths).spans():
            key = key_bytes(start)
            range_end = UNBOUNDED_END if end is None else key_bytes(end)
            is_single_key_range = key and range_end == key + b"\0"
            permissions.append(Permission(key or b"\0", b"" if is_single_key_range else range_end, access))
    return _merge_permissions(permissions)


# ---------------------------------------------------------------- writing


def convert_paths_to_roles(users: Users) -> tuple[Accounts, list[RecordedUser]]:
    """Return accounts whose roles include all paths and admin flags, and the records that reverse the conversion."""
    accounts = Accounts()
    conversion_records = []
    accounts.by_name = dict(users.accounts.by_name)
    accounts.roles = dict(users.accounts.roles)
    accounts.is_enabled = users.accounts.is_enabled
    accounts.revision = users.accounts.revision

    for name, user in sorted(users.by_name.items()):
        # An empty hash matches no password. Unlike etcd's option `no_password`, it allows setting a password later.
        account = accounts.by_name.get(name, Account(b""))
        roles = set(account.roles)
        paths_role = ""
        if user.read or user.write:
            paths_role = GENERATED_ROLE_PREFIX + name
            while paths_role in accounts.roles:
                paths_role += "+"
            accounts.roles[paths_role] = _path_permissions(user)
            roles.add(paths_role)

        added_root = user.admin and ROOT not in roles
        if added_root:
            roles.add(ROOT)

        conversion_records.append(RecordedUser(name, user.to_json(), name in accounts.by_name, added_root, paths_role))
        accounts.by_name[name] = account._replace(roles=tuple(sorted(roles)))
    return accounts, conversion_records


def encode_auth_state(accounts: Accounts) -> Iterator[tuple[bytes, bytes]]:
    """The items of the bucket `auth`."""
    yield buckets.AUTH_ENABLED_KEY, bytes((accounts.is_enabled,))
    yield buckets.AUTH_REVISION_KEY, accounts.revision.to_bytes(8)


def encode_users(accounts: Accounts) -> Iterator[tuple[bytes, bytes]]:
    """The items of the bucket `authUsers`."""
    for name, account in sorted(accounts.by_name.items()):
        options = protobuf.encode(account.password_hash is None)
        role_names = [role.encode() for role in account.roles]
        yield name.encode(), protobuf.encode(name.encode(), account.password_hash or b"", role_names, [options])


def encode_roles(accounts: Accounts) -> Iterator[tuple[bytes, bytes]]:
    """The items of the bucket `authRoles`."""
    for name, permissions in sorted(accounts.roles.items()):
        packed_permissions = [protobuf.encode(ACCESS_TYPES.index(access), key, end) for key, end, access in permissions]
        yield name.encode(), protobuf.encode(name.encode(), packed_permissions)


# ---------------------------------------------------------------- reading


def read_accounts(file: BoltReader, omissions: list[str]) -> Accounts:
    """Read users, roles and the enabled flag. Appends what is left out to `omissions`. Raises Corrupt."""
    accounts = Accounts()
    auth_bucket = dict(file.items(buckets.AUTH))
    enabled_flag = auth_bucket.get(buckets.AUTH_ENABLED_KEY, b"\0")
    accounts.is_enabled = enabled_flag == b"\1"
    accounts.revision = max(1, int.from_bytes(auth_bucket.get(buckets.AUTH_REVISION_KEY, b"")))
    if enabled_flag not in (b"\0", b"\1") or accounts.revision > MAX_INTEGER:
        raise Corrupt("the authentication flag or revision is invalid")

    for name, data in _iter_importable(file.items(buckets.ROLES), "role", limits.MAX_ROLES, omissions):
        accounts.roles[name] = _decode_permissions(name, data, omissions)
    for name, data in _iter_importable(file.items(buckets.USERS), "user", limits.MAX_ACCOUNTS, omissions):
        accounts.by_name[name] = _decode_account(name, data, accounts.roles, omissions)

    if accounts.is_enabled and ROOT not in accounts.by_name.get(ROOT, Account()).roles:
        raise Corrupt("authentication is enabled, but there is no user root with the role root")
    return accounts


def _iter_importable(
    items: Iterable[tuple[bytes, bytes]], kind: str, limit: int, omissions: list[str]
) -> Iterator[tuple[str, bytes]]:
    """The users or roles that the store can hold. `root` comes first, so that the limit never excludes it."""
    count = 0
    for key, data in sorted(items, key=lambda item: item[0] != ROOT.encode()):
        name = to_key(key)
        if not isinstance(name, str) or len(key) > MAX_ETCD_NAME_BYTES:
            omissions.append(
                f"{kind} {quote_name(key)}: its name is not UTF-8 or is longer than {MAX_ETCD_NAME_BYTES} bytes"
            )
        elif count == limit:
            omissions.append(f"{kind} {quote_name(key)}: the limit is {limit} {kind}s")
        else:
            count += 1
            yield name, data


def _truncate_to_limit(items: list[T], limit: int, description: str, omissions: list[str]) -> list[T]:
    if len(items) > limit:
        omissions.append(f"the last {len(items) - limit} {description}: the limit is {limit}")
    return items[:limit]


def _decode_permissions(role: str, data: bytes, omissions: list[str]) -> tuple[Permission, ...]:
    of_role_text = f"of role {quote_name(role.encode())}"
    permissions = []
    _, packed_permissions = protobuf.decode(data, b"", [])
    for packed_permission in packed_permissions:
        access_type, key, end = protobuf.decode(packed_permission, 0, b"", b"")
        if access_type >= len(ACCESS_TYPES):
            omissions.append(f"permission {quote_name(key)} {of_role_text}: its type is unknown")
        elif max(len(key), len(end)) > MAX_RANGE_BOUND_BYTES:
            omissions.append(
                f"permission {quote_name(key)} {of_role_text}: it is longer than {MAX_RANGE_BOUND_BYTES} bytes"
            )
        else:
            # Older versions of etcd accept a range that starts at the empty key. The first possible key is equivalent.
            if end and not key:
                key = b"\0"
            permissions.append(Permission(key, end, ACCESS_TYPES[access_type]))

    merged = list(_merge_permissions(permissions))
    return tuple(_truncate_to_limit(merged, limits.MAX_PERMISSIONS_PER_ROLE, f"permissions {of_role_text}", omissions))


def _decode_account(name: str, data: bytes, known_roles: Mapping[str, object], omissions: list[str]) -> Account:
    _, password_hash, role_names, options = protobuf.decode(data, b"", b"", [], b"")
    of_user_text = f"of user {quote_name(name.encode())}"
    if len(password_hash) > MAX_PASSWORD_HASH_BYTES:
        omissions.append(f"the password {of_user_text}: it is not a bcrypt hash")
        password_hash = b""

    roles = []
    for raw_name in sorted(set(role_names), key=lambda raw_name: (raw_name != ROOT.encode(), raw_name)):
        role = to_key(raw_name)
        if isinstance(role, str) and (role == ROOT or role in known_roles):
            roles.append(role)
        else:
            omissions.append(f"role {quote_name(raw_name)} {of_user_text}: the role is missing")
    roles = _truncate_to_limit(roles, limits.MAX_USER_ROLES, f"roles {of_user_text}", omissions)

    (has_no_password,) = protobuf.decode(options, 0)
    token_secret = secrets.token_bytes(TOKEN_SECRET_BYTES)
    return Account(None if has_no_password else password_hash, token_secret, tuple(sorted(roles)))


def restore_paths_from_roles(accounts: Accounts, conversion_records: Iterable[RecordedUser]) -> dict[str, User | None]:
    """Reverse `convert_paths_to_roles` in `accounts`.

    Returns the record of each user; None: the user was deleted in etcd.
    """
    users: dict[str, User | None] = {}
    generated_roles = set()

    for name, record, had_account, added_root, paths_role in conversion_records:
        user = User.from_json(record)
        account = accounts.by_name.get(name)
        is_role_unchanged = accounts.roles.get(paths_role) == _path_permissions(user)
        if is_role_unchanged:
            generated_roles.add(paths_role)
        if account is None:
            users[name] = None
            continue

        roles = set(account.roles)
        if is_role_unchanged and paths_role in roles:
            roles.remove(paths_role)
        else:
            user = user._replace(read=(), write=())
        users[name] = user._replace(admin=user.admin and ROOT in roles)

        if added_root and not (name == ROOT and accounts.is_enabled):
            roles.discard(ROOT)
        if had_account or roles or account.password_hash:
            accounts.by_name[name] = account._replace(roles=tuple(sorted(roles)))
        else:
            del accounts.by_name[name]

    for role in generated_roles.difference(*[account.roles for account in accounts.by_name.values()]):
        del accounts.roles[role]
    return users
