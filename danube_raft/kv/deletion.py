"""Splits a very large `delete_prefix` into chunks.

A prefix with millions of keys is deleted in chunks, one transaction each, so that other writes can be interleaved
(`node/kv_server/cleanup/deletes.py`). A chunk covers the next keys in key order with a list of longer prefixes, each as
short as the chunk size allows:

    /many/ with a million keys of eight digits, in chunks of 10,000:   /many/0000, then /many/0001, …
"""

from __future__ import annotations

from bisect import bisect_left

from danube_raft.kv.history import History
from danube_raft.kv.reserved import ReservedKeys
from danube_raft.wire.byte_key import AnyKey, next_key, prefix_end, prefix_range
from danube_raft.wire.declarations import WireStep
from danube_raft.wire.key_operations import DeleteOp
from danube_raft.wire.records import CREATE_REVISION
from danube_raft.wire.transactions import (
    SINGLE_KEY_STEPS,
    STEP_NAME,
    Branch,
    DeletePrefixStep,
    DeleteRangeStep,
    TxnOp,
    WireCondition,
    parse_step,
    short_condition,
)

MAX_CHUNK_STEPS = 128
"""Steps in the transaction that deletes one chunk. Every release accepts this many."""


def max_deleted_keys(history: History, reserved_keys: ReservedKeys, steps: Branch) -> int:
    """Return an upper bound on the keys that a transaction's steps delete by range or prefix."""
    count = 0
    for step in steps:
        if step[STEP_NAME] in SINGLE_KEY_STEPS:
            continue
        op = parse_step(step)
        if isinstance(op, DeletePrefixStep):
            count += reserved_keys.count_unreserved(history, *prefix_range(op.prefix))
        elif isinstance(op, DeleteRangeStep):
            count += reserved_keys.count_unreserved(history, op.start, op.end)
        elif isinstance(op, TxnOp):
            then_count = max_deleted_keys(history, reserved_keys, op.then)
            else_count = max_deleted_keys(history, reserved_keys, op.else_)
            count += max(then_count, else_count)
    return count


def next_delete_chunk(
    history: History, reserved: ReservedKeys, prefix: AnyKey, max_keys: int
) -> tuple[WireCondition, Branch]:
    """Return the condition and steps of a transaction that deletes the first keys under a non-empty `prefix`.

    The condition is that the chunk's last key still has its current `create_revision`. If that key was deleted in the
    meantime, the whole prefix may have been deleted, and any keys under it are new. The first key is unsuitable for
    this test, because a queue consumer may be deleting it continually.
    """
    range_end = prefix_end(prefix)

    def first_key_from(start: AnyKey) -> AnyKey | None:
        """Return the first unreserved key under the prefix that is at or after `start`."""
        return next((key for key in history.keys(start, range_end) if not reserved.covers(history, key)), None)

    key = first_key_from(prefix)
    last_key = key
    steps: list[WireStep] = []
    remaining_key_budget = max_keys
    while key is not None and remaining_key_budget > 0 and len(steps) < MAX_CHUNK_STEPS:
        subprefix = _shortest_prefix_within_limit(history, reserved, key, len(prefix) + 1, remaining_key_budget)
        if subprefix is None:
            steps.append(DeleteOp(key).to_step(0))
            remaining_key_budget -= 1
            last_key = key
            key = first_key_from(next_key(key))
        else:
            steps.append(DeletePrefixStep(subprefix).to_step())
            subprefix_end = prefix_end(subprefix)
            remaining_key_budget -= reserved.count_unreserved(history, subprefix, subprefix_end)
            last_key = next(
                key for key in history.keys(subprefix, subprefix_end, True) if not reserved.covers(history, key)
            )
            key = None if subprefix_end is None else first_key_from(subprefix_end)

    assert last_key is not None, "the prefix must contain a key"
    create_revision = history.records[last_key][CREATE_REVISION]
    return short_condition(field="create_revision", key=last_key, expected=create_revision), tuple(steps)


def _shortest_prefix_within_limit(
    history: History, reserved: ReservedKeys, key: AnyKey, min_length: int, max_keys: int
) -> str | None:
    """Return the shortest prefix of `key` with at least `min_length` characters and at most `max_keys` keys.

    Returns None if there is no such prefix, or if the key is not a string.
    """
    if not isinstance(key, str):
        return None

    def is_within_limit(length: int) -> bool:
        return reserved.count_unreserved(history, *prefix_range(key[:length])) <= max_keys

    if len(key) < min_length or not is_within_limit(len(key)):
        return None
    # A longer prefix never has more keys, so the lengths can be bisected.
    shortest_length = bisect_left(range(len(key)), True, lo=min_length, key=is_within_limit)
    return key[:shortest_length]
