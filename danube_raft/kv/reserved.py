"""Reserved keys, which only dedicated operations may write. Other writes are rejected, and range deletes skip them.

From feature level 2 on:

    /danube-raft/users/NAME      a user (`users.py`)
    /danube-raft/counters/NAME   the mark of a counter
    /counters/NAME               that counter. A key under /counters/ without a mark is an ordinary key

At feature level 1, everything under /counters/ and /users/ is reserved, and users are stored under /users/. Raising the
level creates new user records. The records under /users/ remain as copies, because clients of release 0.1.0 read them
there. Permissions never depend on a copy, and an operator can turn the copies off (`user_copies.py`).

A mark is stored with an empty value. Clients see it as `{}` (`readable`), because they decode every value as JSON by
default.
"""

from __future__ import annotations

from typing import Final

from danube_raft.errors import InvalidArgument
from danube_raft.kv.history import History
from danube_raft.kv.record import KEY, LEASE, VALUE, Record, successor
from danube_raft.kv.results import RESERVED_KEY
from danube_raft.wire.arguments import (
    COUNTER_MARKS_PREFIX,
    COUNTERS_PREFIX,
    HOLD_FEATURE_LEVEL_KEY,
    RESERVED_PREFIXES,
    USER_COPIES_PREFIX,
    USERS_PREFIX,
)
from danube_raft.wire.byte_key import AnyKey, has_prefix, key_bytes, prefix_end, prefix_range, to_key

_MAY_BE: Final = (*RESERVED_PREFIXES, COUNTERS_PREFIX, USER_COPIES_PREFIX)
"""Only keys with one of these prefixes can be reserved."""
_MAY_BE_BYTES: Final = tuple(map(str.encode, _MAY_BE))


class Reserved:
    """The reserved keys of one feature level."""

    __slots__ = ("_marks", "_roots", "users")

    def __init__(self, roots: tuple[str, ...], users: str, marks: str) -> None:
        self._roots = roots
        self._marks = marks
        """The prefix of counter marks, or "" if this level has none."""
        self.users = users
        """The prefix of the users' records."""

    def mark_of(self, counter: str) -> str | None:
        """Return the key of a counter's mark, or None if this level has no marks."""
        return self._marks + counter if self._marks else None

    def covers(self, history: History, key: AnyKey) -> bool:
        """Whether this key is reserved."""
        if not (key.startswith(_MAY_BE) if isinstance(key, str) else key.startswith(_MAY_BE_BYTES)):
            return False
        if has_prefix(key, self._roots):
            return True
        if not self._marks or not isinstance(key, str) or not key.startswith(COUNTERS_PREFIX):
            return False
        return self._marks + key.removeprefix(COUNTERS_PREFIX) in history.records

    def count(self, history: History, start: AnyKey, end: AnyKey | None) -> int:
        """Count the reserved keys in [start, end)."""
        found = sum([history.count(*_within(root, start, end)) for root in self._roots])
        if self._marks:
            first, last = _within(COUNTERS_PREFIX, start, end)
            found += history.count(self._mark_at(first), self._mark_at(last)) if first < last else 0
        return found

    def _mark_at(self, bound: AnyKey) -> AnyKey:
        """Map a range bound under the counters' prefix to the corresponding bound under the marks' prefix."""
        if not has_prefix(bound, COUNTERS_PREFIX):
            return prefix_end(self._marks) or ""
        return to_key(self._marks.encode() + key_bytes(bound)[len(COUNTERS_PREFIX) :])

    def other_keys(self, history: History, start: AnyKey, end: AnyKey | None) -> list[AnyKey]:
        """The keys in this span that are not reserved."""
        keys = history.keys(start, end)
        reserved = self.count(history, start, end)
        if not reserved:
            return list(keys)
        if reserved == history.count(start, end):
            # Each step of a transaction could otherwise walk over all counters, and delete nothing.
            return []
        return [key for key in keys if not self.covers(history, key)]

    def other_count(self, history: History, start: AnyKey, end: AnyKey | None) -> int:
        """Count the unreserved keys in this span without iterating over them."""
        return history.count(start, end) - self.count(history, start, end)

    def keys_of_user(self, history: History, name: str) -> list[AnyKey]:
        """Return a user's record key and the key of its copy, sorted. A copy that a client changed is omitted."""
        own, copy = self.users + name, USER_COPIES_PREFIX + name
        mine, theirs = history.records.get(own), history.records.get(copy)
        if mine is None or theirs is None:
            is_copied = mine is theirs
        else:
            is_copied = (theirs[VALUE], theirs[LEASE]) == (mine[VALUE], 0)
        return [own, copy] if is_copied and own != copy else [own]

    def take_over(self, history: History, before: Reserved, users: list[str], wall_ms: int) -> None:
        """Create this level's records in one revision. Raises InvalidArgument if other keys occupy their prefixes."""
        if before is self:
            return
        if own_count(history):
            raise InvalidArgument(details=RESERVED_KEY)
        made = {self.users + name: history.records[before.users + name][VALUE] for name in users}
        for key in history.keys(*prefix_range(COUNTERS_PREFIX)):
            mark = self.mark_of(str(key).removeprefix(COUNTERS_PREFIX))
            if mark is not None:
                made[mark] = b""
        revision = history.revision + 1
        for new, value in made.items():
            history.put(None, successor(None, new, value or b"", revision, 0, wall_ms))


def readable(history: History, record: Record) -> Record:
    """The record as clients see it: the mark of a counter has a JSON value.

    The value is replaced on reading, because the marks in stored histories and on nodes of release 0.2.0 cannot be
    changed."""
    key = record[KEY]
    if record[VALUE] != b"" or not isinstance(key, str) or not key.startswith(COUNTER_MARKS_PREFIX):
        return record
    return (
        (key, b"{}", *record[2:])
        if COUNTERS_PREFIX + key.removeprefix(COUNTER_MARKS_PREFIX) in history.records
        else record
    )


def own_count(history: History) -> int:
    """Count the keys under the prefixes that feature level 2 reserves. At level 1, any such key blocks the upgrade."""
    return sum([history.count(*prefix_range(root)) for root in RESERVED_PREFIXES])


def is_level_held(history: History, level: int) -> bool:
    """Whether keys keep the cluster at its feature level `level`."""
    return HOLD_FEATURE_LEVEL_KEY in history.records or (level == 1 and own_count(history) > 0)


def _within(root: str, start: AnyKey, end: AnyKey | None) -> tuple[AnyKey, AnyKey]:
    """The part of a span that is below `root`."""
    above = prefix_end(root)
    assert above is not None
    return max(start, root), above if end is None else min(end, above)


_LEVEL_1 = Reserved((COUNTERS_PREFIX, USER_COPIES_PREFIX), USER_COPIES_PREFIX, "")
_LEVEL_2 = Reserved(RESERVED_PREFIXES, USERS_PREFIX, COUNTER_MARKS_PREFIX)


def reserved_at(level: int) -> Reserved:
    """Return the reserved keys of a feature level."""
    return _LEVEL_1 if level < 2 else _LEVEL_2
