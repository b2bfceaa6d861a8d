"""Reserved keys, which only dedicated operations may write. Other writes are rejected, and range deletes skip them.

From feature level 2 on:

    /danube-raft/users/NAME      a user (`users.py`)
    /danube-raft/counters/NAME   the mark of a counter
    /counters/NAME               that counter. A key under /counters/ without a mark is an ordinary key

At feature level 1, everything under /counters/ and /users/ is reserved, and users are stored under /users/. Raising the
level creates new user records. Below level 10, the records under /users/ remain as copies, on which permissions never
depend (`user_copies.py`).

A mark is stored with an empty value. Clients see it as `{}` (`client_view`), because they decode every value as JSON by
default.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from danube_raft.errors import InvalidArgument
from danube_raft.kv.history import History
from danube_raft.kv.record import Record, next_version
from danube_raft.kv.results import RESERVED_KEY
from danube_raft.wire import features
from danube_raft.wire.arguments import (
    COUNTER_MARKER_KEYS_PREFIX,
    COUNTERS_PREFIX,
    LEGACY_USERS_PREFIX,
    RESERVED_PREFIXES,
    USERS_PREFIX,
)
from danube_raft.wire.byte_key import AnyKey, has_prefix, key_bytes, prefix_end, prefix_range, to_key
from danube_raft.wire.records import CREATE_REVISION, KEY, LEASE, VALUE

_RESERVABLE_PREFIXES: Final = (*RESERVED_PREFIXES, COUNTERS_PREFIX, LEGACY_USERS_PREFIX)
"""Only keys with one of these prefixes can be reserved."""
_ENCODED_RESERVABLE_PREFIXES: Final = tuple(map(str.encode, _RESERVABLE_PREFIXES))


class ReservedKeys:
    """The reserved keys of one feature level."""

    __slots__ = ("_counter_mark_prefix", "_prefixes", "user_prefix")

    def __init__(self, prefixes: tuple[str, ...], user_prefix: str, counter_mark_prefix: str) -> None:
        self._prefixes = prefixes
        self._counter_mark_prefix = counter_mark_prefix
        """The prefix of counter marks, or "" if this level has none."""
        self.user_prefix = user_prefix
        """The prefix of the users' records."""

    def counter_mark_key(self, counter: str) -> str | None:
        """Return the key of a counter's mark, or None if this level has no marks."""
        return self._counter_mark_prefix + counter if self._counter_mark_prefix else None

    def covers(self, history: History, key: AnyKey) -> bool:
        """Whether this key is reserved."""
        has_reservable_prefix = key.startswith(_RESERVABLE_PREFIXES) if isinstance(key, str) else may_be_reserved(key)
        if not has_reservable_prefix:
            return False
        if has_prefix(key, self._prefixes):
            return True
        if not self._counter_mark_prefix or not isinstance(key, str) or not key.startswith(COUNTERS_PREFIX):
            return False
        return self._counter_mark_prefix + key.removeprefix(COUNTERS_PREFIX) in history.records

    def count(self, history: History, start: AnyKey, end: AnyKey | None) -> int:
        """Count the reserved keys in [start, end)."""
        total = sum([history.count(*_clip_range_to_prefix(prefix, start, end)) for prefix in self._prefixes])
        if self._counter_mark_prefix:
            counters_start, counters_end = _clip_range_to_prefix(COUNTERS_PREFIX, start, end)
            if counters_start < counters_end:
                total += history.count(self._to_mark_bound(counters_start), self._to_mark_bound(counters_end))
        return total

    def _to_mark_bound(self, bound: AnyKey) -> AnyKey:
        """Map a range bound under the counters' prefix to the corresponding bound under the marks' prefix."""
        if not has_prefix(bound, COUNTERS_PREFIX):
            return prefix_end(self._counter_mark_prefix) or ""
        return to_key(self._counter_mark_prefix.encode() + key_bytes(bound)[len(COUNTERS_PREFIX) :])

    def unreserved_keys(self, history: History, start: AnyKey, end: AnyKey | None) -> list[AnyKey]:
        """The keys in this span that are not reserved."""
        keys = history.keys(start, end)
        reserved_count = self.count(history, start, end)
        if not reserved_count:
            return list(keys)
        if reserved_count == history.count(start, end):
            # Each step of a transaction could otherwise walk over all counters, and delete nothing.
            return []
        return [key for key in keys if not self.covers(history, key)]

    def count_unreserved(self, history: History, start: AnyKey, end: AnyKey | None) -> int:
        """Count the unreserved keys in this span without iterating over them."""
        return history.count(start, end) - self.count(history, start, end)

    def user_record_keys(self, history: History, name: str) -> list[AnyKey]:
        """Return a user's record key and the key of its copy, sorted. A copy that a client changed is omitted."""
        record_key = self.user_prefix + name
        copy_key = LEGACY_USERS_PREFIX + name
        record = history.records.get(record_key)
        copy_record = history.records.get(copy_key)

        if record is None or copy_record is None:
            is_copy_in_sync = record is copy_record
        else:
            is_copy_in_sync = (copy_record[VALUE], copy_record[LEASE]) == (record[VALUE], 0)
        return [record_key, copy_key] if is_copy_in_sync and record_key != copy_key else [record_key]

    def migrate_users_and_counters(
        self, history: History, old_reserved_keys: ReservedKeys, users: list[str], wall_ms: int
    ) -> None:
        """Create this level's records in one revision. Raises InvalidArgument if other keys occupy their prefixes."""
        if old_reserved_keys is self:
            return
        if count_blocking_keys(history, features.BASE):
            raise InvalidArgument(details=RESERVED_KEY)

        new_values = {
            self.user_prefix + name: history.records[old_reserved_keys.user_prefix + name][VALUE] for name in users
        }
        for key in history.keys(*prefix_range(COUNTERS_PREFIX)):
            counter_mark_key = self.counter_mark_key(str(key).removeprefix(COUNTERS_PREFIX))
            if counter_mark_key is not None:
                new_values[counter_mark_key] = b""

        revision = history.revision + 1
        for new_key, value in new_values.items():
            history.put(None, next_version(None, new_key, value or b"", revision, 0, wall_ms))


