"""The copies of the users' records under /users/, which exist only below feature level 10.

The prefix is not reserved, so an application may keep its own keys there. Below level 10:

    /users/NAME is a copy  ⇔  the user NAME has a record with the same value, the key has no lease,
                              and the key was not written after that record

That also matches an application's key if a user later gets the same value. The rise to level 10 therefore deletes a
copy only if its revision proves that the store wrote it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from danube_raft.kv.history import History
from danube_raft.kv.record import next_version
from danube_raft.kv.users import User
from danube_raft.wire.arguments import LEGACY_USERS_PREFIX, USERS_PREFIX
from danube_raft.wire.byte_key import AnyKey
from danube_raft.wire.records import LEASE, MOD_REVISION, VALUE, VERSION


def user_record_keys_to_write(history: History, name: str) -> list[AnyKey]:
    """Return the keys that a change of this user writes or deletes while copies are enabled, sorted."""
    user_key = USERS_PREFIX + name
    copy_key = LEGACY_USERS_PREFIX + name
    if user_key in history.records:
        should_write_copy = _has_user_record_copy(history, name)
    else:
        should_write_copy = copy_key not in history.records
    return [user_key, copy_key] if should_write_copy else [user_key]


def _has_user_record_copy(history: History, name: str) -> bool:
    record = history.records[USERS_PREFIX + name]
    copy = history.records.get(LEGACY_USERS_PREFIX + name)
    if copy is None or copy[MOD_REVISION] > record[MOD_REVISION]:
        return False
    return (copy[VALUE], copy[LEASE]) == (record[VALUE], 0)


def find_user_record_copies(history: History, names: Iterable[str]) -> list[str]:
    """Return the keys of the copies of these users' records, sorted."""
    return [LEGACY_USERS_PREFIX + name for name in sorted(names) if _has_user_record_copy(history, name)]


def find_proven_copies(history: History, users: Mapping[str, User]) -> list[str]:
    """Return the keys of the copies that no application can have written, sorted."""
    return [LEGACY_USERS_PREFIX + name for name in sorted(users) if _has_proven_copy(history, name, users[name])]


def _has_proven_copy(history: History, name: str, user: User) -> bool:
    if not _has_user_record_copy(history, name):
        return False
    record = history.records[USERS_PREFIX + name]
    if history.records[LEGACY_USERS_PREFIX + name][MOD_REVISION] == record[MOD_REVISION]:
        return True
    # No command creates a record with both keys and permissions, so it was migrated from the record of level 1.
    return record[VERSION] == 1 and bool(user.keys) and bool(user.admin or user.read or user.write)


def create_user_record_copies(history: History, names: Iterable[str], wall_ms: int) -> int:
    """Copy the record of each of these users whose key under /users/ is free, in one revision. Returns their number.

    Each record is rewritten in that revision too, so that its copy is not newer.
    """
    revision = history.revision + 1
    uncopied_names = [name for name in sorted(names) if LEGACY_USERS_PREFIX + name not in history.records]
    for name in uncopied_names:
        record = history.records[USERS_PREFIX + name]
        value = record[VALUE]
        assert value is not None
        history.put(record, next_version(record, USERS_PREFIX + name, value, revision, 0, wall_ms))
        history.put(None, next_version(None, LEGACY_USERS_PREFIX + name, value, revision, 0, wall_ms))
    return len(uncopied_names)
