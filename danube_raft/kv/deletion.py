"""Splits a very large `delete_prefix` into chunks.

A prefix with millions of keys is deleted in chunks, one transaction each, so that other writes can be interleaved
(`node/kv_server/deletes.py`). A chunk covers the next keys in key order with a list of longer prefixes, each as short
as the chunk size allows:

    /many/ with a million keys of eight digits, in chunks of 10,000:   /many/0000, then /many/0001, …
"""

from __future__ import annotations

from collections.abc import Sequence

from danube_raft.kv.history import History
from danube_raft.kv.record import CREATE_REVISION
from danube_raft.kv.reserved import Reserved
from danube_raft.wire.byte_key import AnyKey, next_key, prefix_end, prefix_range
from danube_raft.wire.limits import MAX_STEPS
from danube_raft.wire.transactions import Step

Condition = tuple[str, AnyKey, int]


def deleted_count(history: History, reserved: Reserved, steps: Sequence[Step]) -> int:
    """Return an upper bound on the keys that a transaction's steps delete by range or prefix."""
    count = 0
    for name, *arguments in steps:
        if name == "delete_prefix":
            count += reserved.other_count(history, *prefix_range(arguments[0]))
        elif name == "delete_range":
            count += reserved.other_count(history, arguments[0], arguments[1] if arguments[1:] else None)
        elif name == "txn":
            count += max([deleted_count(history, reserved, branch) for branch in arguments[1:]])
    return count


def next_piece(
    history: History, reserved: Reserved, prefix: AnyKey, max_keys: int
) -> tuple[Condition, tuple[Step, ...]]:
    """Return the condition and steps of a transaction that deletes the first keys under a non-empty `prefix`.

    The condition is that the chunk's last key still has its current `create_revision`. If that key was deleted in the
    meantime, the whole prefix may have been deleted, and any keys under it are new. The first key is unsuitable for
    this test, because a queue consumer may be deleting it continually.
    """
    above = prefix_end(prefix)

    def first_from(start: AnyKey) -> AnyKey | None:
        """Return the first unreserved key under the prefix that is at or after `start`."""
        return next((key for key in history.keys(start, above) if not reserved.covers(history, key)), None)

    key = last = first_from(prefix)
    steps: list[Step] = []
    left = max_keys
    while key is not None and left > 0 and len(steps) < MAX_STEPS:
        part = _shortest(history, reserved, key, len(prefix) + 1, left)
        if part is None:
            steps.append(("delete", key))
            left -= 1
            last = key
            key = first_from(next_key(key))
        else:
            steps.append(("delete_prefix", part))
            end = prefix_end(part)
            left -= reserved.other_count(history, part, end)
            last = next(key for key in history.keys(part, end, True) if not reserved.covers(history, key))
            key = None if end is None else first_from(end)
    assert last is not None, "the prefix is not empty"
    return ("create_revision", last, history.records[last][CREATE_REVISION]), tuple(steps)


def _shortest(history: History, reserved: Reserved, key: AnyKey, shortest: int, max_keys: int) -> str | None:
    """Return the shortest prefix of `key` that has at least `shortest` characters and matches at most `max_keys` keys.

    Returns None if there is no such prefix, or if the key is not a string.
    """

    def fits(prefix: str) -> bool:
        return reserved.other_count(history, *prefix_range(prefix)) <= max_keys

    if not isinstance(key, str) or len(key) < shortest or not fits(key):
        return None
    longest = len(key)
    while shortest < longest:
        middle = (shortest + longest) // 2
        if fits(key[:middle]):
            longest = middle
        else:
            shortest = middle + 1
    return key[:longest]