def may_be_reserved(key: bytes) -> bool:
    """Whether a key can be reserved in any state, at any feature level."""
    return key.startswith(_ENCODED_RESERVABLE_PREFIXES)


def client_view(history: History, record: Record, pending_keys: Container[object] = ()) -> Record:
    """The record as clients see it: the mark of a counter has a JSON value.

    The value is replaced on reading, because the marks in stored histories cannot be changed.
    `pending_keys` are the keys that the reading transaction has written so far."""
    key = record[KEY]
    if record[VALUE] != b"" or not isinstance(key, str) or not key.startswith(COUNTER_MARKER_KEYS_PREFIX):
        return record
    counter_key = COUNTERS_PREFIX + key.removeprefix(COUNTER_MARKER_KEYS_PREFIX)
    is_mark = counter_key in history.records or (key in pending_keys and counter_key in pending_keys)
    return (key, b"{}", *record[CREATE_REVISION:]) if is_mark else record


def count_blocking_keys(history: History, level: int) -> int:
    """Count the keys that keep a cluster at its level: at level 1, those under the prefixes that level 2 reserves."""
    if level >= features.RESERVED_KEYS:
        return 0
    return sum([history.count(*prefix_range(prefix)) for prefix in RESERVED_PREFIXES])


def _clip_range_to_prefix(prefix: str, start: AnyKey, end: AnyKey | None) -> tuple[AnyKey, AnyKey]:
    """The part of a span that is below `prefix`."""
    upper_bound = prefix_end(prefix)
    assert upper_bound is not None
    clipped_end = upper_bound if end is None else min(end, upper_bound)
    return max(start, prefix), clipped_end


_LEVEL_1_RESERVED_KEYS = ReservedKeys((COUNTERS_PREFIX, LEGACY_USERS_PREFIX), LEGACY_USERS_PREFIX, "")
_LEVEL_2_RESERVED_KEYS = ReservedKeys(RESERVED_PREFIXES, USERS_PREFIX, COUNTER_MARKER_KEYS_PREFIX)


def reserved_keys_for_level(level: int) -> ReservedKeys:
    """Return the reserved keys of a feature level."""
    return _LEVEL_1_RESERVED_KEYS if level < features.RESERVED_KEYS else _LEVEL_2_RESERVED_KEYS
