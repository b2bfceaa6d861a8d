"""Users: names with rights and keys, as their records describe them (`reserved.py` says where these are).

    broker   {"admin": false, "keys": {"host7": "<public key>"}, "read": ["/topics"], "write": ["/cluster*"]}

A user has one key for each *holder*: a person, a broker, a host. Commands name the public key of their sender
(`wire/commands.py`). The replicas believe the node that took the request: it holds all data, so it is trusted with this, too.

The records are the truth, so history, watches, snapshots, digests and backups cover users like any other keys. This module
keeps what a check needs, derived from them.

    /a      the key /a, and every key that begins with /a/
    /a/     every key that begins with /a/
    /a*     every key that begins with /a
    *       every key

The right to write includes the right to read the same keys: a transaction that writes can compare, and so find out a value.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from danube_raft.errors import InvalidArgument, PermissionDenied, Unauthenticated
from danube_raft.kv import limits
from danube_raft.kv.history import History
from danube_raft.kv.record import VALUE
from danube_raft.wire import needs
from danube_raft.wire.byte_key import AnyKey, begins, below
from danube_raft.wire.needs import Need
from danube_raft.wire.operations import OPERATIONS

NO_USER = "no user"
HOLDER_HAS_KEY = "holder has key"
KEY_IN_USE = "key in use"
TOO_MANY_USERS = "too many users"
TOO_MANY_KEYS = "too many keys"
"""Details of refusals. They are part of the state, so their wording stays; `results.py` has the messages."""


def key_of_user(name: str) -> str:
    """What stands in place of a public key where a node names the user itself, whose certificate it has checked. It is as long as one, but
    Z85 has no tilde: so no client can prove to have it, and no admin can give it to another user."""
    return "~" + hashlib.blake2b(name.encode(), digest_size=20).hexdigest()[1:]


class User(NamedTuple):
    """What the record of a user holds."""

    admin: bool = False
    keys: Mapping[str, str] = {}
    """By holder: the public key, in Z85."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()

    def to_json(self) -> bytes:
        """The value of the record: the same bytes on every replica."""
        return json.dumps(self._asdict(), sort_keys=True, ensure_ascii=False).encode()

    @classmethod
    def from_json(cls, value: bytes) -> User:
        """Decode the value of a record."""
        found = json.loads(value)
        return cls(found["admin"], found["keys"], tuple(found["read"]), tuple(found["write"]))


class Paths:
    """The keys that some paths cover."""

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

    def cover(self, need: Need) -> bool:
        """Whether they cover the key of this need, or all keys below it."""
        key = need.key
        is_below = key.startswith(self._prefixes) if isinstance(key, str) else begins(key, self._prefixes)
        return is_below or (not need.below and key in self._keys)


class Rights:
    """What a user may do."""

    __slots__ = ("admin", "read", "write", "writes")

    def __init__(self, user: User) -> None:
        self.admin = user.admin
        self.writes = bool(user.write)
        """Whether there is any key that the user may write."""
        self.read = Paths(user.read + user.write)
        self.write = Paths(user.write)

    def lacks(self, wanted: Iterable[Need]) -> Need | None:
        """The first need that these rights do not cover."""
        for need in wanted:
            if not self._cover(need):
                return need
        return None

    def _cover(self, need: Need) -> bool:
        if self.admin:
            return need.right != needs.NODE
        if need.right == needs.READ:
            return self.read.cover(need)
        if need.right == needs.ANY_WRITE:
            return self.writes
        return need.right == needs.WRITE and self.write.cover(need)


class Holder(NamedTuple):
    """One key of a user, and what its holder may do."""

    user: str
    name: str
    rights: Rights


class Users:
    """All users, by name, and their keys."""

    def __init__(self) -> None:
        self.by_name: dict[str, User] = {}
        self.by_key: dict[str, Holder] = {}
        """By public key, and by `key_of_user`."""
        self.changes = 0
        """Number of changes that were applied here. While it stays the same, nobody has lost a right."""

    @classmethod
    def of(cls, history: History, prefix: str) -> Users:
        """The users in the present records, which are below `prefix`."""
        users = cls()
        for key in history.keys(*below(prefix)):
            value = history.records[key][VALUE]
            assert value is not None
            users.replace(str(key).removeprefix(prefix), User.from_json(value))
        return users

    def replace(self, name: str, user: User | None) -> None:
        """The record of a user has changed; None: it was deleted."""
        self.changes += 1
        before = self.by_name.pop(name, None)
        if before is not None:
            for key in (*before.keys.values(), key_of_user(name)):
                del self.by_key[key]
        if user is None:
            return
        self.by_name[name] = user
        rights = Rights(user)
        for holder, key in user.keys.items():
            self.by_key[key] = Holder(name, holder, rights)
        self.by_key[key_of_user(name)] = Holder(name, "", rights)

    # ---------------------------------------------------------------- changes

    def with_rights(self, name: str, read: tuple[str, ...], write: tuple[str, ...], admin: bool) -> User:
        """The user with these rights: a new one, or with the keys that it has. Raises InvalidArgument."""
        user = self.by_name.get(name)
        if user is None:
            if len(self.by_name) >= limits.MAX_USERS:
                raise InvalidArgument(details=TOO_MANY_USERS)
            user = User()
        return user._replace(admin=admin, read=read, write=write)

    def with_key(self, name: str, holder: str, key: str) -> User:
        """The user with one more key. Raises InvalidArgument."""
        user = self.by_name.get(name)
        if user is None:
            raise InvalidArgument(details=NO_USER)
        if holder in user.keys:
            raise InvalidArgument(details=HOLDER_HAS_KEY)
        if key in self.by_key:
            raise InvalidArgument(details=KEY_IN_USE)
        if len(user.keys) >= limits.MAX_KEYS:
            raise InvalidArgument(details=TOO_MANY_KEYS)
        return user._replace(keys={**user.keys, holder: key})

    def without_key(self, name: str, holder: str) -> User | None:
        """The user without the key of that holder; None: there is no such key."""
        user = self.by_name.get(name)
        if user is None or holder not in user.keys:
            return None
        return user._replace(keys={each: key for each, key in user.keys.items() if each != holder})

    # ---------------------------------------------------------------- checks

    def check(self, key: str, op: str, arguments: tuple[Any, ...]) -> None:
        """Raise an error unless the holder of this key may do that now: Unauthenticated if the key was removed."""
        holder = self.by_key.get(key)
        if holder is None:
            raise Unauthenticated
        if holder.rights.lacks(OPERATIONS[op].needs(arguments)) is not None:
            raise PermissionDenied

    def may_read(self, reader: str, key: AnyKey) -> bool:
        """Whether the holder of the public key `reader` may read `key` now."""
        holder = self.by_key.get(reader)
        return holder is not None and holder.rights.lacks((Need(needs.READ, key),)) is None
